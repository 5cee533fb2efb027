package storage

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// verifyStep is the number of bytes after which Verify checks whether it must stop.
const verifyStep = 1 << 20

// Report summarizes what Verify has found. The zero Report is empty.
type Report struct {
	Segments int    // segments read
	Sealed   int    // sealed segments among them
	Entries  uint64 // entries without damage
	Records  uint64 // records in these entries
	Bytes    int64  // size of these entries, including headers and padding
	// EndOffset is the largest offset after an undamaged entry, or 0 if there is no such entry.
	EndOffset uint64
	// Damage has an element for each damaged range, gap and damaged file.
	Damage []*CorruptionError
}

// AddEntry counts an undamaged entry.
func (r *Report) AddEntry(e *Entry) {
	r.Entries++
	r.Bytes += layout.EntrySize(uint32(len(e.Body)))
	r.EndOffset = max(r.EndOffset, e.Offset+uint64(e.OffsetCount))
	for _, b := range e.Batches() {
		if h, err := batch.ParseHeader(b); err == nil {
			r.Records += uint64(h.Count)
		}
	}
}

// Verify reads all entries of the log, including those not yet visible to readers. It verifies their checksums, and
// that each entry follows the one before it. It calls report, unless that is nil, for each damaged range, and continues
// after the range. The result contains all of them.
//
// Appends and reads may run concurrently, and so may other calls of Verify. Verify does not check entries that are
// appended to a segment after it has started to read the segment. It skips segments that are removed in the meantime.
// It checks neither the indexes nor the space after the log's end.
//
// If ctx is done or the log is closed, Verify stops. It returns the report up to there, and the error of ctx or
// ErrClosed. Damage is not an error.
func (l *Log) Verify(ctx context.Context, report func(*CorruptionError)) (Report, error) {
	return l.VerifyPaced(ctx, 0, nil, report)
}

// VerifyPaced is like [Log.Verify], but lets the caller limit the load on the disk. After about each MiB of entries,
// and at the end, it calls pace with the number of bytes read since the last call. pace may wait. If it returns an
// error, VerifyPaced stops and returns this error. pace may be nil.
//
// start, from 0 to 1, says where in the log to begin. For example, with 0.75 it checks the newest quarter of the
// segments, and then continues with the oldest one. A caller that is often interrupted can vary start, so that it does
// not always miss the same segments.
func (l *Log) VerifyPaced(
	ctx context.Context, start float64, pace func(bytes int64) error, report func(*CorruptionError),
) (Report, error) {
	v := logVerify{log: l, ctx: ctx, pace: pace, onDamage: report}
	segments := *l.segments.Load()
	first := int(start * float64(len(segments)))
	if first < 0 || first >= len(segments) {
		first = 0
	}
	for _, run := range [][]*segment{segments[first:], segments[:first]} {
		v.logPosExact = false // the run's first segment has no previous entry to be checked against
		for _, s := range run {
			if err := v.segment(s); err != nil {
				return v.report, fmt.Errorf("verify: %w", err)
			}
		}
	}
	if first > 0 && l.hasSegment(segments[first]) {
		v.checkFollows(segments[first]) // its predecessor was read last
	}
	if err := v.throttle(); err != nil {
		return v.report, fmt.Errorf("verify: %w", err)
	}
	return v.report, nil
}

// logVerify holds the state of one call of [Log.Verify], which scans the whole log for damage.
type logVerify struct {
	log         *Log
	ctx         context.Context
	pace        func(bytes int64) error // may be nil
	pacedBytes  int64                   // report.Bytes at the last call of pace
	onDamage    func(*CorruptionError)
	report      Report
	logPos      Position // after the last entry read
	logPosExact bool     // logPos is valid: the entry before was neither removed nor damaged
	file        layout.Source
}

// segment verifies s or, if a repair or truncation has replaced s, its replacement. It skips a segment that was
// removed.
func (v *logVerify) segment(s *segment) error {
	if err := v.errIfStopped(); err != nil {
		return err
	}
	// pin keeps s mapped. It also succeeds for a removed segment that a reader still holds, so ask the log first.
	err := errSegmentGone
	if v.log.hasSegment(s) {
		err = s.pin()
	}
	// When a segment is skipped, v.logPosExact is cleared, so that the next entry is not checked against its
	// predecessor.
	switch damage := DamageIn(err); {
	case errors.Is(err, errSegmentGone):
		if s = v.log.replacementOf(s); s == nil {
			v.logPosExact = false
			return nil // it was removed
		}
	case damage != nil:
		v.logPosExact = false
		v.damage(damage)
		return nil
	case err != nil:
		return err
	}
	return errors.Join(v.walk(s), s.release())
}

