package security_test

import (
	"github.com/zue-log/zue/net/wire"
)

// This file lists the permissions that each request needs. TestPermissionMatrix tries each row against a server, and
// docs/reference/permissions.md is generated from the rows. matrixRow explains the notation.

const (
	needsAdmin  = "role zue-admin"
	needsWorker = "read group:$queue, read $topic, write $dead"

	describeSubject = "describe subject:$subject"
	readSubject     = "read subject:$subject"
	writeSubject    = "write subject:$subject"
	alterSubject    = "alter-configs subject:$subject"

	// Parts of Kafka's requests.
	ofTopic        = `"Topic":"$topic","TopicID":$topicID`
	ofProducer     = `"TransactionalID":"$transaction","ProducerID":$producerID`
	partitionList  = `"Topics":[{"Topic":"$topic","Partitions":[0]}]`
	firstPartition = `"Topics":[{"Topic":"$topic","Partitions":[{}]}]`
	inAnyEpoch     = `"Partitions":[{"CurrentLeaderEpoch":-1}]`
	oneOffset      = `"Group":"$group","Generation":-1,"Topics":[{` + ofTopic + `,"Partitions":[{"Offset":1}]}]`
	oneACL         = `{"ResourceType":"TOPIC","ResourceName":"a","ResourcePatternType":"LITERAL",
		"Principal":"User:$user","Host":"*","Operation":"READ","PermissionType":"ALLOW"}`
	topicConfigs  = `{"Resources":[{"ResourceType":"TOPIC","ResourceName":"$topic"}]}`
	groupConfigs  = `{"Resources":[{"ResourceType":"GROUP_CONFIG","ResourceName":"$queue"}]}`
	brokerConfigs = `{"Resources":[{"ResourceType":"BROKER","ResourceName":"1"}]}`
)

