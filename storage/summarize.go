package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"runtime/debug"
	"slices"
	"time"

	"github.com/zue-log/zue/storage/internal/layout"
)

const (
	// summarizeAfter is the time from a change of the segments to the task that summarizes them, so that it sees many changes at once.
	summarizeAfter = 5 * time.Second
	// A summary has at most maxPostings postings, so that it is quickly made again. But each summary takes a mapping, so the limit grows
	// with a log that has more than fullSummaries times as many.
	maxPostings   = 1 << 19
	fullSummaries = 2048
	// fileRows is the number of rows in the partition indexes of a summary's segments from which on it gets a file.
	fileRows = 1 << 16
)

// summarySizes has numbers of segments.
type summarySizes struct {
	most int // in a summary
	file int // a summary with this many gets a file
}

var defaultSummarySizes = summarySizes{most: 4096, file: 64}

// scheduleSummaries makes a task bring the summaries up to date with the segments. l.mu is held.
func (l *Log) scheduleSummaries(after time.Duration) {
	s := &l.summaries
	s.again = true
	if s.scheduled || l.opts.ReadOnly || l.failed != nil {
		return
	}
	s.scheduled = true
	l.background(after, func() {
		l.mu.Lock()
		s.again = false
		l.mu.Unlock()
		err := l.summarize()
		l.mu.Lock()
		defer l.mu.Unlock()
		s.scheduled = false
		switch {
		case err != nil && l.usable() == nil:
			l.opts.Logger.Warn("could not summarize segments; trying again in a minute", "dir", l.dir, "err", err)
			l.scheduleSummaries(time.Minute)
		case s.again:
			l.scheduleSummaries(summarizeAfter)
		}
	})
}

// requestSummaries is like scheduleSummaries, for callers that may or may not hold l.mu.
func (l *Log) requestSummaries(after time.Duration) {
	l.opts.Executor.After(0, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.scheduleSummaries(after)
	})
}

// suspect keeps the segment with this path out of summaries, so that the next Open checks its files. They may be damaged, or may
// have been exchanged while the log was closed.
func (l *Log) suspect(path string) {
	first, _, _ := layout.ParseName(filepath.Base(path))
	s := segmentWith(*l.segments.Load(), first)
	if s == nil || s.first() != first || s.suspect.Swap(true) {
		return
	}
	for _, x := range l.summaries.directory.Load().all {
		if x.after < first && first <= x.last {
			x.outdated.Store(true)
			l.requestSummaries(0)
		}
	}
}

// summarize makes and merges summaries, until each sealed segment that is not suspect has a current one.
func (l *Log) summarize() error {
	if err := l.exclusively(l.dropObsolete); err != nil {
		return err
	}
	for {
		all := l.summaries.directory.Load().all
		limit := 0
		for _, x := range all {
			limit += x.count()
		}
		limit = max(maxPostings, limit/fullSummaries)
		segments := l.chooseSummary(l.sealedSegments(), all, limit)
		if len(segments) == 0 {
			return nil
		}
		x, err := l.planSummary(segments, all, limit)
		if err == nil && x != nil {
			err = l.addSummary(x)
		}
		if errors.Is(err, errGone) {
			return nil // the change has scheduled another call
		}
		if err != nil {
			return err
		}
	}
}

// exclusively calls do without l.mu, while no sync, sealing or other change of the sealed segments is in progress. Appends continue.
func (l *Log) exclusively(do func() error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaitSync()
	if err := l.usable(); err != nil {
		return err
	}
	l.syncing = true
	l.mu.Unlock()
	err := do()
	l.mu.Lock()
	l.syncing = false
	l.changed.Broadcast()
	return err
}

// dropObsolete drops the summaries that are unusable or before the log, and removes the files of outdated ones. See summaries.unsynced.
func (l *Log) dropObsolete() error {
	for _, x := range l.summaries.directory.Load().all {
		if x.outdated.Load() {
			if err := l.removeSummaryFile(x); err != nil {
				return err
			}
		}
	}
	origin := l.first.Load().Index
	return l.replaceSummaries(nil, func(x *summary) bool { return x.unusable.Load() || x.last <= origin })
}

