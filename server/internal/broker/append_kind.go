package broker

import (
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// AppendKind selects the rules for the batches of an [Append]. No other package can define a kind, so only the
// combinations of rules in this file exist.
type AppendKind struct{ id uint8 }

// The kinds that a protocol can choose.
var (
	// Atomic batches are appended together or not at all. It is the zero value.
	Atomic = AppendKind{0}
	// Import is atomic, and needs an administrator. The batches keep the offsets that they have in another system, and
	// are not held to the topic's settings: see [core.Append].
	Import = AppendKind{1}
	// Produce behaves like Kafka: each batch succeeds or fails on its own, and sloppy headers are corrected.
	Produce = AppendKind{2}
)

var (
	// inTransaction is Produce, and also accepts transactional batches: see [Broker.AppendTransactional].
	inTransaction = AppendKind{3}
	// stubs stand for batches that another node has validated and charged: see [Broker.NewStubAppend].
	stubs = AppendKind{4}
)

// independent reports whether each batch succeeds or fails on its own.
func (k AppendKind) independent() bool { return k != Atomic && k != Import }

// lenient reports whether the headers that Kafka accepts are accepted and corrected: see [batch.Rules].
func (k AppendKind) lenient() bool { return k == Import || k == Produce || k == inTransaction }

// transactional returns the kind with which the batches of a transaction are appended instead.
func (k AppendKind) transactional() AppendKind {
	if k == Produce {
		return inTransaction
	}
	return k
}

// ErrLeaderSlow is the error of stubs that were not appended before their deadline.
var ErrLeaderSlow = errcode.New(errcode.Timeout,
	"the batch is in the bucket, but has waited too long for the leader; nothing was appended: retry")

// stubOrigin has what the leader must know about an [Append] of stubs.
type stubOrigin struct {
	user     catalog.UserHash
	deadline time.Time
}

// NewStubAppend returns an append of stubs, which is refused after a deadline. Their batches must have passed an
// [Admission]. user owns their producer id.
func (b *Broker) NewStubAppend(batches []Batch, user catalog.UserHash, deadline time.Time) *Append {
	return &Append{Kind: stubs, Batches: batches, origin: &stubOrigin{user, deadline}}
}
