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

// ErrStaleBucketState is the error for a change of the [BucketState] that is not based on its last version.
var ErrStaleBucketState = errors.New("the state of the bucket has changed in the meantime")

// Conflict says whether another history of the cluster, such as a copy of a data directory, uses the bucket.
type Conflict uint8

// The values of Conflict, from the best to the worst.
const (
	NoConflict Conflict = iota
	// Contested means that the other history has written a claim, but nothing else.
	Contested
	// Superseded means that the other history may have uploaded its log, so this history needs another prefix.
	Superseded
)

// BucketState is what a log remembers in order to recognize its bucket: see docs/internals/claims.md. It is zero if the log has never used one.
type BucketState struct {
	// Version counts the changes of the state.
	Version uint64
	// Announced has the last claim of each recent writer, oldest first. Copies of the state share it, so it must not be modified.
	Announced []repository.Claim
	// Current is the last claim that a leader has found in the bucket after writing it, and Term is the term of that leader.
	Current repository.Claim
	Term    uint64
	// NextTermIndex is the index of the first entry of a term after Term, or 0 if there is none. The catalog sets it.
	NextTermIndex uint64
	// NewestObject was uploaded just before Current, and waits until a majority has seen it. It is zero after an election.
	NewestObject repository.TieredID
	Conflict     Conflict
}

// Used reports whether the log has ever had a bucket.
func (s BucketState) Used() bool { return s.Current.Serial > 0 }

// Knows reports whether this history has announced a claim.
func (s BucketState) Knows(claim repository.Claim) bool {
	return slices.ContainsFunc(s.Announced, func(last repository.Claim) bool {
		return claim.Writer == last.Writer && claim.Serial <= last.Serial
	})
}

// BucketState returns the committed state. It may be outdated or zero while the catalog is incomplete.
func (r *Reader) BucketState() BucketState {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.bucket.committed
}

// CurrentClaim returns the serial of the committed BucketState.Current. Unlike [Reader.BucketState], it takes no lock.
func (c *Catalog) CurrentClaim() uint64 { return c.bucket.committed.Current.Serial }

// SetBucketState proposes to replace the state, if the node still leads in this term. The error is [ErrStaleBucketState] unless s
// has the next version.
func SetBucketState(s BucketState, term uint64) *Proposal {
	return &Proposal{Conditional: true, Term: &term, encode: func(c *Catalog, _ Leader) ([]byte, error) {
		if s.Version != c.bucket.added().Version+1 {
			return nil, ErrStaleBucketState
		}
		return s.appendTo([]byte{controlBucket}), nil
	}}
}

var controlBucket = defineControl(0x1a)

// bucketTable has the [BucketState]. It gets commit and truncate from versioned.
type bucketTable struct{ versioned[BucketState] }

func (t *bucketTable) reset(*origin) { *t = bucketTable{} }

func (t *bucketTable) add(e *entry) error {
	if e.beginsCheckpoint() {
		*t.change(e) = e.part.bucket
	}
	if e.beginsTerm || e.beginsCheckpoint() { // a catalog that starts at the checkpoint may not know that its term is new
		t.change(e).noteTerm(e)
	}
	if e.control != controlBucket {
		return nil
	}
	d := field.NewReader(e.Body[1:])
	s := readBucketState(&d)
	if d.End() != nil {
		return fmt.Errorf("%w: bucket state", ErrMalformed)
	}
	if old := t.added(); s.Term == old.Term { // the leader may have read the state before the first entry of its term
		s.NextTermIndex = old.NextTermIndex
	}
	*t.change(e) = s
	return nil
}

func (t *bucketTable) checkpoint(d *draft) { d.bucket = *t.added() }

func (t *bucketTable) checkpointBytes() int { return 0 }

// noteTerm sets NextTermIndex if e is the first entry of a later term than that of the current claim.
func (s *BucketState) noteTerm(e *entry) {
	if s.Used() && s.NextTermIndex == 0 && e.Term > s.Term {
		s.NextTermIndex = e.Index
	}
}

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
	return field.AppendUvarints(dst, s.Term, s.NextTermIndex, uint64(o.Partition), o.First, o.Term, o.Serial, uint64(s.Conflict))
}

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
	s.NewestObject = repository.TieredID{Partition: uint32(d.UvarintUpTo(math.MaxUint32)), First: d.Uvarint(), Term: d.Uvarint(), Serial: d.Uvarint()}
	s.Conflict = Conflict(d.UvarintUpTo(uint64(Superseded)))
	return s
}

func appendClaim(dst []byte, claim repository.Claim) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, claim.Writer)
	return binary.AppendUvarint(dst, claim.Serial)
}

func readClaim(d *field.Reader) repository.Claim {
	return repository.Claim{Writer: d.Uint64(), Serial: d.Uvarint()}
}
