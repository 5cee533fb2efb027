// Package servertest has the fixtures that the tests in server and server/tests share. Only tests import it.
//
// [Start] runs a single server in the test's process, [StartCluster] a cluster, and [StartSecure] a cluster with users.
// Tests talk to them through a [Peer] (Zue's protocol), [KafkaClient] and [AskKafka] (Kafka's protocol), or an [API]
// (HTTP), and look into them through an [Instance]. A helper that only one package needs stays in that package.
package servertest
