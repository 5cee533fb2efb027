import static org.junit.jupiter.api.Assertions.*;

import java.util.*;
import org.apache.kafka.clients.admin.*;

/** Adds the call that Kafka 4.0 has removed. */
public class AdminChecks3 extends AdminChecks {
    public static void main(String[] args) throws Exception {
        new AdminChecks3().run(args);
    }

    public void alterConfigs() throws Exception {
        createTopic(1);
        alter(AlterConfigOp.OpType.SET, "retention.ms", "60000").get();
        admin.alterConfigs(Map.of(resource, new Config(List.of(new ConfigEntry("cleanup.policy", "compact"))))).all().get();
        assertEquals("compact", setting("cleanup.policy").value());
        assertTrue(setting("retention.ms").isDefault());
    }
}
