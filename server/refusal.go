package server

import (
	"errors"
	"strings"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// refusal returns the answer to a request that has failed with err. If err is core.ErrNotLeader, leader is the node
// that leads, or 0 if it is unknown.
func (s *service) refusal(err error, leader core.NodeID) *wire.Error {
	var refusal *wire.Error
	switch {
	case errors.As(err, &refusal) && len(refusal.Message) <= maxErrorText:
		return refusal
	case refusal != nil:
		return &wire.Error{Code: refusal.Code, Message: shorten(refusal.Message), Leader: refusal.Leader}
	case s.cluster.alone() && (errors.Is(err, core.ErrNotLeader) || errors.Is(err, core.ErrStopped)):
		if failed := s.node.Err(); failed != nil && !errors.Is(failed, replication.ErrStopped) {
			err = failed
		} else if errors.Is(err, core.ErrNotLeader) {
			return &wire.Error{Code: wire.CodeOverloaded, Message: "this server is shutting down; nothing was appended"}
		}
	case errors.Is(err, core.ErrNotLeader) && errors.Is(err, replication.ErrStopped):
		return &wire.Error{Code: wire.CodeNotLeader, Message: "this node is shutting down; nothing was appended: retry on another node"}
	case errors.Is(err, core.ErrNotLeader):
		return s.cluster.notLeader(leader)
	}
	answer := &wire.Error{Code: codeOf(err), Message: shorten(err.Error())}
	if answer.Code == wire.CodeLogFull {
		answer.Message += freeSpace
	}
	return answer
}

// maxErrorText is the length, in bytes, at which the text of an error is shortened. Errors repeat values of the client,
// which can be longer than a protocol allows for a message.
const maxErrorText = 400

// shorten removes the middle of a long text. The beginning names the failure, and the end the remedy.
func shorten(text string) string {
	const gap, half = " ... ", (maxErrorText - len(" ... ")) / 2
	if len(text) <= maxErrorText {
		return text
	}
	return strings.ToValidUTF8(text[:half]+gap+text[len(text)-half:], "")
}

// freeSpace says what to do about a full disk.
const freeSpace = `: shorten the retention of large topics with "zue-client topic alter", remove old records with "zue-client topic trim", or make the disk larger`

// codes has the codes of errors. The first match counts.
var codes = []struct {
	err  error
	code wire.Code
}{
	{core.ErrInsufficientISR, wire.CodeInsufficientISR},
	{core.ErrOverloaded, wire.CodeOverloaded},
	{core.ErrDiskFull, wire.CodeLogFull},
	{limit.ErrExhausted, wire.CodeOverloaded},
	{limit.ErrTooLarge, wire.CodeSerialization},
	{core.ErrQuorumFailed, wire.CodeQuorumFailed},
	{core.ErrStopped, wire.CodeQuorumFailed},
	{core.ErrReplicationTimeout, wire.CodeReplicationTimeout},
	{storage.ErrFailed, wire.CodeIOError}, // before the errors that it may wrap: whatever the cause, the record may be in the log
	{catalog.ErrUnknownProducer, wire.CodeUnknownProducer},
	{catalog.ErrFenced, wire.CodeProducerFenced},
	{catalog.ErrGap, wire.CodeSequenceGap},
	{catalog.ErrForgotten, wire.CodeDuplicateForgotten},
	{catalog.ErrIncomplete, wire.CodeOverloaded},
	{catalog.ErrUnknown, wire.CodeUnknownTopic},
	{catalog.ErrExists, wire.CodeTopicExists},
	{catalog.ErrInvalid, wire.CodeInvalidTopic},
	{storage.ErrOutOfRange, wire.CodeInvalidOffset},
	{storage.ErrTooLarge, wire.CodeSerialization},
	{batch.ErrMalformed, wire.CodeInvalidMessage},
	{batch.ErrUnsupported, wire.CodeInvalidMessage},
	{batch.ErrTooLarge, wire.CodeInvalidMessage},
	{storage.ErrNotAtEnd, wire.CodeOffsetMismatch},
}

// codeOf returns the code of an error of the node or the log.
func codeOf(err error) wire.Code {
	for _, c := range codes {
		if errors.Is(err, c.err) {
			return c.code
		}
	}
	switch {
	case errors.As(err, new(*wire.MalformedError)), errors.As(err, new(*wire.FrameError)):
		return wire.CodeInvalidMessage
	case errors.As(err, new(*wire.RecordSizeError)):
		return wire.CodeSerialization
	case storage.IsFull(err):
		return wire.CodeLogFull
	}
	return wire.CodeIOError
}
