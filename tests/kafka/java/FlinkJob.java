import java.io.File;
import java.nio.file.*;
import java.util.*;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.*;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.kafka.clients.producer.ProducerRecord;

/**
 * Counts the orders of each customer in Flink's MiniCluster: see flink_test.go. The arguments are the servers, a file that causes a
 * failure, the guarantee, and the directory for checkpoints. The job continues at the newest checkpoint.
 */
public class FlinkJob {
    public static void main(String[] args) throws Exception {
        var settings = Configuration.fromMap(Map.of("execution.checkpointing.interval", "500 ms", "restart-strategy.type", "fixed-delay",
            "restart-strategy.fixed-delay.attempts", "1", "rest.bind-address", "127.0.0.1")); // a second failure would be Zue's fault
        settings.setString("execution.checkpointing.dir", "file://" + args[3]);
        try (var files = Files.walk(Path.of(args[3]))) {
            files.filter(file -> file.endsWith("_metadata")).max(Comparator.comparing(file -> file.toFile().lastModified()))
                .ifPresent(file -> settings.setString("execution.state-recovery.path", "file://" + file));
        }
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, settings);
        var source = KafkaSource.<String>builder().setBootstrapServers(args[0]).setTopics("orders").setGroupId("flink")
            .setProperty("partition.discovery.interval.ms", "1000").setValueOnlyDeserializer(new SimpleStringSchema()).build();
        var sink = KafkaSink.<Tuple2<String, Integer>>builder().setBootstrapServers(args[0]).setDeliveryGuarantee(DeliveryGuarantee.valueOf(args[2]))
            .setTransactionalIdPrefix("flink").setRecordSerializer(new Counts()).build();
        var poison = new File(args[1]);
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "orders")
            .map(customer -> {
                if (poison.delete()) {
                    throw new IllegalStateException("the test wants a restart from the last checkpoint");
                }
                return Tuple2.of(customer, 1);
            }, Types.<Tuple2<String, Integer>>TUPLE(Types.STRING, Types.INT))
            .keyBy(count -> count.f0).sum(1).sinkTo(sink);
        var job = flink.executeAsync();
        System.out.println("started");
        job.getJobExecutionResult().get();
    }

    static class Counts implements KafkaRecordSerializationSchema<Tuple2<String, Integer>> {
        public ProducerRecord<byte[], byte[]> serialize(Tuple2<String, Integer> count, KafkaSinkContext context, Long timestamp) {
            return new ProducerRecord<>("counts", count.f0.getBytes(), count.f1.toString().getBytes());
        }
    }
}
