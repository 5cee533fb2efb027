package inspect

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/zue-log/zue/storage/internal/layout"
)

// tailWalk examines the bytes after the last entry of a segment.
type tailWalk struct {
	d *dirWalk
	s *walkedSegment
	w *layout.Walk

	scanned bool           // the rest of the file has been searched for entry headers
	used    int64          // position after the last byte that is not zero
	footer  *layout.Footer // the footer, if the file still has free space after it
	broken  bool           // the file ends with a damaged footer
}

// mayEnd is called when there is no valid entry at file position pos, for the reason why. It reports whether this is a
// legitimate end of the segment rather than damage. As in crash recovery, it is legitimate if a footer follows, or if
// nothing proves that further entries had been synced.
func (t *tailWalk) mayEnd(pos int64, why error) (bool, error) {
	w := t.w
	if t.findFooter(pos) {
		return true, nil
	}
	t.broken = t.endsBroken(pos)
	if t.broken {
		return true, nil
	}
	next := t.d.next()
	if errors.Is(why, errTruncated) || next != nil && next.err == nil && w.Known && next.header.Before == w.At {
		// If truncated entries follow, the segment had a footer.
		t.broken = !errors.Is(why, layout.ErrNoEntry) && len(t.s.foot) == layout.FooterSize
		return true, nil
	}
	if !t.scanned {
		t.scanned = true
		t.used = t.d.lookBeyond(w, t.s.path, pos)
	}
	if err := t.d.lookAhead(w); err != nil {
		return false, err
	}
	if t.d.durable.Source == SourceState && t.d.durable.Index > w.At.Index {
		// The log may have been truncated meanwhile, which lowers the durable index in the state file. Read it again.
		now, err := readState(t.d.fs, t.d.state.Path)
		if err != nil {
			return false, err
		}
		t.d.durable.Index = min(t.d.durable.Index, now.DurableIndex)
	}
	// A segment's file gets its name when the first entry is durable, so a segment cannot be empty.
	return t.d.durable.Index <= w.At.Index && pos > layout.SegmentHeaderSize && !w.Gaps, nil
}

// findFooter reports whether a valid footer follows the entries that end at file position pos, and sets t.footer.
func (t *tailWalk) findFooter(pos int64) bool {
	at := layout.FooterAt(pos)
	b, err := t.w.Source.Read(pos, at-pos+layout.FooterUsed)
	if err != nil || int64(len(b)) < at-pos+layout.FooterUsed || !layout.IsZero(b[:at-pos]) {
		return false
	}
	f, err := layout.ParseFooter(b[at-pos:], at)
	if err != nil || f.End != pos {
		return false
	}
	t.footer = &f
	return true
}

// endsBroken reports whether the entries end at pos and a damaged footer follows. Entries never use the last bytes of a
// file, so any data there must be the footer.
func (t *tailWalk) endsBroken(pos int64) bool {
	at := t.s.size - layout.FooterSize
	if at != layout.FooterAt(pos) || len(t.s.foot) < layout.FooterSize || layout.IsZero(t.s.foot[:layout.FooterUsed]) {
		return false
	}
	b, err := t.w.Source.Read(pos, at-pos)
	return err == nil && layout.IsZero(b)
}

// next returns the segment after the current one, or nil.
func (d *dirWalk) next() *walkedSegment {
	if d.current+1 >= len(d.segments) {
		return nil
	}
	return &d.segments[d.current+1]
}

// lookBeyond searches the file at path, from pos on, for the headers of entries after w.At. Each header records how far
// the log had been synced, which may prove that earlier invalid bytes are damage, so it is used to raise d.durable.
// lookBeyond returns the file position after the last non-zero byte.
func (d *dirWalk) lookBeyond(w *layout.Walk, path string, pos int64) (used int64) {
	return w.Beyond(pos, func(at int64, durable uint64) {
		d.raiseDurable(DurableIndex{Index: durable, Source: SourceEntry, Path: path, Position: at})
	})
}

