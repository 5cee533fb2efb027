package layout

import (
	"errors"

	"github.com/cespare/xxhash/v2"
)

const (
	// EmptyFingerprint is the fingerprint of a log without cleaned segments. Each segment adds its [SegmentHeader.Fingerprint].
	EmptyFingerprint = 1
	fingerprintsSize = 16
)

// ErrMixed says that the cleaned segments match none of the [Fingerprints] in the state file.
var ErrMixed = errors.New("the state file and the segments are from different moments, as in a copy of a directory that was in use, " +
	"or segments are missing or damaged; if the original still exists, stop its server, and copy it again")

// Fingerprints ties a state to the cleaned segments that it describes: see docs/internals/fingerprint.md. The two values differ only while
// a cleaned segment gets its name. The zero value accepts any segments.
type Fingerprints struct{ Present, Next uint64 }

// OnlyFingerprint returns fingerprints that accept only this one.
func OnlyFingerprint(sum uint64) Fingerprints { return Fingerprints{sum, sum} }

// Accept reports whether the state describes segments with this fingerprint.
func (f Fingerprints) Accept(sum uint64) bool {
	return f == Fingerprints{} || sum == f.Present || sum == f.Next
}

// Fingerprint returns what the segment adds to the fingerprint of its log. That is 0 unless the segment is cleaned.
func (h SegmentHeader) Fingerprint() uint64 {
	if h.Flags&FlagCleaned == 0 {
		return 0
	}
	return xxhash.Sum64(h.Encode())
}