// replaceSummaries removes the summaries for which drop is true, with their files, and adds with, unless that is nil. After an error,
// all summaries stay, but some may be outdated. See summaries.unsynced.
func (l *Log) replaceSummaries(with *summary, drop func(*summary) bool) error {
	var kept, dropped []*summary
	for _, x := range l.summaries.directory.Load().all {
		if !drop(x) {
			kept = append(kept, x)
			continue
		}
		if err := l.removeSummaryFile(x); err != nil {
			return err
		}
		dropped = append(dropped, x)
	}
	if with != nil {
		i := len(kept)
		for i > 0 && kept[i-1].after > with.after {
			i--
		}
		kept = slices.Insert(kept, i, with)
	}
	l.summaries.update(func([]*summary) []*summary { return kept })
	for _, x := range dropped {
		x.release()
	}
	return nil
}

// removeSummaryFile removes the file of x, if it has one, and marks x as outdated. See summaries.unsynced.
func (l *Log) removeSummaryFile(x *summary) error {
	x.outdated.Store(true)
	if x.file == "" {
		return nil
	}
	l.summaries.unsynced = true
	if err := l.fs.Remove(x.file); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	x.file = ""
	return nil
}

// What a change does to the batches of segments: see forgetSummaries.
const (
	addsBatches = true
	addsNothing = false
)

// forgetSummaries must be called before the files of the segments with these entries change. It removes the files of their summaries,
// durably. After an error, the segments must stay as they are. See summaries.unsynced; the caller must stay the owner until readers
// see the change.
func (l *Log) forgetSummaries(entries span, adds bool) error {
	for _, x := range l.summaries.directory.Load().all {
		if !x.overlaps(entries) {
			continue
		}
		if adds {
			l.summaries.disable(x)
		}
		l.requestSummaries(summarizeAfter)
		if err := l.removeSummaryFile(x); err != nil {
			return fmt.Errorf("remove a summary: %w", err)
		}
	}
	if !l.summaries.unsynced {
		return nil
	}
	if err := l.fs.SyncDir(l.dir); err != nil {
		return fmt.Errorf("remove a summary: %w", err)
	}
	l.summaries.unsynced = false
	return nil
}

// positionIn returns the position of the first segment of x in segments, or -1 unless all its segments are there.
func (x *summary) positionIn(segments []*segment) int {
	i := positionOf(segments, x.after+1)
	if i < 0 || !slices.Equal(segments[i:min(i+len(x.segments), len(segments))], x.segments) {
		return -1
	}
	return i
}

// chooseSummary returns the segments of the next summary to make: the first ones without a current summary, or else the segments of two
// neighbours that can be merged. limit is the most postings for a summary.
func (l *Log) chooseSummary(sealed []*segment, all []*summary, limit int) (merge []*segment) {
	most := l.opts.summarySizes.most
	weight := func(x *summary) int { return max(len(x.segments)*limit, x.count()*most) }
	var previous *summary
	next := 0 // the position after the segments of previous
	for _, x := range all {
		i := x.positionIn(sealed)
		if i < 0 || x.outdated.Load() {
			continue
		}
		if loose := firstLoose(sealed[next:i], all, most); len(loose) > 0 {
			return loose
		}
		// As in a binary counter, a posting is copied about once for each doubling.
		if previous != nil && next == i && weight(previous) < 2*weight(x) && weight(previous)+weight(x) <= limit*most {
			merge = sealed[i-len(previous.segments) : i+len(x.segments)]
		}
		previous, next = x, i+len(x.segments)
	}
	if loose := firstLoose(sealed[next:], all, most); len(loose) > 0 {
		return loose
	}
	return merge
}

// firstLoose returns the first run of at most n segments that are not suspect. It does not reach into a further outdated summary,
// so that the postings of that one can be used again.
func firstLoose(segments []*segment, all []*summary, n int) []*segment {
	suspect := func(s *segment) bool { return s.suspect.Load() }
	for len(segments) > 0 && suspect(segments[0]) {
		segments = segments[1:]
	}
	segments = segments[:min(n, len(segments))]
	if i := slices.IndexFunc(segments, suspect); i >= 0 {
		segments = segments[:i]
	}
	for _, x := range all {
		if len(segments) > 0 && x.after >= segments[0].first() {
			return segments[:positionOf(segments, x.after)+1]
		}
	}
	return segments
}

// begin sets the fields that the segments determine, and gives x the directory's reference.
func (x *summary) begin() {
	x.span, x.maxTime = spanOf(x.segments...), layout.NoTime
	for _, s := range x.segments {
		x.maxTime = max(x.maxTime, s.maxTime.Load())
	}
	x.refs.Store(1)
}

