package inspect

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/zue-log/zue/storage/internal/layout"
)

// tailWalk examines the bytes after the last entry of a segment.
type tailWalk struct {
	dir     *dirWalk // the inspection of the whole data directory
	segment *walkedSegment
	scanner *layout.Walk // the reader that has gone through the segment's entries

	searchedRest  bool           // the rest of the file has been searched for entry headers
	nonZeroEndPos int64          // position after the last byte that is not zero
	footer        *layout.Footer // the footer, if the file still has free space after it
	footerDamaged bool           // the file ends with a damaged footer
}

// mayEnd is called when there is no valid entry at file position pos; scanErr says why. It reports whether this is a
// legitimate end of the segment rather than damage. As in crash recovery, it is legitimate if a footer follows, or if
// nothing proves that further entries had been synced.
func (t *tailWalk) mayEnd(pos int64, scanErr error) (bool, error) {
	if t.findFooter(pos) {
		return true, nil
	}
	// A damaged footer ends the entries too. It is reported later.
	t.footerDamaged = t.endsInDamagedFooter(pos)
	if t.footerDamaged {
		return true, nil
	}
	if errors.Is(scanErr, errTruncated) || t.nextSegmentStartsHere() {
		// The log continues in the next segment. If anything but zeros remains in this one, it must have had a footer.
		foundZeros := errors.Is(scanErr, layout.ErrNoEntry)
		t.footerDamaged = !foundZeros && len(t.segment.footerBytes) == layout.FooterSize
		return true, nil
	}
	if err := t.updateDurableIndex(pos); err != nil {
		return false, err
	}
	missesSyncedEntries := t.dir.durable.Index > t.scanner.LogPos.Index
	empty := pos <= layout.SegmentHeaderSize // a segment gets its name only after its first entry is synced
	needsFooter := t.segment.cleaned()       // the cleaner writes only complete segments
	return !missesSyncedEntries && !empty && !needsFooter, nil
}

// nextSegmentStartsHere reports whether the next segment begins exactly at the log position that the scan has reached.
func (t *tailWalk) nextSegmentStartsHere() bool {
	next := t.dir.nextSegment()
	if next == nil || next.headerErr != nil {
		return false
	}
	return t.scanner.LogPosExact && next.header.StartLogPos == t.scanner.LogPos
}

// updateDurableIndex finds out how far the log had been synced, after a scan has stopped at file position pos. Each
// entry header records that index, so it searches the rest of this file and the later segments for headers.
func (t *tailWalk) updateDurableIndex(pos int64) error {
	d := t.dir
	if !t.searchedRest {
		t.searchedRest = true
		t.nonZeroEndPos = d.findDurableInRest(t.scanner, t.segment.path, pos)
	}
	if err := d.findDurableInLater(t.scanner); err != nil {
		return err
	}
	if d.durable.Source == SourceState && d.durable.Index > t.scanner.LogPos.Index {
		// The index came from the state file. A running server lowers it there when it truncates the log, so reread it.
		latest, err := readState(d.fs, d.state.Path)
		if err != nil {
			return err
		}
		d.durable.Index = min(d.durable.Index, latest.DurableIndex)
	}
	return nil
}

// findFooter reports whether a valid footer follows the entries that end at file position pos, and sets t.footer.
func (t *tailWalk) findFooter(pos int64) bool {
	// Zeros pad the entries up to the next sector, where the footer begins.
	footerPos := layout.FooterAt(pos)
	padding := footerPos - pos
	b, err := t.scanner.Source.Read(pos, padding+layout.FooterUsed)
	if err != nil || int64(len(b)) < padding+layout.FooterUsed || !layout.IsZero(b[:padding]) {
		return false
	}
	f, err := layout.ParseFooter(b[padding:], footerPos)
	if err != nil || f.EndFilePos != pos {
		return false
	}
	t.footer = &f
	return true
}

// endsInDamagedFooter reports whether only zero padding and a damaged footer follow the file position entriesEnd. The
// caller has found no valid footer. Entries never use a file's last sector, so any data there must have been one.
func (t *tailWalk) endsInDamagedFooter(entriesEnd int64) bool {
	lastSector := t.segment.footerBytes
	lastSectorPos := t.segment.size - layout.FooterSize
	hasData := len(lastSector) >= layout.FooterSize && !layout.IsZero(lastSector[:layout.FooterUsed])
	if !hasData || lastSectorPos != layout.FooterAt(entriesEnd) {
		return false
	}
	padding, err := t.scanner.Source.Read(entriesEnd, lastSectorPos-entriesEnd)
	return err == nil && layout.IsZero(padding)
}

// nextSegment returns the segment after the current one, or nil.
func (d *dirWalk) nextSegment() *walkedSegment {
	if d.current+1 >= len(d.segments) {
		return nil
	}
	return &d.segments[d.current+1]
}

