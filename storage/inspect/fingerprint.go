package inspect

import "github.com/zue-log/zue/storage/internal/layout"

// ErrMixed is reported in [DamageItem.Err] if the cleaned (rewritten) segments in a data directory are not those that
// its state file expects. Either the files are intact but were copied at different times, or a cleaned segment or its
// header has been lost.
var ErrMixed = layout.ErrMixed

// checkFingerprint compares a hash of the cleaned (rewritten) segments that the walk has seen with the log's state
// file, and reports [ErrMixed] if they differ. It reports nothing if the files were changing during the walk.
func (d *dirWalk) checkFingerprint() error {
	if d.vanished || d.state.fingerprints.Accept(layout.EmptyFingerprint+d.fingerprint) {
		return nil
	}
	// A process that has rewritten a segment during the walk has saved its state before that.
	now, err := readState(d.fs, d.state.Path)
	if err != nil || now.Sequence != d.state.Sequence {
		return err
	}
	return d.visitor(&DamageItem{Path: d.state.Path, Err: ErrMixed})
}