// addSummary completes a draft, in a file if it is large, and puts it in place of the summaries that it overlaps. It returns errGone
// if one of its segments has left the log, or one of its sources is damaged.
func (l *Log) addSummary(d *draft) (err error) {
	x, temp := d.summary, ""
	if len(x.segments) >= l.opts.summarySizes.file || x.rows >= fileRows {
		temp = l.tempName()
		err = l.writeSummary(d, temp)
	} else {
		err = l.mergePostings(d, func(postings []layout.Posting) error {
			x.postings = appendPostings(x.postings, postings)
			return nil
		})
	}
	if err != nil {
		return err
	}
	added := false
	err = l.exclusively(func() error {
		if x.positionIn(*l.segments.Load()) < 0 {
			return errGone
		}
		if err := l.replaceSummaries(x, func(o *summary) bool { return o.overlaps(x.span) }); err != nil {
			return err
		}
		added = true
		if slices.ContainsFunc(x.segments, func(s *segment) bool { return s.suspect.Load() }) {
			x.outdated.Store(true)
		}
		if temp == "" || x.outdated.Load() {
			return nil
		}
		x.file = l.path(layout.SummaryName(x.after + 1))
		if err := l.fs.Rename(temp, x.file); err != nil {
			x.outdated.Store(true)
			return err
		}
		temp = ""
		return nil
	})
	if !added {
		x.release()
	}
	if temp != "" {
		err = errors.Join(err, l.fs.Remove(temp))
	}
	return err
}

// useSummary adds the segments from number i on to r.segments without opening them, if they have a summary. It returns their number.
func (r *recovering) useSummary(i int) int {
	if !r.summaryFiles[r.starts[i]] {
		return 0
	}
	x := &summary{file: r.path(layout.SummaryName(r.starts[i])), rows: fileRows}
	var err error
	if x.m, err = r.mapWhole(x.file); err != nil {
		return 0
	}
	if err := r.parseSummary(x, r.starts[i:]); err != nil {
		r.opts.Logger.Info("not using a summary", "file", x.file, "reason", err)
		_ = x.m.Close() // only read
		return 0
	}
	x.begin()
	delete(r.summaryFiles, r.starts[i])
	r.used = append(r.used, x)
	r.segments = append(r.segments, x.segments...)
	r.at = x.segments[len(x.segments)-1].last
	return len(x.segments)
}

// parseSummary sets the segments, the filter and the postings of x from x.m. The segments must follow r.at, and be the first of starts.
func (r *recovering) parseSummary(x *summary, starts []uint64) (err error) {
	defer catchFault(x.file, &err, debug.SetPanicOnFault(true))
	pages := r.disk.loader(x.m, &x.resident, int64(len(x.m.Bytes())))
	file, err := layout.ParseSummary(x.m.Bytes(), func(n int64) { pages.load(0, n) })
	if err != nil {
		return err
	}
	at, n := file.Before, len(file.Segments)
	if at != r.at || n > len(starts) || n < len(starts) && starts[n] != file.Segments[n-1].Last.Index+1 {
		return errors.New("it does not fit between its neighbours")
	}
	for i, g := range file.Segments {
		if starts[i] != at.Index+1 || !r.indexed[starts[i]] {
			return fmt.Errorf("the directory lacks the segment after entry %d, or its index", at.Index)
		}
		s := &segment{log: r.Log, path: r.path(layout.SegmentName(starts[i])), sealed: true, foot: int64(g.Footer)}
		s.begin(layout.SegmentHeader{Before: at, Created: g.Created, Seed: g.Seed, Flags: g.Flags})
		s.last, at = g.Last, g.Last
		s.end.Store(int64(g.End))
		s.maxTime.Store(g.MaxTime)
		s.points.Store(int64(g.Points))
		x.segments = append(x.segments, s)
	}
	x.filter, x.postings, x.head = file.Filter, file.Postings, len(x.m.Bytes())-len(file.Postings)
	return nil
}

// removeUnusedSummaries removes the files that useSummary has not used. The caller must sync the directory.
func (r *recovering) removeUnusedSummaries() error {
	for _, first := range slices.Sorted(maps.Keys(r.summaryFiles)) {
		if err := r.fs.Remove(r.path(layout.SummaryName(first))); err != nil {
			return err
		}
	}
	return nil
}
