package inspect

import "github.com/zue-log/zue/storage/internal/layout"

// ErrMixed is the [DamageItem.Err] of a state file that describes other cleaned segments than the directory has. Each file may be intact,
// but they were copied at different moments, or cleaned segments or their headers are lost.
var ErrMixed = layout.ErrMixed

// checkFingerprint reports [ErrMixed] at the end of a walk.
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
