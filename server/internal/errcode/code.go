package errcode

import "github.com/zue-log/zue/net/wire"

// codes maps error kinds to the error codes of Zue's protocol. Kinds that are not listed become wire.CodeIOError.
var codes = map[Kind]wire.Code{
	QuorumFailed:       wire.CodeQuorumFailed,
	Timeout:            wire.CodeReplicationTimeout,
	NotLeader:          wire.CodeNotLeader,
	NotEnoughReplicas:  wire.CodeInsufficientISR,
	BucketUnavailable:  wire.CodeOverloaded,
	Overloaded:         wire.CodeOverloaded,
	Throttled:          wire.CodeOverloaded,
	QuotaExceeded:      wire.CodeQuotaExceeded,
	DiskFull:           wire.CodeLogFull,
	ChangeRefused:      wire.CodeChangeRefused,
	PolicyRefusal:      wire.CodeChangeRefused,
	InvalidRequest:     wire.CodeInvalidMessage,
	Contradiction:      wire.CodeInvalidMessage,
	InvalidRecord:      wire.CodeInvalidMessage,
	Checksum:           wire.CodeInvalidMessage,
	NoKey:              wire.CodeSerialization,
	InvalidTimestamp:   wire.CodeSerialization,
	TooLarge:           wire.CodeSerialization,
	OutOfRange:         wire.CodeInvalidOffset,
	SearchTooLong:      wire.CodeUnknown,
	NoRecord:           wire.CodeRecordNotFound,
	NotAtEnd:           wire.CodeOffsetMismatch,
	UnknownTopic:       wire.CodeUnknownTopic,
	UnknownTopicID:     wire.CodeUnknownTopic,
	TopicExists:        wire.CodeTopicExists,
	Importing:          wire.CodeInvalidTopic,
	InvalidTopic:       wire.CodeInvalidTopic,
	InvalidPartitions:  wire.CodeInvalidTopic,
	InvalidSetting:     wire.CodeInvalidTopic,
	UnknownProducer:    wire.CodeUnknownProducer,
	ProducerFenced:     wire.CodeProducerFenced,
	SequenceGap:        wire.CodeSequenceGap,
	DuplicateForgotten: wire.CodeDuplicateForgotten,
	TLSRequired:        wire.CodeTLSRequired,
	Unauthenticated:    wire.CodeUnauthenticated,
	TopicForbidden:     wire.CodeForbidden,
	ClusterForbidden:   wire.CodeForbidden,
	InvalidUser:        wire.CodeInvalidUser,
	UnknownUser:        wire.CodeUnknownUser,

	GroupForbidden:           wire.CodeForbidden,
	TransactionalIDForbidden: wire.CodeForbidden,
	NotCoordinator:           wire.CodeQuorumFailed,
	CoordinatorUnavailable:   wire.CodeQuorumFailed,
	InvalidGroup:             wire.CodeInvalidMessage,
	UnknownGroup:             wire.CodeUnknownGroup,
	UnknownTransactionalID:   wire.CodeUnknownGroup,
	GroupNotEmpty:            wire.CodeGroupNotEmpty,
	Subscribed:               wire.CodeGroupNotEmpty,
	CommitTooLarge:           wire.CodeChangeRefused,

	NoSchema:            wire.CodeSerialization,
	SubjectForbidden:    wire.CodeForbidden,
	UnknownSubject:      wire.CodeUnknownSchema,
	UnknownVersion:      wire.CodeUnknownSchema,
	UnknownSchema:       wire.CodeUnknownSchema,
	SubjectDeleted:      wire.CodeUnknownSchema,
	VersionDeleted:      wire.CodeUnknownSchema,
	SubjectNotDeleted:   wire.CodeSchemaRefused,
	VersionNotDeleted:   wire.CodeSchemaRefused,
	IncompatibleSchema:  wire.CodeSchemaRefused,
	InvalidSchema:       wire.CodeSchemaRefused,
	InvalidSubject:      wire.CodeSchemaRefused,
	InvalidLevel:        wire.CodeSchemaRefused,
	InvalidMode:         wire.CodeSchemaRefused,
	SchemaTooLarge:      wire.CodeSchemaRefused,
	SchemaReferenced:    wire.CodeSchemaRefused,
	SchemaChangeRefused: wire.CodeSchemaRefused,
	RegistryFull:        wire.CodeSchemaRefused,
}

// Code returns the error code of a kind in Zue's protocol, and in the results of operations.
func (k Kind) Code() wire.Code {
	if code, known := codes[k]; known {
		return code
	}
	return wire.CodeIOError
}
