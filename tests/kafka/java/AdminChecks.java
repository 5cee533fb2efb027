import static java.util.stream.Collectors.toSet;
import static org.apache.kafka.clients.admin.AlterConfigOp.OpType.*;
import static org.junit.jupiter.api.Assertions.*;

import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.admin.ConfigEntry.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.resource.*;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.common.utils.Utils;
import org.junit.jupiter.api.function.Executable;

/**
 * Checks the calls of AdminClient that all versions have. A subclass for each version adds the others. Each public method is a check.
 * Shell runs "Subclass FILE", which connects with the settings in the file and lists the checks, and then "Subclass FILE CHECK".
 */
public class AdminChecks {
    static final List<Integer> NODES = List.of(1, 2, 3);
    static final long START = System.currentTimeMillis();
    static Properties settings;
    static Admin admin; // outlives the checks, so that it still knows a leader that the test has killed

    /** The name of the check, and of its topic, group or user. */
    String name;
    TopicPartition first;
    ConfigResource resource;

    void run(String[] args) throws Exception {
        if (args.length == 1) {
            settings = Utils.loadProps(args[0]);
            admin = Admin.create(settings);
            admin.describeCluster().nodes().get();
            Arrays.stream(getClass().getMethods()).filter(m -> m.getDeclaringClass() != Object.class && m.getParameterCount() == 0)
                .map(m -> m.getName()).sorted().forEach(System.out::println);
            return;
        }
        name = args[1];
        first = new TopicPartition(name, 0);
        resource = new ConfigResource(ConfigResource.Type.TOPIC, name);
        getClass().getMethod(name).invoke(this);
    }

    public void createTopics() throws Exception {
        var topics = List.of(new NewTopic(name, 5, (short) NODES.size()).configs(Map.of("retention.ms", "3600000")));
        admin.createTopics(topics, new CreateTopicsOptions().validateOnly(true)).all().get();
        assertFalse(admin.listTopics().names().get().contains(name));
        var created = admin.createTopics(topics);
        assertEquals(5, created.numPartitions(name).get());
        assertEquals(NODES.size(), created.replicationFactor(name).get());
        assertEquals("3600000", created.config(name).get().get("retention.ms").value());
        assertNotEquals(Uuid.ZERO_UUID, created.topicId(name).get());
        assertEquals(created.topicId(name).get(), admin.listTopics().namesToListings().get().get(name).topicId());
        assertFails(TopicExistsException.class, admin.createTopics(topics).all());
        assertFails(InvalidTopicException.class, admin.createTopics(List.of(new NewTopic("a b", 1, (short) 1))).all());
        assertFails(InvalidReplicationFactorException.class, admin.createTopics(List.of(new NewTopic("four", 1, (short) 4))).all());
        assertEquals(2, admin.createTopics(List.of(new NewTopic("placed", Map.of(0, NODES, 1, NODES)))).numPartitions("placed").get());
    }

    public void describeTopics() throws Exception {
        Uuid id = createTopic(5);
        var inPages = new DescribeTopicsOptions().partitionSizeLimitPerResponse(2).includeAuthorizedOperations(true);
        eventually(() -> {
            var byName = admin.describeTopics(List.of(name), inPages).allTopicNames().get().get(name);
            var byId = admin.describeTopics(TopicCollection.ofTopicIds(List.of(id)), inPages).allTopicIds().get().get(id);
            for (var topic : List.of(byName, byId)) {
                assertEquals(List.of(name, id, false), List.of(topic.name(), topic.topicId(), topic.isInternal()));
                assertEquals(List.of(0, 1, 2, 3, 4), topic.partitions().stream().map(p -> p.partition()).toList());
                assertTrue(topic.authorizedOperations().containsAll(Set.of(AclOperation.READ, AclOperation.WRITE, AclOperation.DELETE)));
                for (var partition : topic.partitions()) {
                    assertEquals(List.of(NODES, NODES), List.of(ids(partition.replicas()), ids(partition.isr())));
                    assertTrue(partition.replicas().contains(partition.leader()));
                }
            }
        });
        assertFails(UnknownTopicOrPartitionException.class, admin.describeTopics(List.of("unknown")).allTopicNames());
        assertFails(UnknownTopicIdException.class, admin.describeTopics(TopicCollection.ofTopicIds(List.of(Uuid.randomUuid()))).allTopicIds());
    }