// lookAhead searches the entry headers of all later unsealed segments for evidence of how far the log had been synced,
// and raises d.durable accordingly. Each segment is searched only once.
func (d *dirWalk) lookAhead(w *layout.Walk) error {
	for i := d.current + 1; i < len(d.segments); i++ {
		s := &d.segments[i]
		if s.read || s.sealed || s.err != nil || d.void(s) {
			continue
		}
		s.read = true
		f, err := d.fs.Open(s.path, false)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return fmt.Errorf("walk %s: %w", s.path, err)
		}
		var src layout.Source
		src.Reset(f, s.size)
		ahead := layout.Walk{Source: &src, Seed: layout.NewSeed(s.header.Seed), Limit: s.size, At: w.At}
		d.lookBeyond(&ahead, s.path, layout.SegmentHeaderSize)
		if err := f.Close(); err != nil {
			return fmt.Errorf("walk %s: %w", s.path, err)
		}
	}
	return nil
}

// finish reports what follows a segment's last entry: a footer, a damaged footer, or free space that may contain a torn
// write. stop is the file position after that entry, and why is the error, if any, that ended the scan.
func (t *tailWalk) finish(stop int64, why error) error {
	d, s, w := t.d, t.s, t.w
	d.at, d.known, d.ended, d.lost = w.At, w.Known, false, false
	switch {
	case s.sealed:
		return t.finishFooter(&s.footer, s.size-layout.FooterSize)
	case t.footer != nil:
		return t.finishFooter(t.footer, layout.FooterAt(t.footer.End))
	case t.broken:
		d.known = d.known && !w.Gaps // in a cleaned segment, only the footer has the final log position
		at := s.size - layout.FooterSize
		return d.visitor(&DamageItem{Path: s.path, From: at, To: s.size, Err: errFooter,
			diagnosis: footerDiagnosis(s.foot[:layout.FooterUsed], at, w.At, w.Known)})
	case why == nil && !w.Known:
		// The damage extends to the end.
		d.lost = true
		return nil
	}
	d.ended = true
	item := SpaceItem{Path: s.path, From: stop, To: max(s.size, stop), Next: w.At, DurableIndex: d.durable}
	if item.Used = max(t.used-stop, 0); item.Used > 0 {
		item.Err = why
		item.diagnosis = entryDiagnosis(w, stop, why)
	}
	// Recovery cuts off bytes that are not zeros, and removes all later segments.
	d.beyond = why != nil && !errors.Is(why, layout.ErrNoEntry)
	return d.visitor(&item)
}

var (
	errTruncated  = errors.New("the entry was truncated")
	errFooter     = errors.New("the segment's footer is damaged")
	errFooterLast = errors.New("the segment's footer does not match its entries")
)

// finishFooter visits a segment's footer, which is at position at. It reports damage if the footer does not match the
// entries.
func (t *tailWalk) finishFooter(f *layout.Footer, at int64) error {
	d, w := t.d, t.w
	wrong := w.Known && (layout.CanEnd(w.At, f.Last, w.Gaps) != nil || !d.index.damaged && d.maxTime != f.MaxTime)
	found := w.At
	d.at, d.known = f.Last, true
	if wrong {
		bad := DamageItem{Path: t.s.path, From: at, To: at + layout.FooterSize, Err: errFooterLast}
		if b, err := w.Source.Read(at, layout.FooterUsed); err == nil && len(b) == layout.FooterUsed {
			bad.diagnosis = footerDiagnosis(b, at, found, true)
		}
		if err := d.visitor(&bad); err != nil {
			return err
		}
	}
	return d.visitor(&FooterItem{
		Path:     t.s.path,
		Position: at,
		End:      f.End,
		Last:     f.Last,
		MaxTime:  f.MaxTime,
		HasTime:  f.MaxTime != layout.NoTime,
	})
}
