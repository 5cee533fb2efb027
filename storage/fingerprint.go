package storage

import (
	"github.com/zue-log/zue/storage/internal/layout"
)

// The state file stores a fingerprint of the cleaned segments, so that Open recognizes a directory whose files were
// copied at different moments. docs/internals/fingerprint.md has the design.

// fingerprintOf returns the sum of the header hashes of the cleaned segments among segments. The sum over the whole
// log, its fingerprint, ties the state file to the current version of those segments.
func fingerprintOf(segments ...*segment) (sum uint64) {
	for _, s := range segments {
		sum += s.ownHeader().Fingerprint()
	}
	return sum
}

// checkFingerprint returns a *CorruptionError unless the cleaned segments in the directory match a fingerprint (a hash
// of their headers) in the state file. They may not match if the directory was copied while in use.
func (r *recovering) checkFingerprint() error {
	found := layout.EmptyFingerprint + fingerprintOf(r.segments...)
	if !r.state.current.Fingerprints.Accept(found) {
		return &CorruptionError{Path: r.state.path, Reason: layout.ErrMixed.Error()}
	}
	r.state.settleFingerprint(found) // recovery makes the names durable before the next save
	return nil
}

// announceFingerprint prepares the state file for replacing old with the cleaned segment s. It saves the fingerprint (a
// hash of all cleaned segments) from both before and after the change, so that Open accepts either after a crash. The
// caller must have set l.syncing, which excludes other changes of the cleaned segments.
func (l *Log) announceFingerprint(old []*segment, s *segment) (layout.Fingerprints, error) {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	// A copy of the directory that has s must also have the later entries that justified removing records. The durable
	// index lets Open check that, and the save below syncs it.
	if durable := l.durable.Load(); durable > l.state.durableIndex {
		if err := l.state.saveDurableIndex(durable, false); err != nil {
			return layout.Fingerprints{}, err
		}
	}
	l.cleanedAsOf.Store(max(l.cleanedAsOf.Load(), l.durable.Load()))
	next := l.state.current
	next.Fingerprints.Next = next.Fingerprints.Present - fingerprintOf(old...) + fingerprintOf(s)
	return next.Fingerprints, l.state.save(next)
}

// settleFingerprint makes sum the only fingerprint (hash of the cleaned segments) that later saves of the state record.
// It writes nothing itself.
func (sf *stateFile) settleFingerprint(sum uint64) {
	sf.mu.Lock()
	defer sf.mu.Unlock()
	sf.current.Fingerprints = layout.OnlyFingerprint(sum)
}

// CleanedAsOf returns an upper bound for the indexes of the entries that may have been the reason to remove records
// from this log's segments, for example by overwriting their keys. It is the durable index at the last rewrite of a
// segment, or at Open. Call it after reading the segments. It is safe for concurrent use.
func (l *Log) CleanedAsOf() uint64 { return l.cleanedAsOf.Load() }
