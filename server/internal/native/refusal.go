package native

import (
	"errors"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/fault"
)

// codes has the code for each kind of fault. All other kinds are CodeIOError.
var codes = map[fault.Kind]wire.Code{
	fault.QuorumFailed:       wire.CodeQuorumFailed,
	fault.Timeout:            wire.CodeReplicationTimeout,
	fault.NotLeader:          wire.CodeNotLeader,
	fault.NotEnoughReplicas:  wire.CodeInsufficientISR,
	fault.BucketUnavailable:  wire.CodeOverloaded,
	fault.Overloaded:         wire.CodeOverloaded,
	fault.DiskFull:           wire.CodeLogFull,
	fault.ChangeRefused:      wire.CodeChangeRefused,
	fault.InvalidRequest:     wire.CodeInvalidMessage,
	fault.InvalidRecord:      wire.CodeInvalidMessage,
	fault.Checksum:           wire.CodeInvalidMessage,
	fault.NoKey:              wire.CodeSerialization,
	fault.InvalidTimestamp:   wire.CodeSerialization,
	fault.TooLarge:           wire.CodeSerialization,
	fault.OutOfRange:         wire.CodeInvalidOffset,
	fault.SearchTooLong:      wire.CodeUnknown,
	fault.NoRecord:           wire.CodeRecordNotFound,
	fault.NotAtEnd:           wire.CodeOffsetMismatch,
	fault.UnknownTopic:       wire.CodeUnknownTopic,
	fault.UnknownTopicID:     wire.CodeUnknownTopic,
	fault.TopicExists:        wire.CodeTopicExists,
	fault.Importing:          wire.CodeInvalidTopic,
	fault.InvalidTopic:       wire.CodeInvalidTopic,
	fault.InvalidPartitions:  wire.CodeInvalidTopic,
	fault.InvalidSetting:     wire.CodeInvalidTopic,
	fault.UnknownProducer:    wire.CodeUnknownProducer,
	fault.ProducerFenced:     wire.CodeProducerFenced,
	fault.SequenceGap:        wire.CodeSequenceGap,
	fault.DuplicateForgotten: wire.CodeDuplicateForgotten,
	fault.TLSRequired:        wire.CodeTLSRequired,
	fault.Unauthenticated:    wire.CodeUnauthenticated,
	fault.TopicForbidden:     wire.CodeForbidden,
	fault.ClusterForbidden:   wire.CodeForbidden,
	fault.InvalidUser:        wire.CodeInvalidUser,
	fault.UnknownUser:        wire.CodeUnknownUser,
}

// refusal returns the answer to a request that has failed with a fault, or with an error of package wire. For nil, it returns nil.
// external says that the client has come through the external listener.
func refusal(err error, external bool) *wire.Error {
	if err == nil {
		return nil
	}
	if own, ok := errors.AsType[*wire.Error](err); ok {
		return own
	}
	f := fault.Of(err)
	code, known := codes[f.Kind]
	switch {
	case known:
	case errors.As(err, new(*wire.MalformedError)), errors.As(err, new(*wire.FrameError)):
		code = wire.CodeInvalidMessage
	case errors.As(err, new(*wire.RecordSizeError)):
		code = wire.CodeSerialization
	default:
		code = wire.CodeIOError
	}
	e := &wire.Error{Code: code, Message: f.Message, Leader: f.Leader}
	if external {
		e.Leader = f.ExternalLeader
	}
	switch {
	case e.Leader != "":
		e.Message += " at " + e.Leader
	case f.Leader != "":
		e.Message += ", which has no external listener"
	}
	return e
}

// appendRefusal appends e as a refusal, or as an error response if the client has not sent a hello.
func appendRefusal(out []byte, e *wire.Error, saidHello bool) []byte {
	if saidHello {
		return wire.Refusal(*e).AppendTo(out)
	}
	return e.AppendTo(out)
}
