package wire

import "fmt"

// Code says why a request failed. Later versions add codes, so clients must accept unknown ones.
type Code uint8

// The codes of an [Error]. PROTOCOL.md says for each what a client should do.
const (
	// CodeUnknown is for failures without a specific code.
	CodeUnknown Code = 0x00
	// CodeInvalidOffset is for an offset beyond the end of the log, or before its first record.
	CodeInvalidOffset Code = 0x01
	// CodeRecordNotFound is for an offset within the log that has no record: compaction has removed it, or its
	// transaction was aborted.
	CodeRecordNotFound Code = 0x02
	// CodeIOError is for a failure of the server's disk.
	CodeIOError Code = 0x03
	// CodeSerialization is for a record that could not be encoded or decoded.
	CodeSerialization Code = 0x04
	// CodeInvalidMessage is for a frame that is malformed, too large, or of a type that the server does not know.
	CodeInvalidMessage Code = 0x05
	// CodeLogFull is for an append to a log that has no space left.
	CodeLogFull Code = 0x06
	// CodeOverloaded is for a connection or a request that exceeds a limit of the server, and for a node that is
	// shutting down.
	CodeOverloaded Code = 0x08
	// CodeProducerFenced is for a batch with an old epoch: a newer epoch of the same producer has appended.
	CodeProducerFenced Code = 0x09
	// CodeSequenceGap is for a batch whose predecessor from the same producer is missing.
	CodeSequenceGap Code = 0x0A
	// CodeDuplicateForgotten is for a retried batch that is older than the batches that the server remembers of its
	// producer. The batch is in the log, unless it was rejected when it was first sent.
	CodeDuplicateForgotten Code = 0x0B
	// CodeUnknownProducer is for a batch with a producer id that the cluster has not issued to the session's user.
	CodeUnknownProducer Code = 0x0C
	// CodeNotLeader is for a request that only the leader can answer, sent to another node.
	CodeNotLeader Code = 0x10
	// CodeQuorumFailed is for an append whose leader lost its leadership or its quorum before the append was committed.
	// The append may still be committed.
	CodeQuorumFailed Code = 0x11
	// CodeReplicationTimeout is for an append that was not committed in time. It may still be committed.
	CodeReplicationTimeout Code = 0x12
	// CodeOffsetMismatch is for a conditional append whose expected end offset differs from the partition's actual one.
	CodeOffsetMismatch Code = 0x13
	// CodeInsufficientISR is for an append that was rejected because too few replicas are in sync.
	CodeInsufficientISR Code = 0x14
	// CodeChangeRefused is for a change of the leader or the membership that is not possible now.
	CodeChangeRefused Code = 0x15
	// CodeUnknownTopic is for a topic or a partition that does not exist, or that was deleted in the meantime.
	CodeUnknownTopic Code = 0x16
	// CodeTopicExists is for a new topic whose name is taken.
	CodeTopicExists Code = 0x17
	// CodeInvalidTopic is for a topic with an invalid name, number of partitions, or setting.
	CodeInvalidTopic Code = 0x18
	// CodeUnauthenticated is for a failed authentication, and for a request from a client that must authenticate first.
	CodeUnauthenticated Code = 0x19
	// CodeForbidden is for a request that needs a permission that the user does not have.
	CodeForbidden Code = 0x1A
	// CodeTLSRequired is for a connection without TLS to a server that requires it.
	CodeTLSRequired Code = 0x1B
	// CodeInvalidUser is for an invalid change of users, such as adding one that exists.
	CodeInvalidUser Code = 0x1C
	// CodeUnknownUser is for a change of a user or a grant that does not exist.
	CodeUnknownUser Code = 0x1D
	// CodeUnknownGroup is for a group or a transactional id that does not exist.
	CodeUnknownGroup Code = 0x1E
	// CodeGroupNotEmpty is for a change that is not possible while the group has members.
	CodeGroupNotEmpty Code = 0x1F
	// CodeQuotaExceeded is for records or partitions that exceed the quota of a prefix of topic names, and for
	// changes beyond a user's budget in the audit log.
	CodeQuotaExceeded Code = 0x20
	// CodeUnknownSchema is for a subject, a version or a schema id that does not exist.
	CodeUnknownSchema Code = 0x21
	// CodeSchemaRefused is for a change that the schema registry refuses, such as an invalid or incompatible schema.
	CodeSchemaRefused Code = 0x22
	// CodeClusterReplaced refuses the handshake of a node whose cluster a promoted standby has replaced. Clients never
	// get it.
	CodeClusterReplaced Code = 0x23
)

