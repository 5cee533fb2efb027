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
	// A summary is an index that says which of many segments contain each partition. summarizeAfter is how long the log
	// waits to update the summaries after segments have changed, so that one update handles many changes.
	summarizeAfter = 5 * time.Second
	// maxPostings limits the (partition, segment) pairs in one summary, so that it can be rebuilt quickly. Each summary
	// takes a memory mapping, however, so the limit grows once the log would need more than fullSummaries summaries.
	maxPostings   = 1 << 19
	fullSummaries = 2048
	// minBatchesForFile is the number of batches that a summary must cover to be written to a file, even if it has few
	// segments.
	minBatchesForFile = 1 << 16
)

// summarySizes configures how many segments a summary (an index of the partitions in adjacent segments) covers.
type summarySizes struct {
	maxSegments int // maximum number of segments
	minForFile  int // from this number of segments on, a summary is written to a file
}

var defaultSummarySizes = summarySizes{maxSegments: 4096, minForFile: 64}

// scheduleSummaries schedules a background update of the summaries, which list the segments of each partition. If an
// update is already running, another one follows. l.mu is held.
func (l *Log) scheduleSummaries(after time.Duration) {
	state := &l.summaries
	state.updateRequested = true
	if state.scheduled || l.opts.ReadOnly || l.failed != nil {
		return
	}
	state.scheduled = true
	l.background(after, func() {
		l.mu.Lock()
		state.updateRequested = false
		l.mu.Unlock()
		err := l.summarize()
		l.mu.Lock()
		defer l.mu.Unlock()
		state.scheduled = false
		switch {
		case err != nil && l.checkWritable() == nil:
			l.opts.Logger.Warn("could not summarize segments; trying again in a minute", "dir", l.dir, "err", err)
			l.scheduleSummaries(time.Minute)
		case state.updateRequested:
			l.scheduleSummaries(summarizeAfter)
		}
	})
}

// requestSummaries schedules an update of the summaries, the indexes that say which segments contain each partition. It
// takes l.mu on another goroutine, so it does not matter whether the caller holds it.
func (l *Log) requestSummaries(after time.Duration) {
	l.opts.Executor.After(0, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.scheduleSummaries(after)
	})
}

// markSuspect records that the segment with this path may be damaged, so that the next Open checks its files. Open does
// not read segments that a summary file (an index over many segments) describes. The summary that covers this segment
// is therefore rebuilt without it.
func (l *Log) markSuspect(path string) {
	// If the path is not that of a segment, the index is 0, which matches no segment.
	first, _, _ := layout.ParseName(filepath.Base(path))
	s := segmentByIndex(*l.segments.Load(), first)
	if s == nil || s.firstIndex() != first || s.damageFound.Swap(true) {
		return
	}
	for _, x := range l.summaries.current.Load().all {
		if x.afterIndex < first && first <= x.lastIndex {
			x.needsRebuild.Store(true)
			l.requestSummaries(0)
		}
	}
}

// summarize brings the summaries up to date. A summary is an index that says which of many adjacent segments contain
// each partition. summarize builds and merges them until they cover every undamaged sealed segment.
func (l *Log) summarize() error {
	if err := l.withExclusiveIO(l.dropObsoleteSummaries); err != nil {
		return err
	}
	for {
		all := l.summaries.current.Load().all
		// Limit the (partition, segment) pairs in one summary. In a huge log the limit grows, to bound the number of
		// summaries.
		totalPostings := 0
		for _, next := range all {
			totalPostings += next.numPostings()
		}
		limit := max(maxPostings, totalPostings/fullSummaries)
		segments := l.chooseSummary(l.sealedSegments(), all, limit)
		if len(segments) == 0 {
			return nil
		}
		next, err := l.planSummary(segments, all, limit)
		if err == nil && next != nil {
			err = l.addSummary(next)
		}
		if errors.Is(err, errSegmentGone) {
			return nil // whoever removed or replaced the segment has scheduled another call
		}
		if err != nil {
			return err
		}
	}
}

// withExclusiveIO calls do without l.mu, while no sync, sealing or other change of the sealed segments is in progress.
// Appends continue.
func (l *Log) withExclusiveIO(do func() error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.awaitExclusiveIO()
	if err := l.checkWritable(); err != nil {
		return err
	}
	l.exclusiveIO = true
	l.mu.Unlock()
	err := do()
	l.mu.Lock()
	l.endExclusiveIO()
	return err
}

