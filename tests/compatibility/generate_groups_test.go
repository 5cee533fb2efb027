//go:build upgrade

package compatibility

import (
	"encoding/json"
	"maps"
	"strconv"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/batch"
)

// Sessions and transactions get the longest timeouts, which begin again when a leader is elected.
const (
	sessionMillis     = 1_800_000
	transactionMillis = 3_600_000
)

// succeeded is a Kafka response without an error, and partitionSucceeded is one for a single partition.
var (
	succeeded          = object{"ErrorCode": 0}
	partitionSucceeded = object{"Topics": list{object{"Partitions": list{succeeded}}}}
)

// kafka sends a Kafka request whose response must have no error code at its top level.
func (c *cluster) kafka(request string, body object) object {
	c.t.Helper()
	return c.leader.run(step{Request: "Kafka " + request, Body: body, Response: succeeded})
}

// with returns a copy of base with further fields.
func with(base, fields object) object {
	merged := maps.Clone(base)
	maps.Copy(merged, fields)
	return merged
}

// commit returns a step that commits an offset in partition 0 of orders. committer has the group and its member.
func commit(version string, committer object, offset int) step {
	partition := object{"Partition": 0, "Offset": offset, "LeaderEpoch": -1, "Metadata": "a note"}
	return step{
		Request:  "Kafka OffsetCommit " + version,
		Body:     with(committer, object{"Topics": list{object{"Topic": "orders", "Partitions": list{partition}}}}),
		Response: partitionSucceeded,
	}
}

// hasOffset returns a step that expects a group to have only this offset, in partition 0 of orders.
func hasOffset(group string, offset int) step {
	partition := object{"Partition": 0, "Offset": offset, "Metadata": "a note"}
	return step{
		Request:  "Kafka OffsetFetch v7",
		Body:     object{"Group": group},
		Response: object{"ErrorCode": 0, "Topics": list{object{"Topic": "orders", "Partitions": list{partition}}}},
	}
}

// writeGroups writes groups without members, and groups whose members use either protocol, or both.
func (c *cluster) writeGroups() {
	c.writeOffsets(contents, changes)
	c.leader.run(commit("v8", object{"Group": "deleted"}, 1))
	c.do("DELETE /v1/groups/deleted", nil)
	c.expect(contents, step{Request: "GET /v1/groups/deleted", Status: 404})

	member := c.joinClassic("classic")
	assignment := kmsg.ConsumerMemberAssignment{
		Topics: []kmsg.ConsumerMemberAssignmentTopic{{Topic: "orders", Partitions: []int32{0, 1}}},
	}
	c.kafka("SyncGroup v3", with(member, object{"GroupAssignment": list{
		object{"MemberID": member["MemberID"], "MemberAssignment": assignment.AppendTo(nil)},
	}}))
	c.expectMember("classic", member)
	c.expect(nodeChanges, step{Request: "Kafka Heartbeat v3", Body: member, Response: succeeded})

	epoch := c.joinConsumer("consumer")
	c.expectMember("consumer", object{"Group": "consumer", "MemberID": "consumer-1", "Generation": epoch})
	c.expect(nodeChanges, step{
		Request:  "Kafka ConsumerGroupHeartbeat v1",
		Body:     object{"Group": "consumer", "MemberID": "consumer-1", "MemberEpoch": epoch},
		Response: object{"ErrorCode": 0, "MemberEpoch": epoch},
	})

	c.joinConsumer("mixed")
	classic := c.joinClassic("mixed")
	c.expect(nodeContents, step{Request: "GET /v1/groups/mixed", Response: object{"type": "consumer", "members": list{
		object{"id": "consumer-1", "type": "consumer"}, object{"id": classic["MemberID"], "type": "classic"}, andOthers,
	}}})
}

// writeOffsets commits offsets in both formats: with the server's retention, and with their own. It adds to the scripts
// reads and writes.
func (c *cluster) writeOffsets(reads, writes string) {
	c.leader.run(commit("v8", object{"Group": "offsets"}, 3))
	c.leader.run(commit("v2", object{"Group": "expiring", "RetentionTimeMillis": json.Number(forever)}, 4))
	c.expect(reads, hasOffset("offsets", 3), hasOffset("expiring", 4))
	c.expect(writes, commit("v8", object{"Group": "offsets"}, 9), hasOffset("offsets", 9))
}

// joinClassic joins a group with the classic protocol, and returns the fields that identify the member.
func (c *cluster) joinClassic(group string) object {
	subscription := (&kmsg.ConsumerMemberMetadata{Topics: []string{"orders"}}).AppendTo(nil)
	member := object{"Group": group, "InstanceID": "instance-1"}
	joined := c.kafka("JoinGroup v5", with(member, object{
		"SessionTimeoutMillis": sessionMillis, "RebalanceTimeoutMillis": sessionMillis, "ProtocolType": "consumer",
		"Protocols": list{
			object{"Name": "range", "Metadata": subscription}, object{"Name": "sticky", "Metadata": subscription},
		},
	}))
	return with(member, object{"MemberID": joined["MemberID"], "Generation": joined["Generation"]})
}

