import com.google.gson.Gson;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.WakeupException;
import org.apache.kafka.common.serialization.*;

/** Uses Java's producer and consumer, with their default settings. driver_test.go describes the arguments. */
public class Client {
    /** A record as a line of JSON. Bytes are in base64. */
    record Line(String Key, String Value, List<Header> Headers, long Millis) {}

    record Header(String Key, String Value) {}

    static final Gson json = new Gson();
    static final Properties settings = new Properties();

    public static void main(String[] args) throws Exception {
        settings.put("bootstrap.servers", args[0]);
        String topic = args[2];
        switch (args[1]) {
            case "create" -> create(topic);
            case "produce" -> produce(topic, args[3]);
            case "consume" -> consume(topic, Integer.parseInt(args[3]));
            case "member" -> member(topic, args[3], args[4]);
            case "transform" -> transform(args[2], args[3]);
            case "authenticate" -> authenticate(topic, args[3], args[4], args[5], args[6]);
            case "warm-up" -> warmUp(topic);
            default -> throw new IllegalArgumentException("unknown command " + args[1]);
        }
    }

    static void create(String topic) throws Exception {
        try (var admin = Admin.create(settings)) {
            admin.createTopics(List.of(new NewTopic(topic, 1, (short) 3))).all().get();
        }
    }

    static void produce(String topic, String codec) throws Exception {
        settings.put("compression.type", codec);
        var results = new ArrayList<Future<RecordMetadata>>();
        try (var producer = newProducer(); var in = new BufferedReader(new InputStreamReader(System.in))) {
            for (String text = in.readLine(); text != null; text = in.readLine()) {
                Line line = json.fromJson(text, Line.class);
                var record = new ProducerRecord<>(topic, null, line.Millis, decode(line.Key), decode(line.Value));
                if (line.Headers != null) {
                    line.Headers.forEach(h -> record.headers().add(h.Key, decode(h.Value)));
                }
                results.add(producer.send(record));
            }
        }
        for (var result : results) {
            result.get();
        }
    }

    /** Prints the first n records of the topic. */
    static void consume(String topic, int n) {
        settings.put("auto.offset.reset", "none"); // a reset would hide a wrong OFFSET_OUT_OF_RANGE
        try (var consumer = newConsumer()) {
            var partition = new TopicPartition(topic, 0);
            consumer.assign(List.of(partition));
            consumer.seek(partition, 0);
            while (consumer.position(partition) < n) {
                for (var r : consumer.poll(Duration.ofSeconds(1))) {
                    var headers = Arrays.stream(r.headers().toArray()).map(h -> new Header(h.key(), encode(h.value()))).toList();
                    var line = new Line(encode(r.key()), encode(r.value()), headers.isEmpty() ? null : headers, r.timestamp());
                    if (r.offset() < n) {
                        System.out.println(json.toJson(line));
                    }
                }
            }
        }
    }

    /** See members_test.go. */
    static void member(String topic, String sessionMillis, String isolation) {
        // A test that fails shows this log.
        System.setProperty("org.slf4j.simpleLogger.log.org.apache.kafka.clients.consumer.internals.ConsumerCoordinator", "info");
        settings.putAll(Map.of("group.id", topic, "auto.offset.reset", "earliest", "session.timeout.ms", sessionMillis,
            "heartbeat.interval.ms", "200", "auto.commit.interval.ms", "200", "isolation.level", isolation));
        try (var consumer = newConsumer()) {
            sun.misc.Signal.handle(new sun.misc.Signal("TERM"), signal -> consumer.wakeup());
            consumer.subscribe(List.of(topic));
            while (true) {
                consumer.poll(Duration.ofSeconds(1)).forEach(r -> System.out.println(new String(r.value())));
            }
        } catch (WakeupException stopped) {
            // close has committed the offsets, and left the group
        }
    }

    /** See workers_test.go. */
    static void transform(String group, String id) {
        settings.putAll(Map.of("group.id", group, "auto.offset.reset", "earliest", "enable.auto.commit", "false", "isolation.level", "read_committed",
            "transactional.id", id, "transaction.timeout.ms", "5000"));
        settings.putAll(group.endsWith("-consumer") ? Map.of("group.protocol", "consumer")
            : Map.of("session.timeout.ms", "3000", "heartbeat.interval.ms", "200"));
        var producer = newProducer();
        var consumer = newConsumer();
        producer.initTransactions();
        // With the consumer protocol, only a listener keeps a removed member from joining again before its next poll: see docs/reference/clients.md.
        consumer.subscribe(List.of("input"), new ConsumerRebalanceListener() {
            public void onPartitionsAssigned(Collection<TopicPartition> partitions) {}

            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}
        });
        while (true) {
            var batch = consumer.poll(Duration.ofSeconds(1));
            if (batch.isEmpty()) {
                continue;
            }
            boolean commit = Math.random() > 1.0 / 5;
            producer.beginTransaction();
            try {
                var offsets = new HashMap<TopicPartition, OffsetAndMetadata>();
                for (var r : batch) {
                    byte[] key = (group + " " + new String(r.key())).getBytes(), value = commit ? r.value() : "ABORTED".getBytes();
                    List.of("output", "latest").forEach(topic -> producer.send(new ProducerRecord<>(topic, r.partition(), key, value)));
                    offsets.put(new TopicPartition(r.topic(), r.partition()), new OffsetAndMetadata(r.offset() + 1));
                }
                producer.flush(); // an abort drops the records that are not sent yet
                producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
                if (commit) {
                    producer.commitTransaction();
                    continue;
                }
            } catch (KafkaException e) {
                System.err.println(e);
            }
            producer.abortTransaction(); // throws if the error was fatal
            batch.partitions().forEach(partition -> consumer.seek(partition, batch.records(partition).get(0).offset()));
        }
    }

    /** See auth_test.go. */
    static void authenticate(String topic, String mechanism, String user, String password, String caFile) throws Exception {
        String module = mechanism.equals("PLAIN") ? "plain.PlainLoginModule" : "scram.ScramLoginModule";
        settings.putAll(Map.of("security.protocol", "SASL_SSL", "ssl.truststore.type", "PEM", "ssl.truststore.location", caFile,
            "sasl.mechanism", mechanism,
            "sasl.jaas.config", "org.apache.kafka.common.security.%s required username='%s' password='%s';".formatted(module, user, password)));
        try (var producer = newProducer()) {
            producer.send(new ProducerRecord<>(topic, "v".getBytes())).get();
        }
    }

    /** Loads most of the classes that the other commands need. */
    static void warmUp(String topic) throws Exception {
        settings.putAll(Map.of("group.id", topic, "auto.offset.reset", "earliest"));
        try (var admin = Admin.create(settings); var producer = newProducer(); var consumer = newConsumer()) {
            admin.listTopics().names().get();
            producer.send(new ProducerRecord<>(topic, json.toJson(new Line(null, null, null, 0)).getBytes())).get();
            consumer.subscribe(List.of(topic));
            while (consumer.poll(Duration.ofSeconds(1)).isEmpty()) {}
        }
    }

    static KafkaProducer<byte[], byte[]> newProducer() {
        return new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static KafkaConsumer<byte[], byte[]> newConsumer() {
        return new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    static byte[] decode(String base64) {
        return base64 == null ? null : Base64.getDecoder().decode(base64);
    }

    static String encode(byte[] bytes) {
        return bytes == null ? null : Base64.getEncoder().encodeToString(bytes);
    }
}
