import java.util.*;
import java.util.stream.IntStream;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.sink.*;
import org.apache.kafka.connect.source.*;

/** A source and a sink for Kafka Connect: see connect_test.go. */
public class Connectors {
    /** Each task writes "TASK-1", "TASK-2", ... to the topic "numbers", up to the setting "last". It continues at its stored offset. */
    public static class Numbers extends SourceConnector {
        String last;

        public void start(Map<String, String> settings) { last = settings.get("last"); }
        public List<Map<String, String>> taskConfigs(int n) {
            return IntStream.range(0, n).mapToObj(i -> Map.of("task", "" + i, "last", last)).toList();
        }
        public ExactlyOnceSupport exactlyOnceSupport(Map<String, String> settings) { return ExactlyOnceSupport.SUPPORTED; }
        public Class<NumbersTask> taskClass() { return NumbersTask.class; }
        public ConfigDef config() { return new ConfigDef(); }
        public String version() { return "1"; }
        public void stop() {}
    }

    public static class NumbersTask extends SourceTask {
        Map<String, String> partition;
        long number, last;

        public void start(Map<String, String> settings) {
            partition = Map.of("task", settings.get("task"));
            last = Long.parseLong(settings.get("last"));
            var stored = context.offsetStorageReader().offset(partition);
            number = stored == null ? 0 : (Long) stored.get("number");
        }

        public List<SourceRecord> poll() throws InterruptedException {
            Thread.sleep(10); // so that records are in flight when the test kills a process
            if (number >= last) {
                return null;
            }
            number++;
            String text = partition.get("task") + "-" + number;
            return List.of(new SourceRecord(partition, Map.of("number", number), "numbers", Schema.STRING_SCHEMA, text, Schema.STRING_SCHEMA, text));
        }

        public String version() { return "1"; }
        public void stop() {}
    }

    /** Prints each value. */
    public static class Printer extends SinkConnector {
        public void start(Map<String, String> settings) {}
        public List<Map<String, String>> taskConfigs(int n) { return Collections.nCopies(n, Map.of()); }
        public Class<PrinterTask> taskClass() { return PrinterTask.class; }
        public ConfigDef config() { return new ConfigDef(); }
        public String version() { return "1"; }
        public void stop() {}
    }

    public static class PrinterTask extends SinkTask {
        public void start(Map<String, String> settings) {}
        public void put(Collection<SinkRecord> records) { records.forEach(r -> System.out.println("sink got " + r.value())); }
        public String version() { return "1"; }
        public void stop() {}
    }
}
