package client

import (
	"errors"
	"fmt"
	"net"
	"os"

	"github.com/zue-log/zue/net/wire"
)

var (
	// ErrNotApplied is wrapped by the error of an append whose records are definitely not in the log. Appending them
	// again cannot duplicate them.
	ErrNotApplied = errors.New("not appended")

	// ErrMaybeApplied is wrapped by the error of an append whose records may be in the log, now or later. Appending
	// them again may duplicate them. It also marks an administrative change, for example to a topic or a user, whose
	// outcome is unknown.
	ErrMaybeApplied = errors.New("may have been appended")

	// ErrElsewhere means that another server may accept the request, because this one is overloaded or is not the
	// leader. [OpError.Leader] has the leader's address, if it is known.
	ErrElsewhere = errors.New("try another server")

	// ErrUnknownTopic means that a topic or partition does not exist, or has been deleted since it was looked up.
	// [Client.CreateTopics] creates topics.
	ErrUnknownTopic = errors.New("unknown topic")

	// ErrClosed means that [Client.Close], [Producer.Close] or [Tail.Close] was called before the request completed.
	ErrClosed = errors.New("client is closed")

	// ErrStalled means that responses were outstanding, but the connection carried no data for [Options.StallTimeout].
	ErrStalled = errors.New("the server does not respond")

	// ErrProtocol means that the server sent an invalid response. The port may belong to another program.
	ErrProtocol = errors.New("invalid response")

	// ErrOtherCluster means that a [Tail] connected to a node whose cluster id differs from [TailOptions.Cluster].
	ErrOtherCluster = errors.New("the cluster was restored or replaced, so its offsets may have other records")

	// ErrCorrupt means that fetched records have a wrong checksum or unexpected offsets.
	ErrCorrupt = errors.New("fetched records are damaged")
)

// Op describes the operation that has failed. Compare it only with the constants below, because the descriptions of
// other operations may change.
type Op string

// The operations that programs commonly tell apart.
const (
	// OpDial connects to a server.
	OpDial Op = "connect"
	// OpAppend appends a record or a batch.
	OpAppend Op = "append"
	// OpRead reads a record.
	OpRead Op = "read"
	// OpFetch fetches records.
	OpFetch Op = "fetch"
	// OpTrim removes the records of a partition before an offset.
	OpTrim Op = "remove records before"
)

// The other operations, as they appear in error messages.
const (
	opOffsetForTime Op = "find offset for time"
	opStatus        Op = "get status"
	opEndOffset     Op = "get end offset"
	opProducerID    Op = "get producer id"
	opHash          Op = "get chain hash at"
	opTransfer      Op = "transfer leadership"
	opRemove        Op = "remove node"
	opAddNode       Op = "add node"
	opRaiseLevel    Op = "raise format level"
	opClaimBucket   Op = "claim bucket"
	opTopics        Op = "get topics"
	opCreateTopics  Op = "create topic"
	opDeleteTopics  Op = "delete topic"
	opSetPartitions Op = "add partitions to topic"
	opAlterTopics   Op = "change topic"
	opChangeUser    Op = "change user"
	opUsers         Op = "get users"
	opBackup        Op = "back up"
)

// OpError describes a failed request. It wraps the underlying cause, so [errors.As] finds a *wire.Error that the server
// sent. [errors.Is] also matches [ErrNotApplied] or [ErrMaybeApplied] for every append, and [ErrElsewhere] and
// [ErrUnknownTopic] where they apply.
type OpError struct {
	// Op is the operation.
	Op Op
	// Address is the server's address.
	Address string
	// Offset is the requested offset, if the operation has one, as OpRead and OpFetch do.
	Offset uint64
	// Partition is the partition that the request concerns, such as "orders/2". It is "" for partition 0 of the topic
	// "default", and for requests that do not concern a single partition.
	Partition string
	// Outcome is ErrNotApplied or ErrMaybeApplied for OpAppend. For other changes, it is ErrMaybeApplied or nil.
	Outcome error
	// Leader is the leader's address if the last error response included it, and otherwise "".
	Leader string
	// Err is the cause: a *wire.Error if the server refused the request, otherwise an error of the connection, the
	// context or the record.
	Err error
}