// dropObsoleteSummaries cleans up the summaries, which are indexes over many segments:
//   - If a summary must be rebuilt, its file is deleted, but readers go on using it.
//   - If it is unusable, or all its segments have been removed, it is dropped completely.
//
// No other file operation may run. The caller must either have set l.exclusiveIO, or hold l.mu while it is clear.
func (l *Log) dropObsoleteSummaries() error {
	for _, x := range l.summaries.current.Load().all {
		if x.needsRebuild.Load() {
			if err := l.removeSummaryFile(x); err != nil {
				return err
			}
		}
	}
	origin := l.startLogPos.Load().Index // the log begins after this entry
	return l.replaceSummaries(nil, func(x *summary) bool { return x.unusable.Load() || x.lastIndex <= origin })
}

// replaceSummaries removes the summaries (indexes over many segments) for which drop returns true, including their
// files. It inserts newSummary in log order, unless that is nil. After an error, all summaries stay, but some may be
// marked as outdated. The caller must exclude other file operations, by setting l.exclusiveIO or by holding l.mu while
// that flag is clear.
func (l *Log) replaceSummaries(newSummary *summary, drop func(*summary) bool) error {
	var kept, dropped []*summary
	for _, x := range l.summaries.current.Load().all {
		if !drop(x) {
			kept = append(kept, x)
			continue
		}
		if err := l.removeSummaryFile(x); err != nil {
			return err
		}
		dropped = append(dropped, x)
	}
	if newSummary != nil {
		i := len(kept)
		for i > 0 && kept[i-1].afterIndex > newSummary.afterIndex {
			i--
		}
		kept = slices.Insert(kept, i, newSummary)
	}
	l.summaries.update(func([]*summary) []*summary { return kept })
	for _, x := range dropped {
		x.release()
	}
	return nil
}

// removeSummaryFile deletes the file of x (an index over many segments), if it has one, and marks x for rebuilding. It
// does not sync the directory, but notes that a sync is needed. No other file operation may run: the caller must either
// have set l.exclusiveIO, or hold l.mu while that flag is clear.
func (l *Log) removeSummaryFile(x *summary) error {
	x.needsRebuild.Store(true)
	if x.file == "" {
		return nil
	}
	l.summaries.needsDirSync = true
	if err := l.fs.Remove(x.file); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	x.file = ""
	return nil
}

// Values for the argument mayAddBatches, which says whether a change of segments can add batches to them. An index of
// the old segments is still usable if batches were only removed, but it would hide new ones.
const (
	addsBatches = true
	addsNothing = false
)

// forgetSummaries must succeed before the segment files in changedSpan are modified. It durably deletes the files of
// the summaries (indexes over many segments) that cover them, so that Open never trusts a stale one, and schedules a
// rebuild.
//
// Until readers see the change, the caller must exclude other file operations, by setting l.exclusiveIO or by holding
// l.mu while that flag is clear.
func (l *Log) forgetSummaries(changedSpan entryRange, mayAddBatches bool) error {
	for _, x := range l.summaries.current.Load().all {
		if !x.overlaps(changedSpan) {
			continue
		}
		if mayAddBatches {
			// The copy in memory would hide the new batches, so readers must stop using it too.
			l.summaries.disable(x)
		}
		l.requestSummaries(summarizeAfter)
		if err := l.removeSummaryFile(x); err != nil {
			return fmt.Errorf("remove a summary: %w", err)
		}
	}
	if !l.summaries.needsDirSync {
		return nil
	}
	if err := l.fs.SyncDir(l.dir); err != nil {
		return fmt.Errorf("remove a summary: %w", err)
	}
	l.summaries.needsDirSync = false
	return nil
}

// indexIn returns the position of x.segments as a contiguous part of segments, or -1 if any of them was removed or
// replaced.
func (x *summary) indexIn(segments []*segment) int {
	i := searchSegments(segments, x.afterIndex+1)
	if i < 0 || !slices.Equal(segments[i:min(i+len(x.segments), len(segments))], x.segments) {
		return -1
	}
	return i
}

