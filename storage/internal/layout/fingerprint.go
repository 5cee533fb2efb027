package layout

import (
	"errors"

	"github.com/cespare/xxhash/v2"
)

const (
	// EmptyFingerprint is the initial value of a log's fingerprint, a sum to which each cleaned (rewritten) segment
	// adds the hash of its header. See [Fingerprints].
	EmptyFingerprint = 1
	fingerprintsSize = 16
)

// ErrMixedCopy says that the state file was written for other versions of the cleaned segments than those in the
// directory.
var ErrMixedCopy = errors.New("the state file and the segments are from different moments, " +
	"as in a copy of a directory that was in use, or segments are missing or damaged; " +
	"if the original still exists, stop its server, and copy it again")

// Fingerprints lets Open detect a directory that was copied while the cleaner was rewriting segments. A fingerprint is
// the sum of the header hashes of all cleaned segments, and the state file stores two acceptable values. They differ
// only while a rewritten segment is being renamed into place. The zero value accepts any segments. See
// docs/internals/fingerprint.md.
type Fingerprints struct{ Present, Next uint64 }

// OnlyFingerprint returns Fingerprints that accept only one value, sum. A fingerprint is a hash over all segments that
// the cleaner has rewritten. The state file has room for two, so that it can accept both the old and the new value
// while a segment is being replaced. At all other times, the two are equal.
func OnlyFingerprint(sum uint64) Fingerprints { return Fingerprints{sum, sum} }

// Accept reports whether sum, the hash of the rewritten segments on disk, is one that the state file expects. The zero
// Fingerprints accept any value.
func (f Fingerprints) Accept(sum uint64) bool {
	return f == Fingerprints{} || sum == f.Present || sum == f.Next
}

// Fingerprint returns the hash of the header if the cleaner has rewritten the segment, and otherwise 0. The state file
// stores the sum of these hashes, so that Open can detect a directory whose files were copied at different moments.
func (h SegmentHeader) Fingerprint() uint64 {
	if h.Flags&FlagCleaned == 0 {
		return 0
	}
	return xxhash.Sum64(h.Encode())
}
