package storage

import (
	"github.com/zue-log/zue/storage/internal/layout"
)

// The state file stores a fingerprint of the cleaned segments, so that Open recognizes a directory whose files were
// copied at different moments. docs/internals/fingerprint.md has the design.

// fingerprintOf adds up the header hashes of those segments that Clean has rewritten; other segments count as 0. The
// state file stores this sum for the whole log, so that Open can detect files that were copied at different moments.
func fingerprintOf(segments ...*segment) (sum uint64) {
	for _, s := range segments {
		sum += s.makeHeader().Fingerprint()
	}
	return sum
}

// checkFingerprint returns a *CorruptionError unless the cleaned segments in the directory match a fingerprint (a hash
// of their headers) in the state file. They may not match if the directory was copied while in use.
func (r *recovering) checkFingerprint() error {
	found := layout.EmptyFingerprint + fingerprintOf(r.segments...)
	if !r.state.current.Fingerprints.Accept(found) {
		return &CorruptionError{Path: r.state.path, Reason: layout.ErrMixedCopy.Error()}
	}
	// While the cleaner replaces a segment, the state file accepts both the old and the new fingerprint, in case of a
	// crash. From now on, accept only the one that matches the files.
	r.state.acceptOnlyFingerprint(found) // recovery syncs the directory before this is saved
	return nil
}

// announceFingerprint prepares the state file before the rewritten segment s replaces the segments in old. The state
// file stores a fingerprint, a hash of all rewritten segments, which Open checks. This saves the fingerprints from both
// before and after the change, so that Open accepts either after a crash. The caller must have set l.exclusiveIO.
func (l *Log) announceFingerprint(old []*segment, s *segment) (layout.Fingerprints, error) {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	// Compaction may have removed a record from s because a newer entry overwrote its key. A copy of the directory that
	// has s, but not that entry, would have lost the key. So save how far the log is synced: Open refuses a log that
	// ends earlier. The save below syncs the file.
	if durable := l.durableIndex.Load(); durable > l.state.durableIndex {
		if err := l.state.saveDurableIndex(durable, withoutSync); err != nil {
			return layout.Fingerprints{}, err
		}
	}
	l.cleanedAsOfIndex.Store(max(l.cleanedAsOfIndex.Load(), l.durableIndex.Load()))
	next := l.state.current
	next.Fingerprints.Next = next.Fingerprints.Present - fingerprintOf(old...) + fingerprintOf(s)
	return next.Fingerprints, l.state.save(next)
}

// acceptOnlyFingerprint is called after a segment was replaced with a rewritten one. The state file stores a hash of
// all rewritten segments, the fingerprint, which Open checks. During the replacement it accepts both the old and the
// new value, in case of a crash. From now on it accepts only sum. The change reaches the disk with the next save.
func (sf *stateFile) acceptOnlyFingerprint(sum uint64) {
	sf.mu.Lock()
	defer sf.mu.Unlock()
	sf.current.Fingerprints = layout.OnlyFingerprint(sum)
}

// CleanedAsOfIndex returns the index of the newest entry that compaction may have taken into account. For example, if a
// record was removed because entry 100 overwrote its key, the result is at least 100. The value is the last synced
// index when a segment was last rewritten, or at Open.
//
// Call it after reading the segments, so that it covers what was read. It is safe for concurrent use.
func (l *Log) CleanedAsOfIndex() uint64 { return l.cleanedAsOfIndex.Load() }