    public void deleteTopics() throws Exception {
        Uuid old = createTopic(1);
        admin.deleteTopics(List.of(name)).all().get();
        assertFails(UnknownTopicOrPartitionException.class, admin.deleteTopics(List.of(name)).all());
        Uuid id = createTopic(1);
        assertFails(UnknownTopicIdException.class, admin.deleteTopics(TopicCollection.ofTopicIds(List.of(old))).all());
        admin.deleteTopics(TopicCollection.ofTopicIds(List.of(id))).all().get();
        assertFalse(admin.listTopics().names().get().contains(name));
    }

    public void createPartitions() throws Exception {
        createTopic(1);
        admin.createPartitions(Map.of(name, NewPartitions.increaseTo(9)), new CreatePartitionsOptions().validateOnly(true)).all().get();
        admin.createPartitions(Map.of(name, NewPartitions.increaseTo(2))).all().get();
        admin.createPartitions(Map.of(name, NewPartitions.increaseTo(3, List.of(NODES)))).all().get();
        assertFails(InvalidPartitionsException.class, admin.createPartitions(Map.of(name, NewPartitions.increaseTo(2))).all());
        assertEquals(3, admin.describeTopics(List.of(name)).allTopicNames().get().get(name).partitions().size());
    }

    public void incrementalAlterConfigs() throws Exception {
        createTopic(1);
        alter(SET, "retention.ms", "60000").get();
        var entry = setting("retention.ms");
        assertEquals(List.of("60000", ConfigType.LONG, ConfigSource.DYNAMIC_TOPIC_CONFIG), List.of(entry.value(), entry.type(), entry.source()));
        assertEquals("60000", entry.synonyms().get(0).value());
        alter(DELETE, "retention.ms", null).get();
        assertTrue(setting("retention.ms").isDefault());
        alter(APPEND, "cleanup.policy", "compact").get();
        assertEquals(Set.of("compact", "delete"), Set.of(setting("cleanup.policy").value().split(",")));
        alter(SUBTRACT, "cleanup.policy", "delete").get();
        assertEquals("compact", setting("cleanup.policy").value());
        alter(SET, "segment.bytes", "52428800").get();
        assertEquals("52428800", setting("segment.bytes").value());
        assertFails(InvalidConfigurationException.class, alter(SET, "retention.ms", "soon"));
        assertFails(InvalidConfigurationException.class, alter(SET, "no.such.setting", "1"));
    }

    public void describeConfigsOfNodes() throws Exception {
        var nodes = NODES.stream().map(id -> new ConfigResource(ConfigResource.Type.BROKER, id.toString())).toList();
        var configs = admin.describeConfigs(nodes).all().get();
        for (var node : nodes) {
            assertEquals(node.name(), configs.get(node).get("node.id").value());
            assertEquals("1", configs.get(node).get("num.partitions").value());
            assertEquals("true", configs.get(node).get("auto.create.topics.enable").value());
        }
    }

    public void listOffsets() throws Exception {
        createTopicWithRecords();
        assertEquals(0, offset(OffsetSpec.earliest()).offset());
        assertEquals(5, offset(OffsetSpec.latest()).offset());
        assertTrue(offset(OffsetSpec.latest()).leaderEpoch().isPresent());
        assertEquals(0, offset(OffsetSpec.earliestLocal()).offset());
        assertEquals(-1, offset(OffsetSpec.latestTiered()).offset());
        assertEquals(-1, offset(OffsetSpec.forTimestamp(START + 91)).offset());
        var found = offset(OffsetSpec.forTimestamp(START + 15));
        assertEquals(List.of(1L, START + 20), List.of(found.offset(), found.timestamp()));
        var newest = offset(OffsetSpec.maxTimestamp());
        assertEquals(List.of(2L, START + 90), List.of(newest.offset(), newest.timestamp()));
    }

    public void deleteRecords() throws Exception {
        createTopicWithRecords();
        assertEquals(3, admin.deleteRecords(Map.of(first, RecordsToDelete.beforeOffset(3))).lowWatermarks().get(first).get().lowWatermark());
        assertEquals(3, offset(OffsetSpec.earliest()).offset());
        assertFails(OffsetOutOfRangeException.class, admin.deleteRecords(Map.of(first, RecordsToDelete.beforeOffset(6))).all());
    }

    public void describeProducers() throws Exception {
        createTopicWithRecords();
        var producers = admin.describeProducers(List.of(first)).partitionResult(first).get().activeProducers();
        assertEquals(List.of(4), producers.stream().map(p -> p.lastSequence()).toList());
        assertEquals(OptionalLong.empty(), producers.get(0).currentTransactionStartOffset());
    }