// chooseSummary picks the segments for the next summary (an index over adjacent segments) to build. It prefers the
// oldest segments without an up-to-date summary. Otherwise it picks those of two adjacent summaries that are worth
// merging, or none. limit is the maximum number of (partition, segment) pairs in a summary.
func (l *Log) chooseSummary(sealed []*segment, all []*summary, limit int) (merge []*segment) {
	maxSegments := l.opts.summarySizes.maxSegments
	var previous *summary
	previousEnd := 0 // the position in sealed after the segments of previous
	for _, current := range all {
		start := current.indexIn(sealed)
		if start < 0 || current.needsRebuild.Load() {
			continue
		}
		if uncovered := firstSummarizable(sealed[previousEnd:start], all, maxSegments); len(uncovered) > 0 {
			return uncovered
		}
		end := start + len(current.segments)
		adjacent := previous != nil && previousEnd == start
		if adjacent && worthMerging(previous, current, maxSegments, limit) {
			merge = sealed[start-len(previous.segments) : end]
		}
		previous, previousEnd = current, end
	}
	if uncovered := firstSummarizable(sealed[previousEnd:], all, maxSegments); len(uncovered) > 0 {
		return uncovered
	}
	return merge
}

// worthMerging reports whether to merge two adjacent summaries, which are indexes over many segments: the result must
// be within the limits, and the older one less than twice as full as the newer one. As in an LSM tree, each index row
// (posting) is then copied about once for each doubling.
func worthMerging(older, newer *summary, segmentLimit, postingLimit int) bool {
	// Fullness is the larger of segments/segmentLimit and postings/postingLimit, multiplied by full to avoid division.
	full := postingLimit * segmentLimit
	fullness := func(x *summary) int { return max(len(x.segments)*postingLimit, x.numPostings()*segmentLimit) }
	return fullness(older) < 2*fullness(newer) && fullness(older)+fullness(newer) <= full
}

// firstSummarizable returns the first run of at most n undamaged segments, for a new summary (an index over adjacent
// segments) to cover.
func firstSummarizable(segments []*segment, all []*summary, n int) []*segment {
	suspect := func(s *segment) bool { return s.damageFound.Load() }
	for len(segments) > 0 && suspect(segments[0]) {
		segments = segments[1:]
	}
	segments = segments[:min(n, len(segments))]
	if i := slices.IndexFunc(segments, suspect); i >= 0 {
		segments = segments[:i]
	}
	// Stop where the next existing summary begins. An overlap would discard it before its contents can be reused.
	for _, x := range all {
		if len(segments) > 0 && x.afterIndex >= segments[0].firstIndex() {
			return segments[:searchSegments(segments, x.afterIndex)+1]
		}
	}
	return segments
}

// initFromSegments initializes the entry range and the largest timestamp of x from its segments, and sets its reference
// count to 1.
func (x *summary) initFromSegments() {
	x.entryRange = entryRangeOf(x.segments...)
	x.maxTime = layout.NoTime
	for _, s := range x.segments {
		x.maxTime = max(x.maxTime, s.maxTime.Load())
	}
	x.refs.Store(1)
}

// addSummary builds the summary (an index over adjacent segments) that draft plans, and replaces the summaries that it
// overlaps. A large summary goes to a file, and a small one stays on the heap. It returns errSegmentGone if one of the
// segments has left the log, or if a summary from which it is merged is damaged.
func (l *Log) addSummary(draft *summaryDraft) (err error) {
	built := draft.summary
	var tempPath string // empty unless a temporary file exists
	if len(built.segments) >= l.opts.summarySizes.minForFile || built.batchCount >= minBatchesForFile {
		tempPath = l.tempName()
		err = l.writeSummary(draft, tempPath)
	} else {
		// Collect the summary's rows (postings) in memory.
		err = l.mergePostings(draft, func(postings []layout.Posting) error {
			built.postings = appendPostings(built.postings, postings)
			return nil
		})
	}
	if err != nil {
		return err
	}
	added := false
	// Install the summary while no other file operation runs.
	err = l.withExclusiveIO(func() error {
		if built.indexIn(*l.segments.Load()) < 0 {
			return errSegmentGone
		}
		overlapsBuilt := func(other *summary) bool { return other.overlaps(built.entryRange) }
		if err := l.replaceSummaries(built, overlapsBuilt); err != nil {
			return err
		}
		added = true
		// Open does not read the segments that a summary file covers, so it would miss damage in them. If damage was
		// found in the meantime, mark the summary for rebuilding, and keep no file.
		if slices.ContainsFunc(built.segments, func(s *segment) bool { return s.damageFound.Load() }) {
			built.needsRebuild.Store(true)
		}
		if tempPath == "" || built.needsRebuild.Load() {
			return nil
		}
		built.file = l.path(layout.SummaryName(built.afterIndex + 1))
		if err := l.fs.Rename(tempPath, built.file); err != nil {
			built.needsRebuild.Store(true)
			return err
		}
		tempPath = ""
		return nil
	})
	if !added {
		built.release()
	}
	if tempPath != "" {
		err = errors.Join(err, l.fs.Remove(tempPath))
	}
	return err
}

