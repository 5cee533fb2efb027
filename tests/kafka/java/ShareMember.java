import java.io.*;
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicIdPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** A member of a share group: see sharemember_test.go. If its name contains "implicit", each poll accepts the records of the last one. */
public record ShareMember(String name, PrintStream journal, ShareConsumer<byte[], byte[]> consumer, Set<String> renewing) {
    static final int JOB_KINDS = 20, REJECTED = 3, FAILING = 5, FLAKY = 7, SLOW = 9;

    static volatile boolean stopped;

    public static void main(String[] args) throws Exception {
        sun.misc.Signal.handle(new sun.misc.Signal("TERM"), signal -> stopped = true);
        boolean implicit = args[3].contains("implicit");
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "group.id", args[2], "client.id", args[3], "max.poll.records", 10,
            "share.acknowledgement.mode", implicit ? "implicit" : "explicit");
        try (var consumer = new KafkaShareConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            var member = new ShareMember(args[3], new PrintStream(new FileOutputStream(args[1], true)), consumer, new HashSet<>());
            if (implicit) {
                consumer.setAcknowledgementCommitCallback(member::noteAccepted);
            }
            consumer.subscribe(List.of(args[2]));
            while (!stopped) {
                member.note("polling", "-");
                var records = consumer.poll(Duration.ofSeconds(1));
                if (implicit) {
                    records.forEach(r -> List.of("delivered", "processed").forEach(kind -> member.note(kind, id(r))));
                } else {
                    member.process(records);
                }
            }
        }
    }

    void noteAccepted(Map<TopicIdPartition, Set<Long>> offsets, Exception error) {
        if (error != null) {
            System.err.println(error);
            return;
        }
        offsets.forEach((partition, all) -> all.forEach(offset -> note("accepted", partition.partition() + "@" + offset)));
    }

    void process(ConsumerRecords<byte[], byte[]> records) {
        var confirmations = new LinkedHashMap<ConsumerRecord<?, ?>, String>();
        for (var r : records) {
            boolean renewed = renewing.remove(id(r)); // then the client returns the record again
            if (!renewed) {
                note("delivered", id(r));
            }
            long job = r.offset() % JOB_KINDS;
            if (job == REJECTED) {
                consumer.acknowledge(r, AcknowledgeType.REJECT);
            } else if (job == FAILING || job == FLAKY && r.deliveryCount().get() == 1) {
                consumer.acknowledge(r, AcknowledgeType.RELEASE);
            } else if (job == SLOW && !renewed) {
                consumer.acknowledge(r, AcknowledgeType.RENEW);
                renewing.add(id(r));
                confirmations.put(r, "renewed");
            } else {
                note("processed", id(r));
                consumer.acknowledge(r, AcknowledgeType.ACCEPT);
                confirmations.put(r, "accepted");
            }
        }
        var confirmed = new HashSet<Integer>();
        consumer.commitSync().forEach((partition, error) -> error.ifPresentOrElse(System.err::println, () -> confirmed.add(partition.partition())));
        confirmations.forEach((r, kind) -> {
            if (confirmed.contains(r.partition())) {
                note(kind, id(r));
            }
        });
    }

    static String id(ConsumerRecord<?, ?> r) {
        return r.partition() + "@" + r.offset();
    }

    void note(String kind, String record) {
        journal.print(name + " " + kind + " " + record + "\n");
    }
}