    public void describeLogDirs() throws Exception {
        createTopicWithRecords();
        for (int node : NODES) {
            eventually(() -> { // a follower may be missing the records
                var dirs = admin.describeLogDirs(List.of(node)).allDescriptions().get().get(node);
                var replica = new TopicPartitionReplica(name, 0, node);
                String path = admin.describeReplicaLogDirs(List.of(replica)).all().get().get(replica).getCurrentReplicaLogDir();
                assertEquals(Collections.singleton(path), dirs.keySet());
                var dir = dirs.get(path);
                assertNull(dir.error());
                admin.alterReplicaLogDirs(Map.of(replica, path)).all().get();
                assertFails(LogDirNotFoundException.class, admin.alterReplicaLogDirs(Map.of(replica, "/unknown")).all());
                assertTrue(dir.totalBytes().getAsLong() >= dir.usableBytes().getAsLong());
                assertTrue(dir.replicaInfos().containsKey(first) && dir.replicaInfos().get(first).size() >= 5 * 1000, dir.toString());
            });
        }
    }

    public void describeConsumerGroups() throws Exception {
        createTopicWithRecords();
        try (var consumer = join()) {
            var options = new DescribeConsumerGroupsOptions().includeAuthorizedOperations(true);
            var group = admin.describeConsumerGroups(List.of(name), options).all().get().get(name);
            assertEquals(List.of(ConsumerGroupState.STABLE, GroupType.CLASSIC, "range"),
                List.of(group.state(), group.type(), group.partitionAssignor()));
            assertTrue(group.authorizedOperations().contains(AclOperation.READ));
            var member = group.members().iterator().next();
            assertEquals(List.of(consumer.groupMetadata().memberId(), Optional.of("instance"), "client", "/127.0.0.1", Set.of(first)),
                List.of(member.consumerId(), member.groupInstanceId(), member.clientId(), member.host(), member.assignment().topicPartitions()));
            assertTrue(groupsIn(ConsumerGroupState.STABLE).contains(name));
            assertFalse(groupsIn(ConsumerGroupState.EMPTY).contains(name));
        }
        assertTrue(admin.listTopics(new ListTopicsOptions().listInternal(true)).namesToListings().get().get("__consumer_offsets").isInternal());
    }

    public void deleteConsumerGroups() throws Exception {
        createTopicWithRecords();
        join().close(); // a static member stays in its group
        assertFails(GroupNotEmptyException.class, admin.deleteConsumerGroups(List.of(name)).all());
        assertFails(GroupSubscribedToTopicException.class, admin.deleteConsumerGroupOffsets(name, Set.of(first)).all());
        assertFails(UnknownMemberIdException.class, admin.alterConsumerGroupOffsets(name, Map.of(first, new OffsetAndMetadata(1))).all());
        admin.removeMembersFromConsumerGroup(name, new RemoveMembersFromConsumerGroupOptions(List.of(new MemberToRemove("instance")))).all().get();
        assertEquals(5, committed().get(first).offset());
        admin.deleteConsumerGroups(List.of(name)).all().get();
        assertEquals(Map.of(), committed());
        assertFails(GroupIdNotFoundException.class, admin.deleteConsumerGroups(List.of(name)).all());
    }

    public void alterConsumerGroupOffsets() throws Exception {
        createTopic(2);
        var second = new TopicPartition(name, 1);
        var offsets = Map.of(first, new OffsetAndMetadata(3, Optional.of(1), "note"), second, new OffsetAndMetadata(4));
        admin.alterConsumerGroupOffsets(name, offsets).all().get();
        var all = new ListConsumerGroupOffsetsSpec();
        assertEquals(Map.of(name, offsets, "unknown", Map.of()), admin.listConsumerGroupOffsets(Map.of(name, all, "unknown", all)).all().get());
        admin.deleteConsumerGroupOffsets(name, Set.of(first)).all().get();
        assertEquals(Set.of(second), committed().keySet());
    }

    public void describeCluster() throws Exception {
        eventually(() -> {
            var cluster = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
            var addresses = cluster.nodes().get().stream().map(n -> n.host() + ":" + n.port()).collect(toSet());
            assertEquals(Set.of(settings.getProperty("bootstrap.servers").split(",")), addresses);
            assertTrue(cluster.nodes().get().contains(cluster.controller().get()));
            assertFalse(cluster.clusterId().get().isEmpty());
            assertTrue(cluster.authorizedOperations().get().contains(AclOperation.ALTER));
        });
    }

