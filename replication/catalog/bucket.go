package catalog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage/repository"
)

// ErrStaleBucketState rejects an update of the cluster's metadata about its backup bucket, because another update came
// first.
var ErrStaleBucketState = errors.New("the state of the bucket has changed in the meantime")

// Conflict says whether a second writer uses this cluster's backup bucket. Such a writer is another history of the
// same cluster, for example a server that runs on a cloned data directory.
type Conflict uint8

// The values of Conflict, from the best to the worst. In a conflict, a second writer, such as a clone of this cluster,
// uses the same backup bucket.
const (
	NoConflict Conflict = iota
	// Contested means that the second writer has announced itself in the bucket, but has uploaded no data.
	Contested
	// Superseded means that the second writer may have uploaded its log, so this cluster needs another bucket prefix.
	Superseded
)

// BucketState records which claims this cluster has written to its backup bucket. A claim is a small object with which
// a leader declares that it writes there, so an unknown claim reveals a second writer (see docs/internals/claims.md).
// The state is zero if the log has never used a bucket.
type BucketState struct {
	// Version counts the changes of the state.
	Version uint64
	// Announced has the last claim of each recent leader, oldest first, so that the cluster can recognize its own
	// claims. Copies of the state share the slice, so it must not be modified.
	Announced []repository.Claim
	// Current is the last claim that a leader has found in the bucket after writing it, and Term is the term of that
	// leader.
	Current repository.Claim
	Term    uint64
	// NextTermIndex is the index of the first entry of a term after Term, or 0 if there is none. The catalog sets it.
	NextTermIndex uint64
	// NewestObject is the tiered storage object that was uploaded just before Current. Followers look for it in their
	// buckets, and the leader adds it to the catalog only after a majority has found it. It is zero after an election.
	NewestObject repository.TieredID
	Conflict     Conflict // whether a second writer was detected
}

// Used reports whether any leader has ever claimed a backup bucket for this log. Claims are numbered from 1.
func (s BucketState) Used() bool { return s.Current.Serial > 0 }

// Knows reports whether a claim (an object that identifies a writer of the bucket) was announced in this cluster's
// log, and therefore comes from one of its own leaders.
func (s BucketState) Knows(claim repository.Claim) bool {
	return slices.ContainsFunc(s.Announced, func(last repository.Claim) bool {
		return claim.Writer == last.Writer && claim.Serial <= last.Serial
	})
}

// BucketState returns the committed metadata with which the cluster detects a second writer in its backup bucket. The
// result may be outdated or zero while the catalog is still loading: see [Reader.FullyLoaded].
func (r *Reader) BucketState() BucketState {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.bucket.committed
}

// CurrentClaim returns the serial number of the latest committed claim, or 0. A claim is a small object with which a
// leader marks the backup bucket as in use by this cluster. Unlike [Reader.BucketState], CurrentClaim takes no lock.
func (c *Catalog) CurrentClaim() uint64 { return c.bucket.committed.Current.Serial }

// SetBucketState proposes a log entry that replaces the cluster's metadata about its backup bucket with s. The node
// must still lead in the given term. The proposal fails with [ErrStaleBucketState] unless s.Version is the current
// version plus one.
func SetBucketState(s BucketState, term uint64) *Proposal {
	return &Proposal{Conditional: true, Term: &term, encode: func(c *Catalog, _ Leader) ([]byte, error) {
		if s.Version != c.bucket.latest().Version+1 {
			return nil, ErrStaleBucketState
		}
		return s.appendTo([]byte{controlBucket}), nil
	}}
}

// controlBucket is the type byte of the log entry that replaces the cluster's metadata about its backup bucket.
var controlBucket = defineControl(0x1a)

// bucketTable is the part of the catalog that records which leaders have written to the backup bucket. The embedded
// value supplies the commit and truncate methods of the [table] interface.
type bucketTable struct{ versioned[BucketState] }