var kafkaRows = []matrixRow{
	row("Produce", "write $topic", `{"Acks":-1,"Topics":[{`+ofTopic+`,"Partitions":[{"Records":$records}]}]}`),
	row("Produce", "write $topic, write transaction:$transaction", `{"Acks":-1,"TransactionID":"$transaction",
		"Topics":[{`+ofTopic+`,"Partitions":[{"Records":$transactionalRecords}]}]}`).when("in a transaction"),
	row("Fetch", "read $topic", `{"Topics":[{`+ofTopic+`,"Partitions":[{"CurrentLeaderEpoch":-1,
		"LastFetchedEpoch":-1}]}]}`),
	row("ListOffsets", "describe $topic", `{"Topics":[{"Topic":"$topic",`+inAnyEpoch+`}]}`),
	row("Metadata", "describe $topic", `{"Topics":[{"Topic":"$topic"}]}`),
	row("Metadata", "describe $topic", `{"Topics":[{"TopicID":$topicID}]}`).when("by topic id"),
	row("Metadata", "describe $topic", `{}`).lists("$topic"),
	row("Metadata", "describe $new, create $new", `{"Topics":[{"Topic":"$new"}],"AllowAutoTopicCreation":true}`).
		or("describe $new, create $cluster").when("to create a topic automatically"),
	row("OffsetCommit", "read group:$group, read $topic", `{`+oneOffset+`}`),
	row("OffsetFetch", "describe group:$group, describe $topic", `{"Group":"$group",`+partitionList+`,
		"Groups":[{"Group":"$group","MemberEpoch":-1,"Topics":[{`+ofTopic+`,"Partitions":[0]}]}]}`),
	row("OffsetFetch", "describe group:$group, describe $topic", `{"Version":7,"Group":"$group"}`).lists("$topic"),
	row("FindCoordinator", "describe group:$group", `{"CoordinatorKey":"$group","CoordinatorKeys":["$group"]}`),
	row("FindCoordinator", "describe transaction:$transaction",
		`{"CoordinatorType":1,"CoordinatorKey":"$transaction","CoordinatorKeys":["$transaction"]}`).
		when("for a transactional id"),
	row("JoinGroup", "read group:$group", `{"Group":"$group","SessionTimeoutMillis":60000,
		"ProtocolType":"consumer","Protocols":[{"Name":"range"}]}`).thenFails("MEMBER_ID_REQUIRED"),
	row("Heartbeat", "read group:$group", `{"Group":"$group","MemberID":"m"}`).thenFails("UNKNOWN_MEMBER_ID"),
	row("LeaveGroup", "read group:$group", `{"Group":"$group","Members":[{"MemberID":"m"}]}`).
		thenFails("UNKNOWN_MEMBER_ID"),
	row("SyncGroup", "read group:$group", `{"Group":"$group","MemberID":"m","ProtocolType":"a","Protocol":"b"}`).
		thenFails("UNKNOWN_MEMBER_ID"),
	row("DescribeGroups", "describe group:$group", `{"Groups":["$group"]}`),
	row("ListGroups", "describe group:$group", `{}`).or("describe $cluster").lists("$group"),
	row("SASLHandshake", public, `{"Mechanism":"SCRAM-SHA-256"}`),
	row("ApiVersions", public, `{"Version":2}`),
	row("CreateTopics", "create $new", `{"Topics":[{"Topic":"$new","NumPartitions":1,"ReplicationFactor":1}]}`).
		or("create $cluster"),
	row("DeleteTopics", "delete $topic", `{"Topics":[{"Topic":"$topic"}]}`),
	row("DeleteTopics", "delete $topic", `{"Topics":[{"TopicID":$topicID}]}`).when("by topic id"),
	row("DeleteRecords", "delete $topic", `{`+firstPartition+`}`),
	row("InitProducerID", "write $any", `{}`).or("idempotent-write $cluster"),
	row("InitProducerID", "write transaction:$newTransaction",
		`{"TransactionalID":"$newTransaction","TransactionTimeoutMillis":60000}`).when("with a transactional id"),
	row("OffsetForLeaderEpoch", "describe $topic", `{"Topics":[{"Topic":"$topic",`+inAnyEpoch+`}]}`),
	row("AddPartitionsToTxn", "write transaction:$transaction, write $topic", `{`+ofProducer+`,`+partitionList+`}`),
	row("AddOffsetsToTxn", "write transaction:$transaction, read group:$group", `{`+ofProducer+`,"Group":"$group"}`),
	row("EndTxn", "write transaction:$transaction", `{`+ofProducer+`}`),
	row("TxnOffsetCommit", "write transaction:$transaction, read group:$group, read $topic",
		`{`+ofProducer+`,`+oneOffset+`}`),
	row("DescribeACLs", "describe $cluster", oneACL),
	row("CreateACLs", "alter $cluster", `{"Creations":[`+oneACL+`]}`),
	row("DeleteACLs", "alter $cluster", `{"Filters":[`+oneACL+`]}`),
	row("DescribeConfigs", "describe-configs $topic", topicConfigs).when("of a topic"),
	row("DescribeConfigs", "describe-configs group:$queue", groupConfigs).when("of a group").reveals("$dead"),
	row("DescribeConfigs", "describe-configs $cluster", brokerConfigs).when("of a broker"),
	row("AlterConfigs", "alter-configs $topic", topicConfigs).when("of a topic"),
	row("AlterConfigs", "alter-configs group:$queue, write $dead", groupConfigs).when("of a group"),
	row("AlterConfigs", "alter-configs $cluster", brokerConfigs).when("of a broker"),
	row("AlterReplicaLogDirs", "alter $cluster", `{"Dirs":[{`+partitionList+`}]}`).thenFails("LOG_DIR_NOT_FOUND"),
	row("DescribeLogDirs", "describe $cluster", `{}`),
	row("SASLAuthenticate", public, `{"SASLAuthBytes":"biwsbj1yb290LHI9bm9uY2U="}`). // n,,n=root,r=nonce
												after(row("SASLHandshake", "", `{"Mechanism":"SCRAM-SHA-256"}`)),
	row("CreatePartitions", "alter $topic", `{"Topics":[{"Topic":"$topic","Count":2}]}`),
	row("DeleteGroups", "delete group:$group", `{"Groups":["$group"]}`),
	row("ElectLeaders", "alter $cluster", `{}`),
	row("IncrementalAlterConfigs", "alter-configs $topic", topicConfigs).when("of a topic"),
	row("IncrementalAlterConfigs", "alter-configs group:$queue, write $dead", groupConfigs).when("of a group"),
	row("IncrementalAlterConfigs", "alter-configs $cluster", brokerConfigs).when("of a broker"),
	row("AlterPartitionAssignments", "alter $cluster", `{}`),
	row("ListPartitionReassignments", "describe $cluster", `{}`),
	row("OffsetDelete", "delete group:$group, read $topic", `{"Group":"$group",`+firstPartition+`}`),
	row("DescribeClientQuotas", "describe-configs $cluster", `{}`),
	row("AlterClientQuotas", "alter-configs $cluster",
		`{"Entries":[{"Entity":[{"Type":"user","Name":"$user"}],"Ops":[{"Key":"producer_byte_rate","Value":1e9}]}]}`),
	row("DescribeUserSCRAMCredentials", "describe $cluster", `{}`),
	row("AlterUserSCRAMCredentials", "alter $cluster", `{"Deletions":[{"Name":"$user","Mechanism":1}]}`),
	row("AlterUserSCRAMCredentials", needsAdmin, `{"Deletions":[{"Name":"$admin","Mechanism":1}]}`).
		when("of an administrator"),
	row("DescribeQuorum", "describe $cluster", `{"Topics":[{"Topic":"__cluster_metadata","Partitions":[{}]}]}`),
	row("UpdateFeatures", "alter $cluster", `{}`),
	row("DescribeCluster", anyUser, `{}`),
	row("DescribeProducers", "read $topic", `{`+partitionList+`}`),
	row("DescribeTransactions", "describe transaction:$transaction", `{"TransactionalIDs":["$transaction"]}`),
	row("ListTransactions", "describe transaction:$transaction", `{}`).lists("$transaction"),
	row("ConsumerGroupHeartbeat", "read group:$group, describe $topic",
		`{"Group":"$group","MemberID":"m","RebalanceTimeoutMillis":1000,"SubscribedTopicNames":["$topic"],"Topics":[]}`),
	row("ConsumerGroupDescribe", "describe group:$consumers, describe $topic", `{"Groups":["$consumers"]}`),
	row("ListConfigResources", "describe-configs $cluster", `{}`),
	row("DescribeTopicPartitions", "describe $topic", `{"Topics":[{"Topic":"$topic"}]}`),
	row("DescribeTopicPartitions", "describe $topic", `{}`).lists("$topic"),
	row("ShareGroupHeartbeat", "read group:$queue, describe $topic",
		`{"GroupID":"$queue","MemberID":"m","SubscribedTopicNames":["$topic"]}`),
	row("ShareGroupDescribe", "describe group:$workers, describe $topic", `{"GroupIDs":["$workers"]}`),
	row("ShareFetch", needsWorker, `{"GroupID":"$queue","MemberID":"m","MaxRecords":1,
		"Topics":[{"TopicID":$topicID,"Partitions":[{}]}]}`),
	row("ShareAcknowledge", needsWorker, `{"GroupID":"$queue","MemberID":"m","ShareSessionEpoch":1,
		"Topics":[{"TopicID":$topicID,"Partitions":[{"AcknowledgementBatches":[{"AcknowledgeTypes":[3]}]}]}]}`).
		after(row("ShareFetch", "", `{"GroupID":"$queue","MemberID":"m","MaxRecords":1,
			"Topics":[{"TopicID":$topicID,"Partitions":[{}]}]}`)),
	row("DescribeShareGroupOffsets", "describe group:$queue, describe $topic",
		`{"Groups":[{"GroupID":"$queue",`+partitionList+`}]}`),
	row("DescribeShareGroupOffsets", "describe group:$queue, describe $topic", `{"Groups":[{"GroupID":"$queue"}]}`).
		lists("$topic"),
	row("AlterShareGroupOffsets", needsWorker, `{"GroupID":"$queue",`+firstPartition+`}`),
	row("DeleteShareGroupOffsets", "delete group:$queue, read $topic",
		`{"GroupID":"$queue","Topics":[{"Topic":"$topic"}]}`),
}