    public void describeMetadataQuorum() throws Exception {
        var quorum = admin.describeMetadataQuorum().quorumInfo().get();
        assertEquals(NODES, quorum.voters().stream().map(v -> v.replicaId()).sorted().toList());
        assertEquals(List.of(), quorum.observers());
        var leader = quorum.voters().stream().filter(v -> v.replicaId() == quorum.leaderId()).findAny().orElseThrow();
        assertTrue(quorum.leaderEpoch() > 0 && quorum.highWatermark() > 0 && leader.logEndOffset() >= quorum.highWatermark(), quorum.toString());
    }

    public void describeFeatures() throws Exception {
        var features = admin.describeFeatures().featureMetadata().get();
        assertFalse(features.finalizedFeatures().isEmpty());
        features.finalizedFeatures().forEach((feature, range) ->
            assertTrue(range.maxVersionLevel() <= features.supportedFeatures().get(feature).maxVersion(), feature));
    }

    public void updateFeatures() throws Exception {
        short level = admin.describeFeatures().featureMetadata().get().finalizedFeatures().get("metadata.version").maxVersionLevel();
        var same = new FeatureUpdate(level, FeatureUpdate.UpgradeType.UPGRADE);
        admin.updateFeatures(Map.of("metadata.version", same), new UpdateFeaturesOptions()).all().get();
        assertFails(InvalidUpdateVersionException.class, admin.updateFeatures(Map.of("share.version", same), new UpdateFeaturesOptions()).all());
    }

    public void electLeaders() throws Exception {
        createTopic(1);
        for (var type : ElectionType.values()) {
            assertInstanceOf(ElectionNotNeededException.class, admin.electLeaders(type, Set.of(first)).partitions().get().get(first).orElseThrow());
        }
    }

    public void alterPartitionReassignments() throws Exception {
        createTopic(1);
        admin.alterPartitionReassignments(Map.of(first, Optional.of(new NewPartitionReassignment(NODES)))).all().get();
        assertEquals(Map.of(), admin.listPartitionReassignments().reassignments().get());
        assertFails(NoReassignmentInProgressException.class, admin.alterPartitionReassignments(Map.of(first, Optional.empty())).all());
        var toUnknownNode = Map.of(first, Optional.of(new NewPartitionReassignment(List.of(9))));
        assertFails(InvalidReplicaAssignmentException.class, admin.alterPartitionReassignments(toUnknownNode).all());
    }

    public void describeClientQuotas() throws Exception {
        assertEquals(Map.of(), admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get());
        assertEquals(List.of(), List.copyOf(admin.listClientMetricsResources().all().get()));
    }

    public void alterUserScramCredentials() throws Exception {
        var credential = createUser(ScramMechanism.SCRAM_SHA_512);
        assertEquals(List.of(credential), admin.describeUserScramCredentials().all().get().get(name).credentialInfos());
        try (var user = Admin.create(authenticateWith(ScramMechanism.SCRAM_SHA_512))) {
            eventually(() -> assertFails(ClusterAuthorizationException.class, user.describeUserScramCredentials().all()));
        }
        admin.alterUserScramCredentials(List.of(new UserScramCredentialDeletion(name, ScramMechanism.SCRAM_SHA_512))).all().get();
        assertFails(ResourceNotFoundException.class, admin.describeUserScramCredentials(List.of(name)).description(name));
    }

    public void createAcls() throws Exception {
        createUser(ScramMechanism.SCRAM_SHA_256);
        createTopic(1);
        var acl = new AclBinding(new ResourcePattern(ResourceType.TOPIC, name, PatternType.PREFIXED),
            new AccessControlEntry("User:" + name, "*", AclOperation.READ, AclPermissionType.ALLOW));
        admin.createAcls(List.of(acl)).all().get();
        assertEquals(List.of(acl), List.copyOf(admin.describeAcls(acl.toFilter()).values().get()));
        try (var user = Admin.create(authenticateWith(ScramMechanism.SCRAM_SHA_256))) {
            eventually(() -> assertEquals(Set.of(name), user.listTopics().names().get()));
            assertFails(TopicAuthorizationException.class, user.deleteTopics(List.of(name)).all());
            assertEquals(List.of(acl), List.copyOf(admin.deleteAcls(List.of(acl.toFilter())).all().get()));
            eventually(() -> assertEquals(Set.of(), user.listTopics().names().get()));
        }
    }

    /** Calls for features that Zue does not have must say so, and not run into a timeout. */
    public void unsupported() {
        var quota = new ClientQuotaAlteration(new ClientQuotaEntity(Map.of("user", "root")),
            List.of(new ClientQuotaAlteration.Op("request_percentage", 50.0)));
        assertFails(InvalidRequestException.class, admin.alterClientQuotas(List.of(quota)).all());
        assertFails(UnsupportedVersionException.class, admin.describeDelegationToken().delegationTokens());
        assertFails(UnsupportedVersionException.class, admin.unregisterBroker(1).all());
    }