// findDurableInRest searches a segment file from pos on for entry headers, each of which records how far the log had
// been synced, and raises d.durable to the highest such index. It returns the position after the last non-zero byte.
func (d *dirWalk) findDurableInRest(w *layout.Walk, path string, pos int64) (nonZeroEndPos int64) {
	return w.ScanLaterHeaders(pos, func(at int64, durable uint64) {
		d.raiseDurable(DurableIndex{Index: durable, Source: SourceEntry, Path: path, Position: at})
	})
}

// findDurableInLater searches the unsealed segments after the current one for entry headers, each of which records how
// far the log had been synced, and raises d.durable to the highest such index. Invalid entries up to that index are
// damage rather than an interrupted write.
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
	d := t.dir
	// The next segment must continue at the log position that this scan has reached.
	d.logPosition, d.positionKnown = t.scanner.LogPos, t.scanner.LogPosExact
	d.logMayEndHere = false
	d.inDamage = false
	switch {
	case t.segment.sealed:
		return t.visitFooter(&t.segment.footer, t.segment.size-layout.FooterSize)
	case t.footer != nil: // the scan has found a footer right after the entries
		return t.visitFooter(t.footer, layout.FooterAt(t.footer.EndFilePos))
	case t.footerDamaged:
		return t.visitDamagedFooter()
	case scanErr == nil && !d.positionKnown: // the scan has met damage, and has found no valid entry after it
		d.inDamage = true
		return nil
	}
	return t.visitFreeSpace(entriesEnd, scanErr)
}

// visitDamagedFooter reports to the visitor that the footer at the end of the segment file is damaged.
func (t *tailWalk) visitDamagedFooter() error {
	if t.segment.cleaned() {
		// The cleaner may have removed the final entries, so only the footer knew where the next segment must start.
		t.dir.positionKnown = false
	}
	pos := t.segment.size - layout.FooterSize
	footer := t.segment.footerBytes[:layout.FooterUsed]
	damage := DamageItem{Path: t.segment.path, From: pos, To: t.segment.size, Err: errFooter}
	damage.diagnosis = footerDiagnosis(footer, pos, t.scanner.LogPos, t.scanner.LogPosExact)
	return t.dir.visitor(&damage)
}

// visitFreeSpace reports the rest of an unsealed segment, from file position entriesEnd on, to the visitor. Any
// non-zero bytes there are a torn write, and scanErr says why they are not a valid entry.
func (t *tailWalk) visitFreeSpace(entriesEnd int64, scanErr error) error {
	t.dir.logMayEndHere = true
	item := SpaceItem{
		Path:         t.segment.path,
		From:         entriesEnd,
		To:           max(t.segment.size, entriesEnd),
		TornBytes:    max(t.nonZeroEndPos-entriesEnd, 0),
		Next:         t.scanner.LogPos,
		DurableIndex: t.dir.durable,
	}
	if item.TornBytes > 0 {
		item.Err = scanErr
		item.diagnosis = entryDiagnosis(t.scanner, entriesEnd, scanErr)
	}
	// After a torn write, crash recovery removes all later segments, so they are not part of the log.
	t.dir.pastLogEnd = scanErr != nil && !errors.Is(scanErr, layout.ErrNoEntry)
	return t.dir.visitor(&item)
}

var (
	errTruncated      = errors.New("the entry was truncated")
	errFooter         = errors.New("the segment's footer is damaged")
	errFooterMismatch = errors.New("the segment's footer does not match its entries")
)

// contradictsEntries reports whether a segment's footer states a different end position or largest timestamp than the
// scan of its entries has found. It skips whatever damaged entries have made unknown.
func (t *tailWalk) contradictsEntries(footer *layout.Footer) bool {
	if !t.scanner.LogPosExact {
		return false
	}
	wrongEnd := layout.CheckSegmentEnd(t.scanner.LogPos, footer.EndLogPos, t.scanner.AllowGaps) != nil
	wrongTime := !t.dir.index.segmentDamaged && t.dir.maxTime != footer.MaxTime
	return wrongEnd || wrongTime
}

// visitFooter reports the segment's footer, at file position pos, to the visitor. It first reports damage if the
// footer's last log position or largest timestamp does not match the entries.
func (t *tailWalk) visitFooter(f *layout.Footer, pos int64) error {
	d := t.dir
	// Even if the footer is wrong, the next segment must continue where the footer says.
	d.logPosition, d.positionKnown = f.EndLogPos, true
	if t.contradictsEntries(f) {
		bad := DamageItem{Path: t.segment.path, From: pos, To: pos + layout.FooterSize, Err: errFooterMismatch}
		if b, err := t.scanner.Source.Read(pos, layout.FooterUsed); err == nil && len(b) == layout.FooterUsed {
			bad.diagnosis = footerDiagnosis(b, pos, t.scanner.LogPos, t.scanner.LogPosExact)
		}
		if err := d.visitor(&bad); err != nil {
			return err
		}
	}
	return d.visitor(&FooterItem{
		Path:     t.segment.path,
		Position: pos,
		End:      f.EndFilePos,
		Last:     f.EndLogPos,
		MaxTime:  f.MaxTime,
		HasTime:  f.MaxTime != layout.NoTime,
	})
}