// operationRows are tried in Zue's protocol, over HTTP, and as requests that another node has forwarded.
var operationRows = []matrixRow{
	row("acl.check", anyUser, `{"permission":"read","on":"a"}`),
	row("acl.check", "describe $cluster", `{"permission":"read","on":"a","user":"$user"}`).when("for another user"),
	row("acl.check", "describe $cluster", `{"permission":"read","on":"a","roles":["$role"]}`).when("with more roles"),
	row("acl.create", "alter $cluster", `{"principal":"User:$user","acls":[{"permission":"read","on":"a"}]}`),
	row("acl.delete", "alter $cluster", `{"principal":"Role:$role","acls":[{"permission":"read","on":"a"}]}`),

	row("cluster.add", needsAdmin, `{"node":1,"address":"127.0.0.1:1"}`).thenFails("in the cluster already"),
	row("cluster.can-stop", "role zue-monitor", `{"node":1}`).or("describe $cluster"),
	row("cluster.claim-bucket", needsAdmin, `{}`).thenFails("bucket"),
	row("cluster.promote", needsAdmin, `{"node":1,"mode":"takeover"}`).thenFails("not a standby"),
	row("cluster.raise-level", needsAdmin, currentLevelBody),
	row("cluster.remove", needsAdmin, `{"nodes":[9]}`).thenFails("the only node"),
	row("cluster.switch", needsAdmin, `{"nodes":[9]}`).thenFails("the only node"),
	row("cluster.transfer", needsAdmin, `{"node":9}`).thenFails("node 9"),

	row("group.alter", "alter-configs group:$queue, write $dead",
		`{"group":"$queue","settings":{"share.delivery.count.limit":"2"}}`),
	row("group.alter", "alter-configs group:$queue, write $dead, write $new",
		`{"group":"$queue","settings":{"errors.deadletterqueue.topic.name":"$new"}}`).when("to set a dead-letter topic"),
	row("group.delete", "delete group:$group", `{"group":"$group"}`),
	row("group.delete-offsets", "delete group:$group, read $topic", `{"group":"$group","topic":"$topic"}`),
	row("group.describe", "describe group:$consumers", `{"group":"$consumers"}`),
	row("group.describe", "describe group:$classic, describe $topic", `{"group":"$classic"}`).lists("$topic"),
	row("group.list", "describe group:$group", `{"limit":1000}`).or("describe $cluster").lists("$group"),
	row("group.reset", "read group:$group, read $topic", `{"group":"$group","to":"latest"}`),
	row("group.reset", needsWorker, `{"group":"$queue","to":"earliest"}`).when("of a share group"),
	row("group.reset", "read group:$group, read $topic, describe group:$source",
		`{"group":"$group","to_group":"$source"}`).when("to the offsets of another group"),
	row("group.settings", "describe-configs group:$queue", `{"group":"$queue"}`).reveals("$dead"),

	row("node.backups", "role zue-monitor", `{}`).or("describe $cluster"),
	row("node.clients", "role zue-monitor", `{}`).or("describe $cluster"),
	row("node.hash", needsAdmin, `{"offset":0}`),
	row("node.status", anyUser, `{}`),
	wholeStatus("node.status", `{}`),

	row("queue.blocked", "describe group:$queue", `{"group":"$queue"}`),
	row("queue.failed", "describe group:$queue, describe $topic", `{"group":"$queue","topic":"$topic"}`),
	row("queue.forget", "read group:$queue, read $topic", `{"group":"$queue","topic":"$topic"}`),
	row("queue.redrive", needsWorker, `{"group":"$queue","topic":"$topic"}`),

	row("quota.list", "describe-configs $cluster", `{}`),
	row("quota.set", "alter-configs $cluster", `{"quotas":[{"prefix":"$topic","name":"partitions","value":9}]}`),
	row("role.assign", "alter $cluster", `{"user":"$user","role":"staff"}`),
	row("role.assign", needsAdmin, `{"user":"$user","role":"zue-admin"}`).when("to make an administrator"),
	row("role.delete", "alter $cluster", `{"role":"$role"}`),
	row("role.list", "describe $cluster", `{}`).lists("$role").when("to see more than the user's own roles"),
	row("role.unassign", "alter $cluster", `{"user":"$user","role":"$role"}`),
	row("role.unassign", needsAdmin, `{"user":"$admin","role":"zue-admin"}`).when("of an administrator"),

	row("schema.alter", alterSubject, `{"subject":"$subject","compatibility":"FULL"}`),
	row("schema.alter", "alter-configs $cluster", `{"compatibility":"FULL"}`).when("for the registry"),
	row("schema.get", readSubject, `{"id":$schemaID}`),
	row("schema.register", writeSubject, `{"subject":"$subject","schema":"\"int\""}`),
	row("schema.register", readSubject, `{"subject":"$subject",$schema,"dry_run":true}`).or(writeSubject).
		when("as a dry run"),
	row("schema.register", writeSubject+", read subject:$referenced", `{"subject":"$subject","schema":"[\"F\"]",
		"references":[{"name":"F","subject":"$referenced","version":1}]}`).
		or(writeSubject + ", write subject:$referenced").when("with references"),
	row("schema.register", writeSubject+", alter-configs $cluster", `{"subject":"$subject",$schema,"id":999999}`).
		thenFails("import mode").when("with an id"),
	row("schema.settings", describeSubject, `{"subject":"$subject"}`).or("describe-configs subject:$subject"),
	row("schema.settings", anyUser, `{}`).when("for the registry"),
	row("schema.version", readSubject, `{"subject":"$subject"}`).or(writeSubject),
	row("subject.delete", alterSubject, `{"subject":"$subject"}`),
	row("subject.describe", describeSubject, `{"subject":"$subject"}`),
	row("subject.list", describeSubject, `{}`).lists("$subject"),

	row("token.create", anyUser, `{"user":"$self"}`).when("for the user itself"),
	row("token.create", needsAdmin, `{"user":"$user"}`).when("for another user"),
	row("token.revoke", anyUser, `{"user":"$self","id":"$ownToken"}`).when("of the user itself"),
	row("token.revoke", needsAdmin, `{"user":"$user","id":"$token"}`).when("of another user"),

	row("topic.accept-loss", "delete $topic", `{"topic":"$topic"}`).thenFails("not a direct topic"),
	row("topic.alter", "alter $topic", `{"topic":"$topic","partitions":2}`).when("to add partitions"),
	row("topic.alter", "describe $topic, alter-configs $topic", `{"topic":"$topic","settings":{"retention.ms":"-1"}}`).
		when("to change settings"),
	row("topic.change", "create $new", `{"changes":[{"op":"create","name":"$new","partitions":1}]}`).
		or("create $cluster").when("to create a topic"),
	row("topic.change", "alter $topic", `{"changes":[{"op":"grow","name":"$topic","partitions":2}]}`).
		when("to add partitions"),
	row("topic.change", "alter-configs $topic", `{"changes":[{"op":"alter","name":"$topic"}]}`).
		when("to change settings"),
	row("topic.change", "delete $topic", `{"changes":[{"op":"delete","name":"$topic"}]}`).when("to delete a topic"),
	row("topic.change", needsAdmin,
		`{"changes":[{"op":"create","name":"$new","partitions":1,"import":true,"source":"a"}]}`).when("in an import"),
	row("topic.create", "create $new", `{"name":"$new","partitions":1}`).or("create $cluster"),
	row("topic.delete", "delete $topic", `{"topic":"$topic"}`),
	row("topic.deleted", "describe $deleted", `{"limit":10000}`).lists("$deleted"),
	row("topic.describe", "describe $topic", `{"topic":"$topic"}`),
	row("topic.describe", "describe $topic, describe-configs $topic", `{"topic":"$topic"}`).
		lists("retention.ms").when("to see the settings"),
	row("topic.list", "describe $topic", `{"limit":1000}`).lists("$topic"),
	row("topic.list", "describe $topic, describe-configs $topic", `{"search":"$topic","limit":1}`).
		lists("retention").when("to see the retention"),
	row("topic.lookup", "describe $topic", `{"names":["$topic"]}`),
	row("topic.lookup", "describe $topic", `{}`).lists("$topic"),
	row("topic.lookup", "describe $topic, describe-configs $topic", `{"names":["$topic"],"usage":true}`).
		lists("retention.ms").when("to see the settings"),
	row("topic.purge", "delete $deleted", `{"topic":"$deleted"}`),
	row("topic.trim", "delete $topic", `{"topic":"$topic","partition":0,"before":1}`),
	row("topic.undelete", "read $deleted, delete $deleted, create $new", `{"topic":"$deleted","as":"$new"}`).
		or("read $deleted, delete $deleted, create $cluster"),

	row("schedule.open", "write $schedule, write $topic", `{"topic":"$topic"}`).reveals("$schedule"),
	row("schedule.list", "describe $schedule", `{}`).lists("$schedule").reveals("$topic"),
	row("schedule.records", "read $schedule, read $topic", `{"topic":"$topic"}`).reveals("$schedule"),
	row("schedule.cancel", "write $schedule, write $topic", `{"topic":"$topic","ids":["a"]}`).reveals("$schedule"),

	row("quota.own", anyUser, `{}`),
	row("group.list-configured", "describe-configs group:$queue", `{}`).lists("$queue"),
	row("cluster.slow-requests", "role zue-monitor", `{}`).or("describe $cluster"),

	row("config.list", "describe-configs $cluster", `{}`),
	row("config.change", needsAdmin, `{"settings":{"max-downtime":"2d"}}`),

	row("transaction.abort", "write transaction:$transaction", `{"id":"$transaction"}`),
	row("transaction.list", "describe transaction:$transaction", `{}`).lists("$transaction"),

	row("user.add", "alter $cluster", `{"user":"$new","credentials":$credentials}`),
	row("user.change", "alter $cluster", `{"changes":[{"op":"user.delete","user":"$user"}]}`).
		when("as for the operation that each change names"),
	row("user.change", needsAdmin, `{"changes":[{"op":"user.delete","user":"$admin"}],"dry_run":true}`).
		when("to delete an administrator, also in a dry run"),
	row("user.delete", "alter $cluster", `{"user":"$user"}`),
	row("user.delete", needsAdmin, `{"user":"$admin"}`).when("of an administrator"),
	row("user.list", "describe $cluster", `{}`).lists("$user").when("to see other users"),
	row("user.list", needsAdmin, `{}`).lists("$token").when("to see the tokens of other users"),
	row("user.password", anyUser, `{"user":"$self","credentials":$credentials}`).when("of the user itself"),
	row("user.password", "alter $cluster", `{"user":"$user","credentials":$credentials}`).when("of another user"),
	row("user.password", needsAdmin, `{"user":"$admin","credentials":$credentials}`).when("of an administrator"),
	// The first response names the users for which earlier rows have created tokens.
	row("user.reset", anyUser, `{"user":"$self","credentials":$credentials}`).when("of the user itself").
		after(row("user.reset", anyUser, `{"user":"$self","credentials":$credentials}`)),
	row("user.reset", "alter $cluster", `{"user":"$user","credentials":$credentials}`).when("of another user"),
	row("user.reset", needsAdmin, `{"user":"$admin","credentials":$credentials}`).when("of an administrator"),
}