// checkFollows records damage if s does not begin where the previously verified entry ended. It does nothing if that
// position is unknown.
func (v *logVerify) checkFollows(s *segment) {
	if v.logPosExact && s.startLogPos != v.logPos {
		v.damage(s.corruptionAt(0, v.logPos.Index+1, v.logPos.Offset, layout.SegmentGapError(v.logPos, s.startLogPos)))
	}
}

// walk verifies the entries of s, and adds the results to v.report. The caller holds a reference to s.
func (v *logVerify) walk(s *segment) error {
	v.checkFollows(s)
	v.report.Segments++
	v.log.mu.Lock()
	if s.sealed {
		v.report.Sealed++
	}
	v.log.mu.Unlock()
	v.logPosExact = false // where the next segment must begin is unknown until the scan ends
	end := s.endFilePos.Load()
	scanner, done := v.log.walkFile(s, end, &v.file)
	defer done()
	scanner.OnEntry = v.entry
	scanner.OnDamage = func(d layout.Damage) error {
		v.damage(s.corruptionAt(d.FromFilePos, d.Index, d.Offset, d.Err))
		return v.errIfStopped()
	}
	_, _, err := scanner.Run(layout.SegmentHeaderSize)
	v.logPos, v.logPosExact = scanner.LogPos, scanner.LogPosExact
	if s.cleaned && err == nil {
		// The log cleaner may have removed the final entries of s. So the scan may stop before the end that the segment
		// declares, but not after it. The next segment begins at the declared end.
		if scanner.LogPosExact && layout.CheckSegmentEnd(scanner.LogPos, s.endLogPos, gapsAllowed) != nil {
			v.damage(s.corruptionAt(end, scanner.LogPos.Index, scanner.LogPos.Offset, layout.ErrOutOfSequence))
		}
		v.logPos, v.logPosExact = s.endLogPos, true
	}
	return err
}

// walkFile returns a scanner for the entries of s before file position end. If possible, it opens s.path and reads it
// through source, which is much faster than page faults and needs no page tables. But a truncation or the cleaner may
// have put another file at that path. In that case, or after an error, the scanner reads the memory mapping of s. The
// caller holds a reference to s, and must call done afterwards.
func (l *Log) walkFile(s *segment, end int64, source *layout.Source) (scanner *layout.Walk, done func()) {
	scanner = s.newScanner(end)
	done = func() {}
	epoch := l.truncationEpoch.Load() // incremented at the start and at the end of each truncation
	if truncating := epoch%2 != 0; truncating || !l.hasSegment(s) {
		return scanner, done
	}
	f, err := l.fs.Open(s.path, readOnly)
	if err != nil {
		return scanner, done
	}
	var b [layout.SegmentHeaderSize]byte
	_, err = f.ReadAt(b[:], 0)
	header, _ := layout.ParseSegmentHeader(b[:])
	sameFile := err == nil && header.Seed == s.storedSeed // the cleaner gives a rewritten segment a new checksum seed
	if sameFile && l.truncationEpoch.Load() == epoch {
		source.Reset(f, end)
		scanner.Source = source
	}
	return scanner, func() { _ = f.Close() } // only read, so the error does not matter
}

// entry counts an intact entry. After every verifyStep bytes, it lets the caller throttle or cancel the verification.
func (v *logVerify) entry(_ int64, h layout.EntryHeader, body []byte) error {
	e := asEntry(&h, body)
	v.report.AddEntry(&e)
	if v.report.Bytes-v.pacedBytes < verifyStep {
		return nil
	}
	if err := v.throttle(); err != nil {
		return err
	}
	return v.errIfStopped()
}

// throttle lets the caller throttle the verification: it calls v.pace, which may sleep, with the number of bytes read
// since the last call.
func (v *logVerify) throttle() error {
	n := v.report.Bytes - v.pacedBytes
	v.pacedBytes = v.report.Bytes
	if v.pace == nil || n == 0 {
		return nil
	}
	return v.pace(n)
}

// damage adds e to the report, and notifies the log and the caller.
func (v *logVerify) damage(e *CorruptionError) {
	v.report.Damage = append(v.report.Damage, e)
	v.log.reportDamage(e)
	if v.onDamage != nil {
		v.onDamage(e)
	}
}

// errIfStopped returns an error if Verify must stop.
func (v *logVerify) errIfStopped() error { return cmp.Or(v.log.errIfClosed(), v.ctx.Err()) }
