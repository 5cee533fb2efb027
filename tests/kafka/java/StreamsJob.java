import java.time.Duration;
import java.util.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;
import org.apache.kafka.streams.processor.StateRestoreListener;
import org.apache.kafka.streams.state.KeyValueStore;

/** An instance of an application of Kafka Streams: see streams_test.go. Arguments: the servers, the directory for RocksDB, and the guarantee. */
public class StreamsJob {
    public static void main(String[] args) {
        var settings = new Properties();
        settings.putAll(Map.of("bootstrap.servers", args[0], "state.dir", args[1], "application.id", "shop", "processing.guarantee", args[2],
            "default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class,
            "commit.interval.ms", 200, "repartition.purge.interval.ms", 200, "session.timeout.ms", 10_000, "heartbeat.interval.ms", 500));
        var streams = new KafkaStreams(topology(), settings);
        streams.setStateListener((state, old) -> System.out.println("state " + state));
        streams.setGlobalStateRestoreListener(new StateRestoreListener() {
            public void onRestoreStart(TopicPartition partition, String store, long start, long end) {}

            public void onBatchRestored(TopicPartition partition, String store, long end, long records) {}

            public void onRestoreEnd(TopicPartition partition, String store, long records) {
                System.out.println("restored " + records + " records of " + store);
            }
        });
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
        System.out.println("started");
    }

    static Topology topology() {
        var builder = new StreamsBuilder();
        Duration minute = Duration.ofMinutes(1), grace = Duration.ofDays(1);
        KStream<String, String> orders = builder.stream("orders");
        var byCustomer = orders.map((order, customer) -> KeyValue.pair(customer, order)).groupByKey();
        byCustomer.reduce(StreamsJob::union, Materialized.as("customers")).toStream().to("by-customer");
        byCustomer.count(Materialized.<String, Long, KeyValueStore<Bytes, byte[]>>as("counts").withCachingDisabled())
            .toStream().mapValues(count -> count.toString()).to("counts");
        byCustomer.windowedBy(TimeWindows.ofSizeAndGrace(minute, grace)).reduce(StreamsJob::union, Materialized.as("minutes"))
            .toStream((key, value) -> key.key() + "@" + key.window().start()).to("by-minute");
        orders.join(builder.<String, String>stream("payments"), (customer, amount) -> customer + " pays " + amount,
            JoinWindows.ofTimeDifferenceAndGrace(minute, grace)).to("paid");
        orders.toTable().join(builder.<String, String>table("addresses"), customer -> customer, (customer, address) -> address)
            .toStream().to("shipped");
        return builder.build();
    }

    /** Merges two sorted lists of words. Unlike a count, the result stays exact if a record is processed twice. */
    static String union(String a, String b) {
        return String.join(" ", new TreeSet<>(List.of((a + " " + b).split(" "))));
    }
}