// wholeStatus returns the row for the part of a node's status that only monitoring may see.
func wholeStatus(name, request string) matrixRow {
	return row(name, "role zue-monitor", request).or("describe $cluster").
		lists("request_memory").when("to see the whole status")
}

// internalRows has the operations that only nodes can send. The leader must repeat the sender's checks, because the
// sender may not know of a revocation yet.
var internalRows = []matrixRow{
	row("append", "write $topic", `$appendFrame`),
	row("append.stubs", "write $topic", `{"stubs":[{"partition":$number}]}`).thenFails("stub"),
	row("audit.append", "role zue-admin", `{"Topic":"$topic"}`).thenFails("not an audit topic"),
	row("bucket.probe", "role zue-admin", `{}`),
	row("bucket.report", "role zue-admin", `{"node":9,"lost":false}`),
	row("bundles.unreadable", "role zue-admin", `[]`),
	row("node.slow-requests", "role zue-monitor", `{}`).or("describe $cluster"),
	row("config.flag", "role zue-admin", `"max-downtime"`),
	row("cluster.quorum", "describe $cluster", `{}`),
	row("group.configured", "describe-configs $cluster", `{}`),
	row("homes", anyUser, `{}`),
	row("producer.id", "write $any", `""`).or("idempotent-write $cluster"),
	row("producer.id", "write transaction:$newTransaction", `"$newTransaction"`),
	row("queue.acknowledge", needsWorker+", write $results", `{"Group":"$queue",
		"Outcomes":[{"Holder":"a","Partition":$number,"Outcome":1}],"Appends":[{"Partition":$resultsNumber,$batch}]}`),
	row("queue.receive", needsWorker, `{"Group":"$queue","Topic":"$topic","MaxRecords":1}`),
	row("topic.commit", "create $new", `{"Changes":[{"Op":1,"Name":"$new","Partitions":1}],"Administrator":true}`).
		or("create $cluster"),
	row("trim", "delete $topic", `[{"topic":"$topic","offset":1}]`),
	row("user.commit", "alter $cluster", `[{"Op":3,"Name":"$user"}]`),
}

