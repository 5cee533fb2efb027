package broker

import (
	"cmp"
	"errors"
	"slices"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// errorMapping assigns a client-visible error kind to an error of the replication or storage layer.
type errorMapping struct {
	err  error
	kind errcode.Kind
}

// errorMappings translates errors of the replication and storage layers. The first match wins, and the default is
// errcode.IO.
var errorMappings = []errorMapping{
	{core.ErrInsufficientISR, errcode.NotEnoughReplicas},
	{core.ErrOldLevel, errcode.NotEnoughReplicas}, // this kind makes all clients retry
	{core.ErrOverloaded, errcode.Overloaded},
	{core.ErrDiskFull, errcode.DiskFull},
	{core.ErrQuorumFailed, errcode.QuorumFailed},
	{core.ErrStopped, errcode.QuorumFailed},
	{core.ErrReplicationTimeout, errcode.Timeout},
	{core.ErrNoLeader, errcode.NotLeader},
	// These two precede the errors that they may wrap. After ErrFailed, the record may be in the log, whatever the
	// cause.
	{storage.ErrFailed, errcode.IO},
	{storage.ErrCorrupt, errcode.IO},
	{partition.ErrBucket, errcode.BucketUnavailable},
	{storage.ErrBusy, errcode.Overloaded},
	{storage.ErrOutdated, errcode.Overloaded},
	{catalog.ErrGeneration, errcode.NotLeader}, // usually the cause, and it makes the client retry
	{catalog.ErrDrill, errcode.ChangeRefused},
	{catalog.ErrUnknownProducer, errcode.UnknownProducer},
	{catalog.ErrFenced, errcode.ProducerFenced},
	// This kind makes the client retry. The coordinator has accepted the batch, and will check the retry again.
	{catalog.ErrNoTransaction, errcode.NotEnoughReplicas},
	{catalog.ErrInTransaction, errcode.TransactionState},
	{catalog.ErrGap, errcode.SequenceGap},
	{catalog.ErrSequenceTooOld, errcode.DuplicateForgotten},
	{catalog.ErrStillLoading, errcode.Overloaded},
	{catalog.ErrOtherID, errcode.UnknownTopicID},
	{catalog.ErrUnknown, errcode.UnknownTopic},
	{catalog.ErrExists, errcode.TopicExists},
	{catalog.ErrCount, errcode.InvalidPartitions},
	{catalog.ErrSetting, errcode.InvalidSetting},
	{catalog.ErrProtected, errcode.PolicyRefusal},
	{catalog.ErrInvalid, errcode.InvalidTopic},
	{storage.ErrOutOfRange, errcode.OutOfRange},
	{storage.ErrNoRecord, errcode.NoRecord},
	{storage.ErrTooLarge, errcode.TooLarge},
	{storage.ErrNotAtEnd, errcode.NotAtEnd},
	{batch.ErrNoKey, errcode.NoKey},
	{catalog.ErrChanging, errcode.Overloaded},
	{batch.ErrTimestamp, errcode.InvalidTimestamp},
	{batch.ErrMalformed, errcode.InvalidRecord},
	{batch.ErrUnsupported, errcode.InvalidRecord},
	{batch.ErrTooLarge, errcode.InvalidRecord},
}

// Error converts an error of the replication or storage layer to an [errcode.Error] for the client. It returns nil for
// nil, and keeps an existing errcode.Error. It does not wait for the node, so the node's callbacks may call it.
func (b *Broker) Error(err error) error { return b.clientError(err, 0) }

// clientError converts an internal error to an [errcode.Error], like [Broker.Error]. If leader is not 0, a NotLeader
// error redirects the client to that node.
func (b *Broker) clientError(err error, leader core.NodeID) error {
	if err == nil {
		return nil
	}
	if f, ok := errors.AsType[*errcode.Error](err); ok {
		return f
	}
	switch notLeader := errors.Is(err, core.ErrNotLeader); {
	case b.Cluster.Alone() && (notLeader || errors.Is(err, core.ErrStopped)):
		// A single server has no other leader to redirect to. It has either failed, or is shutting down.
		if failed := b.Node.Err(); failed != nil && !errors.Is(failed, replication.ErrStopped) {
			err = failed
		} else if notLeader {
			return errcode.New(errcode.Overloaded, "this server is shutting down; nothing was appended")
		}
	case notLeader && errors.Is(err, replication.ErrStopped):
		return errcode.New(errcode.NotLeader, "this node is shutting down; nothing was appended: retry on another node")
	case notLeader:
		return b.Cluster.NotLeader(cmp.Or(leader, b.Cluster.Leader()))
	case errors.Is(err, partition.ErrBucket) && !errors.Is(err, partition.ErrSlow) && b.Users != nil && b.Users.AuthRequired():
		// The bucket's own error reveals its location, which only those who may monitor the cluster should see.
		hidden := errcode.New(errcode.BucketUnavailable, "%w", err)
		hidden.Message = partition.ErrBucket.Error() + `: "zue-client status" shows the reason to an administrator`
		return hidden
	}
	return withErrorCode(err)
}

// withErrorCode wraps an error of the replication or storage layer with the code that clients see, by default IO.
func withErrorCode(err error) error {
	kind := errcode.IO
	// A Kind is itself an error, so err may already wrap one.
	errors.As(err, &kind)
	if i := slices.IndexFunc(errorMappings, func(k errorMapping) bool { return errors.Is(err, k.err) }); i >= 0 {
		kind = errorMappings[i].kind
	} else if storage.IsFull(err) {
		kind = errcode.DiskFull
	}
	if kind == errcode.DiskFull {
		return errcode.New(kind, "%w: %s", err, outage.DiskFullAdvice)
	}
	return errcode.New(kind, "%w", err)
}
