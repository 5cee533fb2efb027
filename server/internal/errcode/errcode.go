// Package errcode defines the error type that the server's lower layers return to its protocols. An [Error] has a
// message for people, and a [Kind], which each protocol translates to its own error codes.
package errcode

import (
	"errors"
	"fmt"
	"strings"
	"time"
)

// Kind classifies why a request has failed, independently of the protocol. A Kind is itself an error, so that
// errors.Is(err, errcode.NotLeader) works. Nodes send kinds to each other, so their values must never change.
type Kind string

// Errors about the state of the node or the cluster. After IO, QuorumFailed and Timeout, the requested change may have
// been applied. After the others, it has not.
const (
	IO                Kind = "failure of the server"
	QuorumFailed      Kind = "the leader has lost its quorum"
	Timeout           Kind = "replication timed out"
	NotLeader         Kind = "this node is not the leader"
	NotEnoughReplicas Kind = "too few replicas are in sync"
	Overloaded        Kind = "the server is overloaded"
	DiskFull          Kind = "the disk is full"
	ChangeRefused     Kind = "the cluster refuses the change"
	PolicyRefusal     Kind = "a protection refuses the change"
)

// Errors about topics and records.
const (
	InvalidRequest     Kind = "invalid request"
	Contradiction      Kind = "contradicting parameters"
	InvalidPattern     Kind = "invalid regular expression"
	InvalidRecord      Kind = "invalid record"
	NoKey              Kind = "record without a key in a compacted topic"
	InvalidTimestamp   Kind = "invalid timestamp"
	Checksum           Kind = "wrong checksum"
	TooLarge           Kind = "too large"
	OutOfRange         Kind = "offset out of range"
	SearchTooLong      Kind = "the search has taken too long"
	BucketUnavailable  Kind = "the records are in the bucket, which cannot be read"
	NoRecord           Kind = "no record at this offset"
	NotAtEnd           Kind = "the partition has another end"
	UnknownTopic       Kind = "unknown topic or partition"
	UnknownTopicID     Kind = "no topic has this id"
	FencedEpoch        Kind = "the leader epoch is over"
	UnknownEpoch       Kind = "unknown leader epoch"
	TopicExists        Kind = "the topic exists"
	InvalidTopic       Kind = "invalid topic"
	Importing          Kind = "the topic is being imported"
	InvalidPartitions  Kind = "invalid number of partitions"
	InvalidSetting     Kind = "invalid setting"
	UnknownProducer    Kind = "unknown producer"
	ProducerFenced     Kind = "the producer is fenced"
	SequenceGap        Kind = "gap in the producer's sequence"
	DuplicateForgotten Kind = "duplicate of a forgotten batch"
)

// Errors about authentication, users and permissions.
const (
	TLSRequired              Kind = "TLS is required"
	Unauthenticated          Kind = "not authenticated"
	TopicForbidden           Kind = "no permission on the topic"
	GroupForbidden           Kind = "no permission on the group"
	TransactionalIDForbidden Kind = "no permission on the transactional id"
	ClusterForbidden         Kind = "no permission on the cluster"
	InvalidUser              Kind = "invalid user or grant"
	UnknownUser              Kind = "unknown user or grant"
)

// Errors about quotas. Throttled passes by itself, and QuotaExceeded may not.
const (
	Throttled     Kind = "the client is over its byte rate"
	QuotaExceeded Kind = "the topics with a prefix have reached their quota"
)

// Errors about consumer groups. After NotCoordinator and CoordinatorUnavailable, the requested change may have been
// applied.
const (
	NotCoordinator         Kind = "this node does not coordinate the groups"
	CoordinatorUnavailable Kind = "the coordinator of the groups is not available"
	InvalidGroup           Kind = "invalid name of a group"
	UnknownGroup           Kind = "unknown group"
	GroupNotEmpty          Kind = "the group has members"
	Subscribed             Kind = "a member of the group subscribes to the topic"
	GroupFull              Kind = "no memory for further members"
	InvalidSession         Kind = "invalid session timeout"
	InconsistentProtocol   Kind = "no protocol in common with the group"
	MemberIDRequired       Kind = "the member must join again with its new id"
	UnknownMember          Kind = "unknown member"
	InstanceFenced         Kind = "another member has this instance id"
	IllegalGeneration      Kind = "the group is in another generation"
	Rebalancing            Kind = "the group is rebalancing"
	MemberFenced           Kind = "the member has another epoch, and must join again"
	CommitTooOld           Kind = "the consumer protocol needs version 9 of OffsetCommit"
	StaleEpoch             Kind = "the member has another epoch"
	InstanceInUse          Kind = "another member still has this instance id"
	UnknownAssignor        Kind = "unknown assignor"
	MetadataTooLarge       Kind = "the metadata of the offset is too large"
	CommitTooLarge         Kind = "no memory for the offsets"
	InvalidAcknowledgement Kind = "invalid acknowledgement"
	NotLocked              Kind = "the consumer has no lock on the record"
)