// routeRows has the HTTP routes that are not operations. The request is the query, or the body.
var routeRows = []matrixRow{
	row("POST /v1/topics/{topic}/records", "write $topic", `{"records":[{"value":"v"}]}`),
	row("POST /v1/append", "write $topic", `{"appends":[{"topic":"$topic","records":[{"value":"v"}]}]}`),
	row("GET /v1/topics/{topic}/records", "read $topic", ""),
	row("GET /v1/records", "read $topic", "?topics=$topic"),
	row("POST /v1/queues/{group}/receive", needsWorker, `{"topic":"$topic"}`),
	row("POST /v1/queues/{group}/acknowledge", needsWorker, `{"reject":["$receipt"]}`),
	row("POST /v1/queues/{group}/acknowledge", needsWorker+", write $results",
		`{"accept":["$receipt"],"appends":[{"topic":"$results","records":[{"value":"v"}]}]}`).when("with appends"),
	row("GET /v1/cluster", anyUser, ""),
	wholeStatus("GET /v1/cluster", ""),
	row("GET /v1/cluster/clients", "role zue-monitor", "").or("describe $cluster"),
	row("GET /v1/value", anyUser, "?name=retention.ms&text=7d"),
	row("GET /v1/openapi.json", anyUser, ""),
	row("GET /status", anyUser, ""),
	wholeStatus("GET /status", ""),
	row("GET /node.json", anyUser, ""),
	wholeStatus("GET /node.json", ""),
	row("GET /node.json", "role zue-monitor", "?clients=true").or("describe $cluster").
		lists("bytes_in_per_second").when("to see the connections"),
	row("GET /metrics", "role zue-monitor", "").or("describe $cluster"),
	row("GET /livez", public, "?verbose"),
	row("GET /readyz", public, "?verbose"),
	row("GET /debug/pprof/", needsAdmin, "").when("and all paths below it"),
	row("GET /login", public, ""),
	row("POST /login", anyUser, "").when("with a password"),
	row("GET /", public, "").when("and the other files of the console"),

	row("GET /schemas", readSubject, "").or(writeSubject).lists("$subject"),
	row("GET /schemas/types", anyUser, ""),
	row("GET /schemas/ids/{id}", readSubject, ""),
	row("GET /schemas/ids/{id}/schema", readSubject, ""),
	row("GET /schemas/ids/{id}/subjects", readSubject, ""),
	row("GET /schemas/ids/{id}/versions", readSubject, ""),
	row("GET /subjects", describeSubject, "").lists("$subject"),
	row("POST /subjects/{subject}", readSubject, `{$schema}`).or(writeSubject),
	row("DELETE /subjects/{subject}", alterSubject, ""),
	row("GET /subjects/{subject}/versions", describeSubject, ""),
	row("POST /subjects/{subject}/versions", writeSubject, `{$schema}`),
	row("GET /subjects/{subject}/versions/{version}", readSubject, "").or(writeSubject),
	row("DELETE /subjects/{subject}/versions/{version}", alterSubject, ""),
	row("GET /subjects/{subject}/versions/{version}/schema", readSubject, "").or(writeSubject),
	row("GET /subjects/{subject}/versions/{version}/referencedby", describeSubject, ""),
	row("POST /compatibility/subjects/{subject}/versions", readSubject, `{$schema}`).or(writeSubject),
	row("POST /compatibility/subjects/{subject}/versions/{version}", readSubject, `{$schema}`).or(writeSubject),
	row("GET /config", anyUser, ""),
	row("PUT /config", "alter-configs $cluster", `{"compatibility":"FULL"}`),
	row("DELETE /config", "alter-configs $cluster", ""),
	row("GET /config/{subject}", describeSubject, "").or("describe-configs subject:$subject"),
	row("PUT /config/{subject}", alterSubject, `{"compatibility":"FULL"}`),
	row("DELETE /config/{subject}", alterSubject, ""),
	row("GET /mode", anyUser, ""),
	row("PUT /mode", "alter-configs $cluster", `{"mode":"READWRITE"}`),
	row("DELETE /mode", "alter-configs $cluster", ""),
	row("GET /mode/{subject}", describeSubject, "").or("describe-configs subject:$subject"),
	row("PUT /mode/{subject}", alterSubject, `{"mode":"READWRITE"}`),
	row("DELETE /mode/{subject}", alterSubject, ""),
}