    Uuid createTopic(int partitions) throws Exception {
        return admin.createTopics(List.of(new NewTopic(name, Optional.of(partitions), Optional.empty()))).topicId(name).get();
    }

    /** Creates a topic with five records, of which the third is the newest. */
    void createTopicWithRecords() throws Exception {
        createTopic(1);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int millis : List.of(10, 20, 90, 30, 40)) {
                producer.send(new ProducerRecord<>(name, 0, START + millis, "key", "v".repeat(1000))).get();
            }
        }
    }

    /** Returns a static member that has consumed and committed the five records. */
    KafkaConsumer<String, String> join() {
        var member = settingsWith(Map.of("group.id", name, "group.instance.id", "instance", "client.id", "client", "auto.offset.reset", "earliest"));
        var consumer = new KafkaConsumer<>(member, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(name));
        for (int n = 0; n < 5; ) {
            n += consumer.poll(Duration.ofSeconds(1)).count();
        }
        consumer.commitSync();
        return consumer;
    }

    /** Creates a user, and waits until every node knows it. A node that has just been restarted can lag for a while. */
    ScramCredentialInfo createUser(ScramMechanism mechanism) throws Exception {
        var credential = new ScramCredentialInfo(mechanism, 8192);
        admin.alterUserScramCredentials(List.of(new UserScramCredentialUpsertion(name, credential, "secret"))).all().get();
        for (String server : settings.getProperty("bootstrap.servers").split(",")) {
            var throughServer = authenticateWith(mechanism);
            throughServer.put("bootstrap.servers", server);
            eventually(() -> {
                try (var user = Admin.create(throughServer)) {
                    user.listTopics().names().get();
                } catch (ExecutionException e) {
                    if (e.getCause() instanceof SaslAuthenticationException) {
                        fail("a node does not know the user", e);
                    }
                    throw e;
                }
            });
        }
        return credential;
    }

    Properties authenticateWith(ScramMechanism mechanism) {
        return settingsWith(Map.of("sasl.mechanism", mechanism.mechanismName(),
            "sasl.jaas.config", "org.apache.kafka.common.security.scram.ScramLoginModule required username='" + name + "' password='secret';"));
    }

    KafkaFuture<Void> alter(AlterConfigOp.OpType op, String key, String value) {
        return admin.incrementalAlterConfigs(Map.of(resource, List.of(new AlterConfigOp(new ConfigEntry(key, value), op)))).all();
    }

    ConfigEntry setting(String key) throws Exception {
        return admin.describeConfigs(List.of(resource), new DescribeConfigsOptions().includeSynonyms(true)).all().get().get(resource).get(key);
    }

    ListOffsetsResult.ListOffsetsResultInfo offset(OffsetSpec spec) throws Exception {
        return admin.listOffsets(Map.of(first, spec)).partitionResult(first).get();
    }

    Map<TopicPartition, OffsetAndMetadata> committed() throws Exception {
        return admin.listConsumerGroupOffsets(name).partitionsToOffsetAndMetadata().get();
    }

    static List<String> groupsIn(ConsumerGroupState state) throws Exception {
        return admin.listConsumerGroups(new ListConsumerGroupsOptions().inStates(Set.of(state))).all().get().stream().map(g -> g.groupId()).toList();
    }

    static Properties settingsWith(Map<String, String> further) {
        var all = new Properties();
        all.putAll(settings);
        all.putAll(further);
        return all;
    }

    static List<Integer> ids(List<Node> nodes) {
        return nodes.stream().map(Node::id).sorted().toList();
    }

    static void assertFails(Class<? extends Exception> want, KafkaFuture<?> call) {
        var failure = assertThrows(ExecutionException.class, call::get);
        if (!want.isInstance(failure.getCause())) {
            fail("want " + want.getSimpleName(), failure);
        }
    }

    /** Repeats a check until its assertions hold. A call that fails is not repeated. */
    static void eventually(Executable check) throws Exception {
        for (long deadline = System.nanoTime() + Duration.ofMinutes(1).toNanos(); ; Thread.sleep(100)) {
            try {
                check.execute();
                return;
            } catch (Throwable e) {
                if (!(e instanceof AssertionError) || System.nanoTime() > deadline) {
                    throw new ExecutionException(e);
                }
            }
        }
    }
}