// joinConsumer joins a group with the protocol of KIP-848, acknowledges the assignment, and returns the member's epoch.
func (c *cluster) joinConsumer(group string) (epoch any) {
	timeout := client.Settings{"consumer.session.timeout.ms": strconv.Itoa(sessionMillis)}
	require.NoError(c.t, c.admin.AlterGroup(c.t.Context(), group, timeout))
	member := object{"Group": group, "MemberID": "consumer-1"}
	joined := c.awaitResponse(step{
		Request: "Kafka ConsumerGroupHeartbeat v1",
		Body: with(member, object{
			"RebalanceTimeoutMillis": sessionMillis, "SubscribedTopicNames": list{"orders"}, "Topics": list{},
		}),
		Response: object{"ErrorCode": 0, "Assignment": object{"Topics": list{object{"Partitions": list{0, 1}}}}},
	})
	acknowledgement := object{"MemberEpoch": joined["MemberEpoch"], "Topics": field(joined, "Assignment", "Topics")}
	return c.kafka("ConsumerGroupHeartbeat v1", with(member, acknowledgement))["MemberEpoch"]
}

// expectMember commits an offset for the only member of a group, which is named after its type. The member must keep
// its partitions, and be able to commit again.
func (c *cluster) expectMember(group string, member object) {
	c.leader.run(commit("v9", member, 5))
	c.expect(contents, hasOffset(group, 5))
	assignment := list{object{"topic": "orders", "partitions": list{0, 1}}}
	c.expect(nodeContents, step{Request: "GET /v1/groups/" + group, Response: object{
		"type": group, "state": "Stable", "members": list{object{"id": member["MemberID"], "assignment": assignment}},
	}})
	c.expect(nodeChanges, commit("v9", member, 6), hasOffset(group, 6))
}

// writeQueues writes two share groups, with jobs that are done, dropped, dead-lettered, delayed, locked and waiting.
func (c *cluster) writeQueues() {
	c.createTopic("jobs", 1, nil)
	c.createTopic("dead-jobs", 1, client.Settings{"errors.deadletterqueue.group.enable": "true"})

	const failures = 3
	c.append("jobs", 0, make([]string, 2*failures+3)...)
	receive := func(group string, settings client.Settings, limit int) (receipts list) {
		settings["share.record.lock.duration.ms"] = "43200000"
		require.NoError(c.t, c.admin.AlterGroup(c.t.Context(), group, settings))
		for len(receipts) < limit {
			request := object{"topic": "jobs", "from": "start", "wait": "1s", "limit": limit - len(receipts)}
			for _, delivery := range c.do("POST /v1/queues/"+group+"/receive", request)["deliveries"].(list) {
				receipts = append(receipts, field(delivery, "receipt"))
			}
		}
		return receipts
	}

	receipts := receive("workers", client.Settings{}, 2*failures+2)
	var accepted, rejected list
	for i := range failures {
		rejected = append(rejected, receipts[2*i])
		accepted = append(accepted, receipts[2*i+1])
	}
	const acknowledge = "POST /v1/queues/workers/acknowledge"
	c.do(acknowledge, object{"accept": accepted, "reject": rejected})
	c.do(acknowledge, object{"postpone": list{receipts[2*failures]}, "delay": "168h"})
	rejectedAt := func(offset int) object { return object{"first": offset, "last": offset, "state": "rejected"} }
	ranges := list{rejectedAt(0), rejectedAt(2), rejectedAt(2*failures - 2), andOthers}
	c.expect(contents, step{Request: "GET /v1/queues/workers/failed", Response: object{
		"jobs": object{"count": failures, "partitions": list{object{"topic": "jobs", "ranges": ranges}}},
	}})
	// Whether the delayed job is due depends on the date, so no script asks for it. The lock outlasts a restart.
	c.expect(nodeChanges, step{Request: acknowledge, Body: object{"accept": list{receipts[2*failures+1]}}})

	receipts = receive("careful", client.Settings{"errors.deadletterqueue.topic.name": "dead-jobs"}, 2)
	c.do("POST /v1/queues/careful/acknowledge", object{"accept": receipts[:1], "reject": receipts[1:]})
	deadLettered := step{Request: "GET /v1/queues/careful/failed", Response: object{"jobs": object{"partitions": list{
		object{"ranges": list{object{"first": 1, "last": 1, "state": "dead-lettered"}}},
	}}}}
	c.awaitResponse(deadLettered)
	c.expect(contents, deadLettered, readAll("dead-jobs", 0, object{"offset": 0}))
	c.expect(changes, step{
		Request:  "POST /v1/queues/careful/receive",
		Body:     object{"topic": "jobs", "existing": true, "wait": "30s", "limit": 1},
		Response: object{"deliveries": list{object{"delivery_count": 1, "record": object{"offset": 2}}}},
	})
}

// producer is an idempotent or transactional Kafka producer.
type producer struct {
	transactionalID *string
	id              int64
	epoch           int16
}