var frameRows = []matrixRow{
	frameRow[wire.HelloRequest](public, `{"Version":$protocol}`),
	frameRow[wire.AuthRequest](public, `{"Message":"n,,n=root,r=nonce"}`),
	frameRow[wire.AppendRequest]("write $default", `{}`),
	frameRow[wire.PartitionAppendRequest]("write $topic", `{"Partition":$number}`),
	frameRow[wire.BatchAppendRequest]("write $topic", `{"Batches":[{"Partition":$number,$batch}]}`),
	frameRow[wire.ImportRequest](needsAdmin, `{"Batches":[{"Partition":$number,"EndOffset":1,"Offset":1,$batch}]}`).
		thenFails("import"),
	frameRow[wire.ProducerRequest]("write $any", `{}`).or("idempotent-write $cluster"),
	frameRow[wire.ReadRequest]("read $default", `{}`),
	frameRow[wire.PartitionReadRequest]("read $topic", `{"Partition":$number}`),
	frameRow[wire.FetchRequest]("read $topic", `{"MaxBytes":1,"Partitions":[{"Partition":$number}]}`),
	frameRow[wire.FetchRequest]("read $topic", `{"MaxBytes":1,"InOrder":true,"Partitions":[{"Partition":$number}]}`).
		when("in the order of the log"),
	frameRow[wire.FetchRequest](needsAdmin, `{"MaxBytes":1,"Partitions":[{"Partition":$wholeLog}]}`).
		when("of the whole log"),
	frameRow[wire.OffsetForTimeRequest]("describe $topic", `{"Partition":$number}`),
	frameRow[wire.OffsetForTimeRequest](needsAdmin, `{"Partition":$wholeLog}`).when("of the whole log"),
	frameRow[wire.ReadIndexRequest]("describe $topic", `{"Partition":$number}`),
	frameRow[wire.ReadIndexRequest](anyUser, `{"Partition":$wholeLog}`).when("of the whole log"),
	frameRow[wire.SnapshotRequest](needsAdmin, `{}`),
	frameRow[wire.SnapshotReadRequest](needsAdmin, `{"Length":1}`).after(frameRow[wire.SnapshotRequest]("", `{}`)),
}
