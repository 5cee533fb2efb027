import java.io.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.WakeupException;

/** A member that writes its callbacks to a journal: see journal_test.go. It is not in Client, because Kafka 3.9 does not have SubscriptionPattern. */
public record JournalMember(String name, PrintStream journal) implements ConsumerRebalanceListener {
    public static void main(String[] args) throws Exception {
        var settings = Client.settings;
        settings.putAll(Map.of("bootstrap.servers", args[0], "auto.offset.reset", "earliest", "auto.commit.interval.ms", "200"));
        settings.load(new StringReader(String.join("\n", List.of(args).subList(3, args.length))));
        var listener = new JournalMember(settings.getProperty("client.id"), new PrintStream(new FileOutputStream(args[1], true)));
        try (var consumer = Client.newConsumer()) {
            sun.misc.Signal.handle(new sun.misc.Signal("TERM"), signal -> consumer.wakeup());
            if (args[2].startsWith("^")) {
                consumer.subscribe(new SubscriptionPattern(args[2]), listener);
            } else {
                consumer.subscribe(List.of(args[2]), listener);
            }
            while (true) {
                consumer.poll(Duration.ofSeconds(1)).forEach(r -> System.out.println(new String(r.value())));
            }
        } catch (WakeupException stopped) {
            // close has committed the offsets, and left the group
        }
    }

    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
        note("assigned", partitions);
    }

    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
        LockSupport.parkNanos(Duration.ofMillis(400).toNanos()); // revokeTime
        note("revoked", partitions);
    }

    public void onPartitionsLost(Collection<TopicPartition> partitions) {
        note("lost", partitions);
    }

    void note(String kind, Collection<TopicPartition> partitions) {
        partitions.forEach(partition -> journal.print(name + " " + kind + " " + partition + "\n"));
    }
}