func (t *bucketTable) reset(*origin) { *t = bucketTable{} }

// add updates the metadata about the backup bucket from an uncommitted log entry. The entry can replace that metadata,
// or carry a copy of it in a checkpoint (a metadata snapshot).
func (t *bucketTable) add(e *entry) error {
	if e.beginsCheckpoint() {
		*t.change(e) = e.part.bucket
	}
	// Check at a checkpoint too, because a node that starts reading the log there has not seen the term change.
	if e.beginsTerm || e.beginsCheckpoint() {
		t.change(e).noteEndOfTerm(e)
	}
	if e.controlType == controlBucket {
		return t.addReplacement(e)
	}
	return nil
}

// addReplacement decodes a log entry that replaces the metadata about the backup bucket once it is committed.
func (t *bucketTable) addReplacement(e *entry) error {
	d := field.NewReader(e.Body[1:])
	s := readBucketState(&d)
	if d.End() != nil {
		return fmt.Errorf("%w: bucket state", ErrMalformed)
	}
	// The catalog may have found the end of s.Term in the log after s was encoded. Do not lose that index.
	if old := t.latest(); s.Term == old.Term {
		s.NextTermIndex = old.NextTermIndex
	}
	*t.change(e) = s
	return nil
}

// checkpoint copies the bucket state, including uncommitted changes, into the checkpoint part that is being built.
func (t *bucketTable) checkpoint(d *checkpointDraft) { d.bucket = *t.latest() }

// checkpointBytes returns 0, because the bucket state is too small to matter for the size of a metadata snapshot.
func (t *bucketTable) checkpointBytes() int { return 0 }

// noteEndOfTerm records where the term of the last leader that wrote to the backup bucket has ended: if e is the first
// entry of a later term, it saves the index of e.
func (s *BucketState) noteEndOfTerm(e *entry) {
	if s.Used() && s.NextTermIndex == 0 && e.Term > s.Term {
		s.NextTermIndex = e.Index
	}
}

// appendTo encodes the state for a log entry. Version 0 means that no bucket was ever used, so no other field follows.
func (s *BucketState) appendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, s.Version)
	if s.Version == 0 {
		return dst
	}
	dst = binary.AppendUvarint(dst, uint64(len(s.Announced)))
	for _, claim := range s.Announced {
		dst = appendClaim(dst, claim)
	}
	dst = appendClaim(dst, s.Current)
	o := s.NewestObject
	return field.AppendUvarints(dst, s.Term, s.NextTermIndex,
		uint64(o.Partition), o.First, o.Term, o.Serial, uint64(s.Conflict))
}

// readBucketState decodes what BucketState.appendTo has written. Version 0 is the empty state, and has no other fields.
func readBucketState(d *field.Reader) BucketState {
	s := BucketState{Version: d.Uvarint()}
	if s.Version == 0 {
		return s
	}
	for n := d.Uvarint(); n > 0 && !d.Failed(); n-- {
		s.Announced = append(s.Announced, readClaim(d))
	}
	s.Current = readClaim(d)
	s.Term = d.Uvarint()
	s.NextTermIndex = d.Uvarint()
	s.NewestObject = repository.TieredID{
		Partition: uint32(d.UvarintUpTo(math.MaxUint32)),
		First:     d.Uvarint(),
		Term:      d.Uvarint(),
		Serial:    d.Uvarint(),
	}
	s.Conflict = Conflict(d.UvarintUpTo(uint64(Superseded)))
	return s
}

// appendClaim encodes a claim, which identifies a leader that writes to the backup bucket.
func appendClaim(dst []byte, claim repository.Claim) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, claim.Writer)
	return binary.AppendUvarint(dst, claim.Serial)
}

// readClaim decodes a claim, which identifies a leader that writes to the backup bucket.
func readClaim(d *field.Reader) repository.Claim {
	return repository.Claim{Writer: d.Uint64(), Serial: d.Uvarint()}
}