// useSummary speeds up Open. A summary file describes many adjacent segments, including their headers and footers. If a
// valid one begins at segment r.firstIndexes[i], useSummary adds its segments to r.segments without opening them. It
// returns their number, or 0.
func (r *recovering) useSummary(i int) int {
	if !r.summaryFiles[r.firstIndexes[i]] {
		return 0
	}
	// The file does not store its number of batches. Assume minBatchesForFile, the number from which a summary is
	// always saved to a file, so that this one is saved again after a rebuild.
	loaded := &summary{file: r.path(layout.SummaryName(r.firstIndexes[i])), batchCount: minBatchesForFile}
	var err error
	if loaded.mapping, err = r.mapWhole(loaded.file); err != nil {
		return 0
	}
	if err := r.parseSummary(loaded, r.firstIndexes[i:]); err != nil {
		r.opts.Logger.Info("not using a summary", "file", loaded.file, "reason", err)
		_ = loaded.mapping.Close() // only read
		return 0
	}
	loaded.initFromSegments()
	delete(r.summaryFiles, r.firstIndexes[i])
	r.loadedSummaries = append(r.loadedSummaries, loaded)
	r.segments = append(r.segments, loaded.segments...)
	r.recoveredLogPos = loaded.segments[len(loaded.segments)-1].endLogPos
	return len(loaded.segments)
}

// parseSummary decodes the file of the summary x, an index over many adjacent segments. The file has copies of their
// headers and footers, so x.segments can be filled in without opening them. parseSummary fails unless the summary
// begins where recovery has got to (r.recoveredLogPos), and matches the next segment files in the directory.
// firstIndexes has the first entry index of each of those files.
func (r *recovering) parseSummary(x *summary, firstIndexes []uint64) (err error) {
	defer catchMmapFault(x.file, &err, debug.SetPanicOnFault(true))
	pages := r.disk.loader(x.mapping, &x.cachedPages, int64(len(x.mapping.Bytes())))
	file, err := layout.ParseSummary(x.mapping.Bytes(), func(n int64) { pages.load(0, n) })
	if err != nil {
		return err
	}
	n := len(file.Segments)
	missesNextFile := n < len(firstIndexes) && firstIndexes[n] != file.Segments[n-1].EndLogPos.Index+1
	if file.StartLogPos != r.recoveredLogPos || n > len(firstIndexes) || missesNextFile {
		return errors.New("it does not fit between its neighbours")
	}
	start := file.StartLogPos
	for i, saved := range file.Segments {
		if firstIndexes[i] != start.Index+1 || !r.hasIndexFile[firstIndexes[i]] {
			return fmt.Errorf("the segment after entry %d, or its index, is missing from the directory", start.Index)
		}
		x.segments = append(x.segments, r.segmentFromSummary(start, saved))
		start = saved.EndLogPos
	}
	x.partitionBitmap = file.Filter
	x.postings = file.Postings
	x.headBytes = len(x.mapping.Bytes()) - len(file.Postings)
	return nil
}

// segmentFromSummary returns the sealed segment that begins at start, without opening its file. saved is the copy of
// its header and footer fields that a summary (an index over many segments) keeps.
func (r *recovering) segmentFromSummary(start Position, saved layout.SummarySegment) *segment {
	s := &segment{log: r.Log, path: r.path(layout.SegmentName(start.Index + 1)), sealed: true}
	s.initFromHeader(layout.SegmentHeader{
		StartLogPos: start, Created: saved.Created, Seed: saved.Seed, Flags: saved.Flags,
	})
	s.footerFilePos = int64(saved.FooterFilePos)
	s.endLogPos = saved.EndLogPos
	s.endFilePos.Store(int64(saved.EndFilePos))
	s.maxTime.Store(saved.MaxTime)
	s.indexPointCount.Store(int64(saved.IndexPointCount))
	return s
}

// removeUnusedSummaries deletes the summary files that Open found stale or damaged. The caller must sync the directory.
func (r *recovering) removeUnusedSummaries() error {
	for _, first := range slices.Sorted(maps.Keys(r.summaryFiles)) {
		if err := r.fs.Remove(r.path(layout.SummaryName(first))); err != nil {
			return err
		}
	}
	return nil
}