func (c *cluster) newProducer(transactionalID *string) (p producer) {
	p.transactionalID = transactionalID
	response := c.kafka("InitProducerID v4",
		object{"TransactionalID": transactionalID, "TransactionTimeoutMillis": transactionMillis})
	convert(c.t, response["ProducerID"], &p.id)
	convert(c.t, response["ProducerEpoch"], &p.epoch)
	return p
}

// fields returns the fields with which the producer identifies itself.
func (p producer) fields() object {
	return object{"TransactionalID": p.transactionalID, "ProducerID": p.id, "ProducerEpoch": p.epoch}
}

// produce returns a step that sends one record with a sequence number, and expects it to be stored at an offset.
func (c *cluster) produce(p producer, topic string, partition int, sequence int32, offset int, value string) step {
	body := batch.Append(nil, withValues(value), 0)
	require.NoError(c.t, batch.SetProducer(body, p.id, p.epoch, sequence))
	if p.transactionalID != nil {
		batch.MarkTransactional(body)
	}
	records := append(batch.AppendFrame(nil, 0, batch.Checksum(body), len(body)), body...)
	return step{
		Request: "Kafka Produce v9",
		Body: object{"TransactionID": p.transactionalID, "Acks": -1, "TimeoutMillis": 60_000, "Topics": list{
			object{"Topic": topic, "Partitions": list{object{"Partition": partition, "Records": records}}},
		}},
		Response: object{"Topics": list{object{"Partitions": list{object{"ErrorCode": 0, "BaseOffset": offset}}}}},
	}
}

// end returns a step that commits or aborts the producer's transaction.
func (p producer) end(commit bool) step {
	return step{Request: "Kafka EndTxn v3", Body: with(p.fields(), object{"Commit": commit}), Response: succeeded}
}

// beginTransaction begins a transaction with one record in an empty partition, and the offset 7 for the group that has
// the name of the transactional id.
func (c *cluster) beginTransaction(id, topic string, partition int, value string) producer {
	p := c.newProducer(&id)
	c.leader.run(step{
		Request:  "Kafka AddPartitionsToTxn v3",
		Body:     with(p.fields(), object{"Topics": list{object{"Topic": topic, "Partitions": list{partition}}}}),
		Response: partitionSucceeded,
	})
	c.leader.run(c.produce(p, topic, partition, 0, 0, value))
	inGroup := with(p.fields(), object{"Group": id})
	c.kafka("AddOffsetsToTxn v3", inGroup)
	offsets := commit("v8", inGroup, 7)
	offsets.Request = "Kafka TxnOffsetCommit v3"
	c.leader.run(offsets)
	return p
}

// writeProducers writes the state of an idempotent producer, and a committed, an aborted and an open transaction.
func (c *cluster) writeProducers() {
	c.createTopic("idempotent", 1, nil)
	p := c.newProducer(nil)
	first := c.produce(p, "idempotent", 0, 0, 0, "sent twice")
	c.leader.run(first)
	c.expect(nodeChanges, first, c.produce(p, "idempotent", 0, 1, 1, "sent later"),
		readAll("idempotent", 0, describeFrom(0, withValues("sent twice", "sent later"))...))

	c.createTopic("payments", 4, client.Settings{"segment.ms": "1"})
	c.leader.run(c.beginTransaction("committed", "payments", 0, "a committed payment").end(true))
	c.leader.run(c.beginTransaction("aborted", "payments", 1, "an aborted payment").end(false))
	c.awaitResponse(step{Request: "GET /v1/node/status", Response: object{"transactions": object{"aborted_ranges": 0}}})
	c.expect(contents,
		readAll("payments", 0, describeFrom(0, withValues("a committed payment"))...), hasOffset("committed", 7),
		readAll("payments", 1), step{Request: "GET /v1/groups/aborted", Status: 404})

	open := c.writeOpenTransaction("payments", 2, nodeContents, nodeChanges)
	// The open transaction keeps the cluster from forgetting this abort, so the next checkpoint has both.
	c.leader.run(c.beginTransaction("aborted-later", "payments", 3, "aborted later").end(false))
	c.expect(contents, readAll("payments", 3))
	fenced := open.end(true)
	fenced.Response = object{"ErrorCode": kerr.ProducerFenced.Code}
	c.expect(afterRestore, fenced, readAll("payments", 2))
}

// writeOpenTransaction leaves a transaction open in an empty partition. The script reads finds it open, and the script
// writes continues and commits it.
func (c *cluster) writeOpenTransaction(topic string, partition int, reads, writes string) producer {
	p := c.beginTransaction("open", topic, partition, "begun by the release")
	transaction := object{"id": "open", "timeout_ms": transactionMillis, "partitions": object{topic: list{partition}}}
	c.expect(reads, readAll(topic, partition),
		step{Request: "GET /v1/transactions", Response: object{"transactions": list{transaction}}})
	c.expect(writes, c.produce(p, topic, partition, 1, 1, "finished later"), p.end(true), hasOffset("open", 7),
		readAll(topic, partition, describeFrom(0, withValues("begun by the release", "finished later"))...))
	return p
}
