package inspect

import "github.com/zue-log/zue/storage/internal/layout"

// ErrMixed is reported in [DamageItem.Err] if the cleaned (rewritten) segments in a data directory are not those that
// its state file expects. Either the files are intact but were copied at different times, or a cleaned segment or its
// header has been lost.
var ErrMixed = layout.ErrMixedCopy

// checkFingerprint detects a data directory whose files were copied at different times. The log's state file stores a
// hash (fingerprint) of the segments that the cleaner has rewritten. If the segments that were read have another hash,
// the visitor gets [ErrMixed]. Nothing is reported if the files were changing in the meantime.
func (d *dirWalk) checkFingerprint() error {
	found := layout.EmptyFingerprint + d.fingerprint
	if d.segmentVanished || d.state.fingerprints.Accept(found) {
		return nil
	}
	// A running server saves the state file before it replaces a segment. So a new version of that file explains the
	// mismatch.
	latest, err := readState(d.fs, d.state.Path)
	if err != nil || latest.Sequence != d.state.Sequence {
		return err
	}
	return d.visitor(&DamageItem{Path: d.state.Path, Err: ErrMixed})
}
