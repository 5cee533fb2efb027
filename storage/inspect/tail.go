package inspect

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/zue-log/zue/storage/internal/layout"
)

// tailWalk examines the bytes after the last entry of a segment.
type tailWalk struct {
	d *dirWalk       // the inspection of the whole data directory
	s *walkedSegment // the segment
	w *layout.Walk   // the reader that has gone through the segment's entries

	scanned       bool           // the rest of the file has been searched for entry headers
	nonZeroEndPos int64          // position after the last byte that is not zero
	footer        *layout.Footer // the footer, if the file still has free space after it
	footerDamaged bool           // the file ends with a damaged footer
}

// mayEnd is called when there is no valid entry at file position pos; scanErr says why. It reports whether this is a
// legitimate end of the segment rather than damage. As in crash recovery, it is legitimate if a footer follows, or if
// nothing proves that further entries had been synced.
func (t *tailWalk) mayEnd(pos int64, scanErr error) (bool, error) {
	w := t.w
	if t.findFooter(pos) {
		return true, nil
	}
	// A damaged footer ends the entries too. It is reported later.
	t.footerDamaged = t.endsInDamagedFooter(pos)
	if t.footerDamaged {
		return true, nil
	}
	next := t.d.nextSegment()
	if errors.Is(scanErr, errTruncated) || next != nil && next.headerErr == nil && w.LogPosExact && next.header.StartLogPos == w.LogPos {
		// The log continues in the next segment: the entry here was truncated, or the next segment begins exactly where
		// the scan has stopped (w.At). If there are only zeros here (ErrNoEntry), all is well. Any other bytes mean
		// that this segment had a footer, which is now damaged.
		t.footerDamaged = !errors.Is(scanErr, layout.ErrNoEntry) && len(t.s.footerBytes) == layout.FooterSize
		return true, nil
	}
	// Each entry header records how far the log had been synced. Search the rest of this file and the later segments
	// for such headers, which raise t.d.durable.
	if !t.scanned {
		t.scanned = true
		t.nonZeroEndPos = t.d.findDurableInRest(w, t.s.path, pos)
	}
	if err := t.d.findDurableInLater(w); err != nil {
		return false, err
	}
	if t.d.durable.Source == SourceState && t.d.durable.Index > w.LogPos.Index {
		// The log may have been truncated meanwhile, which lowers the durable index in the state file. Read it again.
		now, err := readState(t.d.fs, t.d.state.Path)
		if err != nil {
			return false, err
		}
		t.d.durable.Index = min(t.d.durable.Index, now.DurableIndex)
	}
	// The segment may end here if no later entry is known to have been synced. There are two exceptions. It cannot be
	// empty, because a file gets its name only when its first entry is synced. And if the cleaner has rewritten it
	// (w.Gaps), it must have a footer.
	return t.d.durable.Index <= w.LogPos.Index && pos > layout.SegmentHeaderSize && !w.AllowGaps, nil
}

// findFooter reports whether a valid footer follows the entries that end at file position pos, and sets t.footer.
func (t *tailWalk) findFooter(pos int64) bool {
	// Zeros pad the entries up to the next sector, where the footer begins.
	at := layout.FooterAt(pos)
	b, err := t.w.Source.Read(pos, at-pos+layout.FooterUsed)
	if err != nil || int64(len(b)) < at-pos+layout.FooterUsed || !layout.IsZero(b[:at-pos]) {
		return false
	}
	f, err := layout.ParseFooter(b[at-pos:], at)
	if err != nil || f.EndFilePos != pos {
		return false
	}
	t.footer = &f
	return true
}

// endsInDamagedFooter reports whether the segment's entries end at file position pos, and a damaged footer follows.
// That is so if a footer after pos would lie exactly at the end of the file, these bytes (t.s.footerBytes) are not all
// zero, and only zero padding precedes them. Entries never use the last bytes of a file, so any data there must be the
// footer.
func (t *tailWalk) endsInDamagedFooter(pos int64) bool {
	at := t.s.size - layout.FooterSize
	if at != layout.FooterAt(pos) || len(t.s.footerBytes) < layout.FooterSize || layout.IsZero(t.s.footerBytes[:layout.FooterUsed]) {
		return false
	}
	b, err := t.w.Source.Read(pos, at-pos)
	return err == nil && layout.IsZero(b)
}

// nextSegment returns the segment after the current one, or nil.
func (d *dirWalk) nextSegment() *walkedSegment {
	if d.current+1 >= len(d.segments) {
		return nil
	}
	return &d.segments[d.current+1]
}

// findDurableInRest searches the rest of a segment file, from pos on, for the headers of later entries. Each header
// records how far the log had been synced, and d.durable keeps the highest such index. It may prove that earlier
// invalid bytes are damage rather than an interrupted write. findDurableInRest returns the file position after the last
// non-zero byte.
func (d *dirWalk) findDurableInRest(w *layout.Walk, path string, pos int64) (used int64) {
	return w.ScanLaterHeaders(pos, func(at int64, durable uint64) {
		d.raiseDurable(DurableIndex{Index: durable, Source: SourceEntry, Path: path, Position: at})
	})
}