var codeNames = map[Code]string{
	CodeUnknown:            "unknown",
	CodeInvalidOffset:      "invalid_offset",
	CodeRecordNotFound:     "record_not_found",
	CodeIOError:            "io_error",
	CodeSerialization:      "serialization_error",
	CodeInvalidMessage:     "invalid_message",
	CodeLogFull:            "log_full",
	CodeOverloaded:         "overloaded",
	CodeProducerFenced:     "producer_fenced",
	CodeSequenceGap:        "sequence_gap",
	CodeDuplicateForgotten: "duplicate_forgotten",
	CodeUnknownProducer:    "unknown_producer",
	CodeNotLeader:          "not_leader",
	CodeQuorumFailed:       "quorum_failed",
	CodeReplicationTimeout: "replication_timeout",
	CodeOffsetMismatch:     "offset_mismatch",
	CodeInsufficientISR:    "insufficient_isr",
	CodeChangeRefused:      "change_refused",
	CodeUnknownTopic:       "unknown_topic",
	CodeTopicExists:        "topic_exists",
	CodeInvalidTopic:       "invalid_topic",
	CodeUnauthenticated:    "unauthenticated",
	CodeForbidden:          "forbidden",
	CodeTLSRequired:        "tls_required",
	CodeInvalidUser:        "invalid_user",
	CodeUnknownUser:        "unknown_user",
	CodeUnknownGroup:       "unknown_group",
	CodeGroupNotEmpty:      "group_not_empty",
	CodeQuotaExceeded:      "quota_exceeded",
	CodeUnknownSchema:      "unknown_schema",
	CodeSchemaRefused:      "schema_refused",
	CodeClusterReplaced:    "cluster_replaced",
}

// String returns the name of the code, such as "invalid_offset", or "code 0x42" for an unknown code.
func (c Code) String() string {
	if name, ok := codeNames[c]; ok {
		return name
	}
	return fmt.Sprintf("code 0x%02x", uint8(c))
}

// MarshalText implements encoding.TextMarshaler.
func (c Code) MarshalText() ([]byte, error) { return []byte(c.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler. The name of a later version's code becomes [CodeUnknown].
func (c *Code) UnmarshalText(text []byte) error {
	*c = CodeUnknown
	for code, name := range codeNames {
		if name == string(text) {
			*c = code
		}
	}
	return nil
}

// MaybeApplied reports whether an append that failed with this code may be in the log, now or later. If it returns
// false, the append was surely not applied, and a retry cannot store the record twice. It returns true for unknown
// codes.
func (c Code) MaybeApplied() bool {
	switch c {
	case CodeInvalidOffset, CodeRecordNotFound, CodeSerialization, CodeInvalidMessage,
		CodeLogFull, CodeOverloaded, CodeProducerFenced, CodeSequenceGap, CodeNotLeader, CodeOffsetMismatch,
		CodeInsufficientISR, CodeChangeRefused, CodeUnknownTopic, CodeTopicExists, CodeInvalidTopic,
		CodeUnauthenticated, CodeForbidden, CodeTLSRequired, CodeInvalidUser, CodeUnknownUser, CodeUnknownProducer,
		CodeUnknownGroup, CodeGroupNotEmpty, CodeQuotaExceeded, CodeUnknownSchema, CodeSchemaRefused,
		CodeClusterReplaced:
		return false
	}
	// This includes io_error: after a failed sync, a restarted server may find the record on its disk.
	return true
}
