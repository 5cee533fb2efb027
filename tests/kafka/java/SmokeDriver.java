import java.io.OutputStream;
import java.io.PrintStream;
import java.time.Duration;
import java.util.Map;
import java.util.Set;
import org.apache.kafka.streams.tests.SmokeTestDriver;

/**
 * Does what the command "run" of Kafka's StreamsSmokeTest does, but lets the instances finish before it verifies.
 *
 * <p>Kafka's check for open transactions reads a partition's end offset first, and its last stable offset afterwards,
 * and fails if the second is larger. So it fails, with any broker, if an instance commits between the two requests.
 */
public class SmokeDriver {
    private static final int KEYS = 20, RECORDS_PER_KEY = 1000;

    public static void main(String[] args) {
        String servers = args[0];
        Map<String, Set<Integer>> inputs =
            SmokeTestDriver.generate(servers, KEYS, RECORDS_PER_KEY, Duration.ofSeconds(90));

        // The verification for at-least-once lacks that check, and returns when no more results arrive.
        PrintStream out = System.out;
        System.setOut(new PrintStream(OutputStream.nullOutputStream()));
        SmokeTestDriver.verify(servers, inputs, RECORDS_PER_KEY, false);
        System.setOut(out);

        SmokeTestDriver.verify(servers, inputs, RECORDS_PER_KEY, true);
    }
}