// Errors about transactions.
const (
	UnknownTransactionalID    Kind = "unknown transactional id"
	InvalidTransactionTimeout Kind = "invalid timeout of transactions"
	WrongProducerID           Kind = "the transactional id does not have this producer id"
	TransactionState          Kind = "the transaction is in another state"
	NotInTransaction          Kind = "the partition was not added to the transaction"
)

// Errors about schemas. Confluent's API has a code for each.
const (
	NoSchema            Kind = "record without a schema of its topic"
	SubjectForbidden    Kind = "no permission on the subject"
	UnknownSubject      Kind = "unknown subject"
	UnknownVersion      Kind = "unknown version of a subject"
	UnknownSchema       Kind = "unknown schema"
	SubjectDeleted      Kind = "the subject is soft-deleted"
	SubjectNotDeleted   Kind = "the subject is not soft-deleted"
	VersionDeleted      Kind = "the version is soft-deleted"
	VersionNotDeleted   Kind = "the version is not soft-deleted"
	IncompatibleSchema  Kind = "incompatible schema"
	InvalidSchema       Kind = "invalid schema"
	InvalidSubject      Kind = "invalid name of a subject"
	InvalidLevel        Kind = "invalid compatibility level"
	InvalidMode         Kind = "invalid mode of the registry"
	SchemaTooLarge      Kind = "the schema is too large"
	SchemaReferenced    Kind = "another schema refers to the version"
	SchemaChangeRefused Kind = "the registry refuses the change"
	RegistryFull        Kind = "no memory for further schemas"
)

// Error implements error.
func (k Kind) Error() string { return string(k) }

// Error is an error to report to a client: a kind for programs, and a message for people. It must not be modified once
// it is in use.
type Error struct {
	Kind    Kind   `json:"kind"`
	Message string `json:"message"`
	// Leader is the host:port of the leader, if Kind is NotLeader and this node knows it. ExternalLeader is that of its
	// external listener. Message has neither, because only the protocol knows which one its client can reach.
	Leader         string `json:"leader,omitempty"`
	ExternalLeader string `json:"external_leader,omitempty"`
	// RetryAfter is how long the client should wait, if Kind is Throttled.
	RetryAfter time.Duration `json:"retry_after,omitempty"`

	cause error
}

// New returns an error whose message is formatted as by [fmt.Errorf], and wraps the same errors.
func New(kind Kind, format string, args ...any) *Error {
	cause := fmt.Errorf(format, args...)
	return &Error{Kind: kind, Message: Shorten(cause.Error()), cause: cause}
}

// Of returns the first [Error] in err's chain. If there is none, it wraps err in a new Error with the [Kind] in err's
// chain, or else with kind IO. err must not be nil.
func Of(err error) *Error {
	if f, ok := errors.AsType[*Error](err); ok {
		return f
	}
	kind := IO
	errors.As(err, &kind)
	return New(kind, "%w", err)
}

// Error implements error.
func (e *Error) Error() string { return e.Message }

// Is reports whether target is the kind of e.
func (e *Error) Is(target error) bool { return target == error(e.Kind) }

// Unwrap returns the error that e was made from, or nil.
func (e *Error) Unwrap() error { return e.cause }

// MaxMessage is the maximum length of an error message, in bytes. Messages quote values from the client, and could
// otherwise be longer than a protocol allows.
const MaxMessage = 400

// Shorten removes the middle of a text that is longer than MaxMessage. The beginning names the failure, and the end the
// remedy.
func Shorten(text string) string {
	const gap, half = " ... ", (MaxMessage - len(" ... ")) / 2
	if len(text) <= MaxMessage {
		return text
	}
	return strings.ToValidUTF8(text[:half]+gap+text[len(text)-half:], "")
}