// errorContext names the operation, partition and offset of a request, for use in error messages.
type errorContext struct {
	op        Op
	partition *Partition // nil: the request concerns no partition, or several
	offset    uint64     // for OpRead, OpFetch, opHash and OpTrim
}

// newOpError wraps err with the request's operation, partition and offset from s, and with the server's address.
// outcome is ErrNotApplied or ErrMaybeApplied, and is ignored unless the request is an append.
func newOpError(s errorContext, address string, outcome, err error) *OpError {
	e := &OpError{Op: s.op, Address: address, Offset: s.offset, Leader: namedLeader(err), Err: err}
	// Messages do not mention the built-in topic "default".
	if s.partition != nil && s.partition.number != defaultPartitionNumber {
		e.Partition = s.partition.String()
	}
	if s.op == OpAppend {
		e.Outcome = outcome
	}
	return e
}

// namedLeader returns the leader's address if err wraps an error response that includes it, and otherwise "".
func namedLeader(err error) string {
	if refusal, ok := errors.AsType[*wire.Error](err); ok {
		return refusal.Leader
	}
	return ""
}

// Error returns the operation, the server's address, the outcome and the cause.
func (e *OpError) Error() string {
	text := string(e.Op)
	switch e.Op {
	case OpRead, OpFetch, opHash, OpTrim:
		text += fmt.Sprintf(" offset %d", e.Offset)
	}
	if e.Partition != "" {
		text += partitionPreposition(e.Op) + e.Partition
	}
	if causeNamesAddress := errors.As(e.Err, new(*OpError)); !causeNamesAddress {
		text += preposition(e.Op) + e.Address
	}
	switch {
	case e.Outcome == nil:
	case e.Op == OpAppend:
		text += ": " + e.Outcome.Error()
	default:
		text += ": may have been applied"
	}
	return text + ": " + e.Err.Error()
}

// preposition returns the word that precedes the server's address in an error message, as in "connect to host:9000".
func preposition(op Op) string {
	switch op {
	case OpDial, OpAppend:
		return " to "
	case OpRead, OpFetch, opOffsetForTime, opStatus, opEndOffset, opProducerID, opHash, opTopics, opUsers, opBackup:
		return " from "
	}
	return " via "
}

// partitionPreposition returns the word that precedes the partition in an error message, as in "append for orders/2".
func partitionPreposition(op Op) string {
	if op == OpAppend {
		return " for "
	}
	return " of "
}

// Unwrap returns the cause and the outcome, and also [ErrElsewhere] or [ErrUnknownTopic] if the server's error code
// calls for it.
func (e *OpError) Unwrap() []error {
	tree := []error{e.Err}
	if e.Outcome != nil {
		tree = append(tree, e.Outcome)
	}
	if refusedWith(e.Err, wire.CodeNotLeader, wire.CodeOverloaded) {
		tree = append(tree, ErrElsewhere)
	}
	if refusedWith(e.Err, wire.CodeUnknownTopic) {
		tree = append(tree, ErrUnknownTopic)
	}
	return tree
}

// netError is a *net.OpError whose text leaves out the addresses, because [OpError] names the server.
type netError struct{ *net.OpError }

// withoutAddress returns an error of a connection without the addresses in its text.
func withoutAddress(err error) error {
	if e, ok := err.(*net.OpError); ok {
		return netError{e}
	}
	return err
}

func (e netError) Error() string {
	if call, ok := errors.AsType[*os.SyscallError](e.Err); ok {
		return call.Err.Error()
	}
	return e.Err.Error()
}

func (e netError) Unwrap() error { return e.OpError }