// findDurableInLater helps to decide whether invalid bytes in the current segment are damage or just an interrupted
// write. They are damage if the log had been synced beyond them. Each entry header says how far the log was synced when
// it was written, so findDurableInLater reads the headers in the later, unsealed segments. d.durable keeps the highest
// synced index.
func (d *dirWalk) findDurableInLater(w *layout.Walk) error {
	for i := d.current + 1; i < len(d.segments); i++ {
		s := &d.segments[i]
		if s.searchedAhead || s.sealed || s.headerErr != nil || d.isObsolete(s) {
			continue
		}
		s.searchedAhead = true // search each segment only once
		f, err := d.fs.Open(s.path, false)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return fmt.Errorf("walk %s: %w", s.path, err)
		}
		var src layout.Source
		src.Reset(f, s.size)
		ahead := layout.Walk{Source: &src, Seed: layout.NewSeed(s.header.Seed), MaxFilePos: s.size, LogPos: w.LogPos}
		d.findDurableInRest(&ahead, s.path, layout.SegmentHeaderSize)
		if err := f.Close(); err != nil {
			return fmt.Errorf("walk %s: %w", s.path, err)
		}
	}
	return nil
}

// finish reports what follows a segment's last entry: a footer, a damaged footer, or free space that may contain a torn
// write. entriesEnd is the file position after that entry, and scanErr is the error, if any, that ended the scan.
func (t *tailWalk) finish(entriesEnd int64, scanErr error) error {
	d, s, w := t.d, t.s, t.w
	// The next segment must continue at the log position that this scan has reached.
	d.logPosition, d.positionKnown, d.logMayEndHere, d.inDamage = w.LogPos, w.LogPosExact, false, false
	switch {
	case s.sealed:
		return t.finishFooter(&s.footer, s.size-layout.FooterSize)
	case t.footer != nil: // the scan has found a footer right after the entries
		return t.finishFooter(t.footer, layout.FooterAt(t.footer.EndFilePos))
	case t.footerDamaged:
		d.positionKnown = d.positionKnown && !w.AllowGaps // in a cleaned segment, only the footer has the final log position
		at := s.size - layout.FooterSize
		return d.visitor(&DamageItem{Path: s.path, From: at, To: s.size, Err: errFooter,
			diagnosis: footerDiagnosis(s.footerBytes[:layout.FooterUsed], at, w.LogPos, w.LogPosExact)})
	case scanErr == nil && !w.LogPosExact:
		// The scan has met damage, and has found no valid entry after it.
		d.inDamage = true
		return nil
	}
	// There is no footer, so the log may end here. Report the rest of the file as free space. Any non-zero bytes in it,
	// which end at t.nonZeroEndPos, are a torn write.
	d.logMayEndHere = true
	item := SpaceItem{Path: s.path, From: entriesEnd, To: max(s.size, entriesEnd), Next: w.LogPos, DurableIndex: d.durable}
	if item.TornBytes = max(t.nonZeroEndPos-entriesEnd, 0); item.TornBytes > 0 {
		item.Err = scanErr
		item.diagnosis = entryDiagnosis(w, entriesEnd, scanErr)
	}
	// After a torn write, crash recovery removes all later segments, so they are not part of the log.
	d.pastLogEnd = scanErr != nil && !errors.Is(scanErr, layout.ErrNoEntry)
	return d.visitor(&item)
}

var (
	errTruncated  = errors.New("the entry was truncated")
	errFooter     = errors.New("the segment's footer is damaged")
	errFooterLast = errors.New("the segment's footer does not match its entries")
)

// finishFooter reports the segment's footer, at file position pos, to the visitor. It first reports damage if the
// footer's last log position or largest timestamp does not match the entries.
func (t *tailWalk) finishFooter(f *layout.Footer, pos int64) error {
	d, w := t.d, t.w
	// w.At is the log position after the last entry, if w.Known. The footer must name the same position, or a later one
	// if compaction may have removed entries (w.Gaps). The timestamps are compared only if no entry was damaged.
	wrong := w.LogPosExact && (layout.CheckSegmentEnd(w.LogPos, f.EndLogPos, w.AllowGaps) != nil || !d.index.segmentDamaged && d.maxTime != f.MaxTime)
	found := w.LogPos
	// Even if the footer is wrong, the next segment must continue where the footer says.
	d.logPosition, d.positionKnown = f.EndLogPos, true
	if wrong {
		bad := DamageItem{Path: t.s.path, From: pos, To: pos + layout.FooterSize, Err: errFooterLast}
		if b, err := w.Source.Read(pos, layout.FooterUsed); err == nil && len(b) == layout.FooterUsed {
			bad.diagnosis = footerDiagnosis(b, pos, found, true) // lists the wrong fields; true: found is known
		}
		if err := d.visitor(&bad); err != nil {
			return err
		}
	}
	return d.visitor(&FooterItem{
		Path:     t.s.path,
		Position: pos,
		End:      f.EndFilePos,
		Last:     f.EndLogPos,
		MaxTime:  f.MaxTime,
		HasTime:  f.MaxTime != layout.NoTime,
	})
}
