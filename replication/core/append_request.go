package core

import (
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/batch"
)

// ErrInvalidAppend reports a malformed request, such as an empty append, or a change of metadata that also has record
// batches. Nothing was appended.
var ErrInvalidAppend = errors.New("invalid append")

// appendKind says what an [Append] is for.
type appendKind uint8

// The kinds of appends, by what the log entry holds.
const (
	appendBatches  appendKind = iota // record batches (NewAppend, or filled in by the caller to avoid a copy)
	appendProposal                   // a change of the cluster's metadata that the caller proposes (NewControl)
	appendChanges                    // changes of topics (NewChanges); only one such append may be in flight
	appendLevel                      // a newer data format (NewLevel), if the members and the saved state allow it
	appendInternal                   // metadata that the core writes by itself, such as a checkpoint (newInternalEntry)
)

// Append is a request to append one entry to the log, and also holds the result. [NewAppend], [NewChanges] and the
// other constructors each return one kind of request, and the zero value is a request for record batches. The core owns
// an Append from the call of [Core.Append] until it returns it in [Output.Appends].
type Append struct {
	// Data begins with Headroom(len(Batches)) free bytes for the entry's header. The batches follow in their order. The
	// caller may reuse Data after a success, but not after an error, because a disk write may still be reading it.
	Data []byte
	// Batches are appended atomically, and must be for distinct partitions. If Independent is set, each batch is
	// instead appended, refused or recognized as a duplicate by itself, and batches may share a partition unless they
	// also share a producer. A refused batch then has its own Err, which is valid only if the append as a whole
	// succeeds.
	Batches     []Batch
	Independent bool
	// Imported must be set exactly if the batches are for topics that are being imported from Kafka: see
	// docs/internals/import.md. Such batches must state their expected offset, and have no producer id. They may skip
	// offsets, and a partition may have several. Imported cannot be combined with Independent.
	Imported bool
	// Tag and Started are for the caller. The core does not use them.
	Tag     any
	Started time.Time

	// Err is nil if the append succeeded. It wraps storage.ErrTooLarge if the entry would exceed storage.MaxEntryBytes.
	// After that error, and after one of package catalog, nothing was appended, and nothing will be.
	Err error
	// Index is the index of the entry. If the entry issues a producer id, catalog.ProducerReader.ID derives it from
	// Index.
	Index uint64
	// Term is the term of the entry. Copies is the number of voters on which it is known to be durable.
	Term   uint64
	Copies int
	// Leader is the current leader if Err is ErrNotLeader; 0 if unknown.
	Leader NodeID
	// ChangeErrors has an error for each change of [NewChanges] that was refused, otherwise nil.
	ChangeErrors []error

	kind         appendKind        // selects which of the next four fields is used, if any
	topicChanges []catalog.Change  // topics to create, delete or alter
	proposal     *catalog.Proposal // another change of the metadata
	level        catalog.Level     // a new format level
	control      []byte            // the body of a metadata entry that the core itself appends

	// ignoresQuorum lets the entry be proposed while only a majority of the voters is in sync, even if Config.Quorum
	// asks for more.
	ignoresQuorum bool

	size         int    // bytes of MaxInFlightBytes that it uses
	term         uint64 // in which it was proposed to raft
	startTick    uint64 // tick at which the core received the append
	deadlineTick uint64 // tick at which it fails if its outcome is still unknown after a loss of leadership
	minCopies    int    // least number of voters that have the entry once it is committed
}

// Batch is a record batch of an [Append], and its result.
type Batch struct {
	Partition uint32
	Length    int    // in bytes, from the attributes on
	Checksum  uint32 // CRC-32C of the batch
	// Sender is the client's user. The batch's producer id must belong to it.
	Sender catalog.UserHash
	// Conditional makes the append fail with storage.ErrNotAtEnd unless the partition ends at ExpectedEnd.
	Conditional bool
	ExpectedEnd uint64
	// SkippedOffsets is how many offsets to skip after ExpectedEnd, so that a batch imported from Kafka keeps its
	// original offset. It must be 0 in other batches.
	SkippedOffsets uint64
	// Essential lets the batch use the last of the disk reserve, like the entries that remove records. It is for a
	// small batch without which no records can be removed, such as the audit record of an administrator's trim.
	Essential bool

	// BaseOffset is the offset of the first record in the partition.
	BaseOffset uint64
	// Duplicate reports that the log already had the batch.
	Duplicate bool
	// Err is why the batch was refused.
	Err error

	header          batch.Header
	control         bool
	bundle          *batch.BundleID  // of a stub; otherwise nil
	markers         []catalog.Marker // of a control batch
	prevInPartition *Batch           // the batch before it in its append that has the same partition, or nil
}

// SharesSequence reports whether two batches are from the same producer, for the same partition. They cannot be in one
// append, because the catalog checks a producer's sequence against earlier entries only. Both must have passed
// [Append.Check].
func (b *Batch) SharesSequence(other *Batch) bool {
	return b.Partition == other.Partition && b.header.ProducerID >= 0 && b.header.ProducerID == other.header.ProducerID
}

// OffsetCount returns the number of offsets that the batch takes up. It is valid when the append is complete.
func (b *Batch) OffsetCount() uint32 { return uint32(b.header.LastOffsetDelta) + 1 }

// Headroom returns the number of bytes that [Append.Data] must leave free before this many batches. The core writes the
// entry's header and table of batches there, so that it need not copy the batches.
func Headroom(batches int) int { return EnvelopeBytes + batch.TableBytes(batches) }

// NewAppend returns a request to append batches. bodies[i] has the encoded bytes of batches[i], whose Length it sets.
// It copies the bodies into one buffer, and leaves room at the front (Headroom) for the core to describe the batches.
func NewAppend(batches []Batch, bodies ...[]byte) Append {
	size := Headroom(len(batches))
	for i := range batches {
		batches[i].Length = len(bodies[i])
		size += len(bodies[i])
	}
	data := make([]byte, Headroom(len(batches)), size)
	for _, body := range bodies {
		data = append(data, body...)
	}
	return Append{Data: data, Batches: batches}
}

// NewChanges returns a request to create, delete or alter topics. Each change succeeds or fails by itself: see
// [Append.ChangeErrors].
func NewChanges(changes ...catalog.Change) *Append {
	return &Append{kind: appendChanges, topicChanges: changes}
}

// NewControl returns a request to append a control entry, which holds the change of metadata that p describes. The
// request fails with the errors of the proposal, and with [ErrNotLeader] if the proposal was made for another term.
func NewControl(p *catalog.Proposal) *Append { return &Append{kind: appendProposal, proposal: p} }

// hasMarker reports whether the append contains a transaction marker.
func (a *Append) hasMarker() bool {
	for i := range a.Batches {
		if len(a.Batches[i].markers) > 0 {
			return true
		}
	}
	return false
}

// hasProducer reports whether one of the batches has a producer id.
func (a *Append) hasProducer() bool {
	for i := range a.Batches {
		if a.Batches[i].header.ProducerID >= 0 {
			return true
		}
	}
	return false
}
