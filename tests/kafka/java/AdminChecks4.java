import static org.junit.jupiter.api.Assertions.*;

import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.GroupIdNotFoundException;

/** Adds the calls that are new since Kafka 4.0. */
public class AdminChecks4 extends AdminChecks {
    public static void main(String[] args) throws Exception {
        new AdminChecks4().run(args);
    }

    public void describeClassicGroups() throws Exception {
        createTopicWithRecords();
        join().close();
        var group = admin.describeClassicGroups(List.of(name)).all().get().get(name);
        assertEquals(List.of(ClassicGroupState.STABLE, "consumer", "range"), List.of(group.state(), group.protocol(), group.protocolData()));
        assertEquals(List.of(Set.of(first)), group.members().stream().map(m -> m.assignment().topicPartitions()).toList());
        assertFails(GroupIdNotFoundException.class, admin.describeConsumerGroups(List.of("unknown")).all());

        var listing = new GroupListing(name, Optional.of(GroupType.CLASSIC), "consumer", Optional.of(GroupState.STABLE));
        assertTrue(admin.listGroups().all().get().contains(listing));
        assertTrue(admin.listGroups(ListGroupsOptions.forConsumerGroups()).all().get().contains(listing));
        assertEquals(List.of(), List.copyOf(admin.listGroups(ListGroupsOptions.forShareGroups()).all().get()));
    }

    public void listConfigResources() throws Exception {
        createTopic(1);
        var node = new ConfigResource(ConfigResource.Type.BROKER, "1");
        assertTrue(admin.listConfigResources().all().get().contains(resource));
        eventually(() -> assertTrue(admin.listConfigResources().all().get().contains(node))); // the list omits a node that is down
        var topics = admin.listConfigResources(Set.of(ConfigResource.Type.TOPIC), new ListConfigResourcesOptions()).all().get();
        assertTrue(topics.contains(resource) && !topics.contains(node), topics.toString());
    }
}
