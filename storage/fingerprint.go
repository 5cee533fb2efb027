package storage

import (
	"github.com/zue-log/zue/storage/internal/layout"
)

// The state file names the cleaned segments by a fingerprint, so that Open recognizes a directory whose files are from different moments.
// docs/internals/fingerprint.md has the design.

// fingerprintOf returns what segments add to the fingerprint of their log.
func fingerprintOf(segments ...*segment) (sum uint64) {
	for _, s := range segments {
		sum += s.ownHeader().Fingerprint()
	}
	return sum
}

// checkFingerprint returns a *CorruptionError unless the state describes the segments that recovery has found.
func (r *recovering) checkFingerprint() error {
	found := layout.EmptyFingerprint + fingerprintOf(r.segments...)
	if !r.state.now.Fingerprints.Accept(found) {
		return &CorruptionError{Path: r.state.path, Reason: layout.ErrMixed.Error()}
	}
	r.state.settleFingerprint(found) // recovery makes the names durable before the next save
	return nil
}

// announceFingerprint saves that the cleaned segment s is about to replace the old ones. The caller must have set l.syncing, so that no
// other change of the cleaned segments runs.
func (l *Log) announceFingerprint(old []*segment, s *segment) (layout.Fingerprints, error) {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	// A copy with s must also have the entries because of which records were removed. The save below syncs the mark.
	if durable := l.durable.Load(); durable > l.state.mark {
		if err := l.state.saveMark(durable, false); err != nil {
			return layout.Fingerprints{}, err
		}
	}
	next := l.state.now
	next.Fingerprints.Next = next.Fingerprints.Present - fingerprintOf(old...) + fingerprintOf(s)
	return next.Fingerprints, l.state.save(next)
}

// settleFingerprint makes later saves accept only this fingerprint. It writes nothing itself.
func (sf *stateFile) settleFingerprint(sum uint64) {
	sf.mu.Lock()
	defer sf.mu.Unlock()
	sf.now.Fingerprints = layout.OnlyFingerprint(sum)
}
