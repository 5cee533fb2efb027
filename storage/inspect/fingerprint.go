package inspect

import "github.com/zue-log/zue/storage/internal/layout"

// ErrMixed is the [DamageItem.Err] of a state file that describes other cleaned segments than the directory has. Each file may be intact,
// but they were copied at different moments, or cleaned segments are lost.
var ErrMixed = layout.ErrMixed

// fingerprint adds up the fingerprint of the segments that a walk visits.
type fingerprint struct {
	sum uint64
	// unknown says that damage, which the walk has reported, hides a segment's header or which segments it has replaced.
	unknown bool
}

func (f *fingerprint) add(s *walkedSegment) {
	f.sum += s.header.Fingerprint()
	f.unknown = f.unknown || s.err != nil || s.cleaned() && !s.sealed
}

// checkFingerprint reports [ErrMixed] at the end of a walk.
func (d *dirWalk) checkFingerprint() error {
	if d.vanished || d.fingerprint.unknown || d.state.fingerprints.Accept(layout.EmptyFingerprint+d.fingerprint.sum) {
		return nil
	}
	// A process that has rewritten a segment during the walk has saved its state before that.
	now, err := readState(d.fs, d.state.Path)
	if err != nil || now.Sequence != d.state.Sequence {
		return err
	}
	return d.visitor(&DamageItem{Path: d.state.Path, Err: ErrMixed})
}
