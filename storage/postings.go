package storage

import (
	"cmp"
	"errors"
	"math/bits"
	"runtime/debug"
	"slices"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// This file builds the postings of a summary (see summary.go). It merges sorted sources straight into the file, so that
// its memory use does not depend on the summary's size.

const (
	// maxNewPostings limits the postings, or (partition, segment) pairs, that are read from segments to build one
	// summary. Sorting them takes about 120 bytes of memory for each.
	maxNewPostings = 1 << 18
	// postingBuffer is the size, in bytes, of the buffer for writing a summary file.
	postingBuffer = 1 << 20
)

// summaryDraft is a summary under construction. A summary is an index over many segments, with one element (posting)
// for each partition in each segment. The draft's segments are chosen, but its postings are not filled in yet.
type summaryDraft struct {
	*summary
	sources      []*summary // the summaries from which to copy the postings; they may cover other segments too
	postingCount int        // number of postings
}

// planSummary chooses the segments for a new summary, and collects its contents. A summary is an index over adjacent
// segments, with one row, called a posting, for each partition in each segment.
//
// It takes segments from the front of the list. It stops before a damaged one, before the summary would exceed
// postingLimit, and before more than maxNewPostings would have to be read from the segments themselves. The result is
// nil if the first segment is damaged.
func (l *Log) planSummary(segments []*segment, old []*summary, postingLimit int) (*summaryDraft, error) {
	draft := &summaryDraft{summary: &summary{}}
	// Reuse the postings of the old summaries, which is cheaper than reading each segment's partition index.
	countBySegment := map[*segment]int{}
	for _, source := range old {
		if !source.overlaps(entryRangeOf(segments...)) || source.unusable.Load() {
			continue
		}
		if err := l.countPostings(source, countBySegment); err != nil {
			return nil, err
		}
		draft.sources = append(draft.sources, source)
		draft.batchCount += source.batchCount
	}
	var newPostings []layout.Posting
	for i, s := range segments {
		var segmentPostings []layout.Posting
		count, inOldSummary := countBySegment[s]
		err := l.errIfClosed()
		if !inOldSummary && err == nil {
			segmentPostings, err = l.postingsOf(s, &draft.batchCount)
			count = len(segmentPostings)
		}
		if DamageIn(err) != nil {
			s.damageFound.Store(true) // its readers report the damage
			break
		}
		if err != nil {
			return nil, err
		}
		full := draft.postingCount+count > postingLimit || len(newPostings)+len(segmentPostings) > maxNewPostings
		if full && i > 0 {
			break
		}
		for _, posting := range segmentPostings {
			posting.SegmentNum = uint32(i)
			newPostings = append(newPostings, posting)
		}
		draft.segments = append(draft.segments, s)
		draft.postingCount += count
	}
	if len(draft.segments) == 0 {
		return nil, nil
	}
	draft.initFromSegments()
	draft.sources = append(draft.sources, summaryFromPostings(draft.segments, newPostings))
	return draft, l.buildPartitionBitmap(draft)
}

// countPostings stores in countBySegment how many partitions have batches in each segment that source covers. source is
// an index over many segments, with one row (posting) for each partition in each segment.
func (l *Log) countPostings(source *summary, countBySegment map[*segment]int) (err error) {
	var reader postingReader
	if !reader.open(source, l.disk) {
		return errSegmentGone
	}
	defer l.closePostings(&reader, &err)
	defer catchMmapFault(l.dir, &err, debug.SetPanicOnFault(true))
	if source.mapping != nil {
		// The postings are in a file, after headBytes of other data. Bring them all into memory at once.
		reader.load(source.headBytes, len(source.postings))
	}
	counts := make([]int, len(source.segments))
	for i := range source.numPostings() {
		if s, ok := reader.posting(i); ok {
			counts[s.SegmentNum]++
		}
	}
	for i, s := range source.segments {
		countBySegment[s] = counts[i]
	}
	return nil
}

// postingsOf returns a posting (first offset and largest timestamp) for each partition with batches in the sealed
// segment s. It adds the segment's number of batches to *count.
func (l *Log) postingsOf(s *segment, count *int) (postings []layout.Posting, err error) {
	if err := s.pin(); err != nil {
		return nil, err
	}
	defer Lease{s}.Release()
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	rows, err := l.selectRows(s, (*sealedBatchIndex).all)
	if err != nil {
		return nil, err
	}
	*count += rows.count()
	for i := range rows.count() {
		r := rows.row(i)
		if n := len(postings); n > 0 && postings[n-1].Partition == r.Partition {
			postings[n-1].MaxTime = max(postings[n-1].MaxTime, r.MaxTime)
		} else {
			posting := layout.Posting{Partition: r.Partition, FirstOffset: r.BaseOffset, MaxTime: r.MaxTime}
			postings = append(postings, posting)
		}
	}
	return postings, nil
}

// summaryFromPostings wraps newly read postings, or (partition, segment) pairs, in an in-memory summary, so that they
// can be merged with existing summaries. The postings come in segment order, and are sorted by partition here.
func summaryFromPostings(segments []*segment, postings []layout.Posting) *summary {
	x := &summary{segments: segments, postings: make([]byte, 0, len(postings)*layout.PostingSize)}
	// orderByPartition returns sorted keys. Each has a partition in its high 32 bits, and an index into postings below.
	for _, k := range orderByPartition(uint32(len(postings)), func(i uint32) uint32 { return postings[i].Partition }) {
		x.postings = postings[uint32(k)].AppendTo(x.postings)
	}
	x.initFromSegments()
	return x
}

// buildPartitionBitmap builds draft.partitionBitmap for a new summary (an index over many segments). Like a Bloom
// filter, this bitmap lets a search tell quickly that a partition has no batches in these segments.
func (l *Log) buildPartitionBitmap(draft *summaryDraft) error {
	var partitions []uint32
	err := l.mergePostings(draft, func(ofOnePartition []layout.Posting) error {
		partitions = append(partitions, ofOnePartition[0].Partition)
		return nil
	})
	draft.partitionBitmap = newPartitionBitmap(partitions)
	return err
}

// newPartitionBitmap returns a bitmap in which each of the ascending partition numbers has set one bit: partition p
// sets bit p, modulo the bitmap's size.
func newPartitionBitmap(partitions []uint32) []uint64 {
	var highestWord uint32
	if n := len(partitions); n > 0 {
		highestWord = partitions[n-1] / 64
	}
	// A separate bit for each number is wasteful if the numbers are sparse, so allow about one word per partition.
	wordBudget := max(uint32(len(partitions)), 64)
	words := 1 << bits.Len32(min(highestWord, wordBudget)) // the next higher power of two
	bitmap := make([]uint64, words)
	for _, p := range partitions {
		bitmap[int(p/64)%words] |= 1 << (p % 64)
	}
	return bitmap
}

// postingCursor reads one input of a k-way merge of summaries. A summary is an index over many segments. Its rows,
// called postings, each say that one partition has batches in one segment. The cursor skips the postings of segments
// that the merged summary will not cover.
type postingCursor struct {
	postingReader
	newSegmentNums []int          // each input segment's number in the merged summary, or -1 to skip the segment
	next           int            // number of the posting after current
	current        layout.Posting // already has its new segment number
	valid          bool           // current is set
}

// advance moves to the next posting, or (partition, segment) pair, whose segment belongs to the summary that is being
// built. It translates the posting's segment number to that summary's numbering. At the end, it clears c.valid.
func (c *postingCursor) advance() {
	for {
		if c.current, c.valid = c.posting(c.next); !c.valid {
			return
		}
		c.next++
		if n := c.newSegmentNums[c.current.SegmentNum]; n >= 0 {
			c.current.SegmentNum = uint32(n)
			return
		}
	}
}

// mergePostings produces the contents of the new summary draft by a k-way merge of its sources. A summary has one
// posting for each partition in each segment. mergePostings calls visit with the postings of each partition, in
// ascending order. It stops if visit fails, and returns errSegmentGone if a source is damaged.
func (l *Log) mergePostings(draft *summaryDraft, visit func([]layout.Posting) error) (err error) {
	var cursors []*postingCursor
	var fault error // of any source
	defer func() {
		for _, cursor := range cursors {
			// A failed read of mapped memory does not say which source it hit, so it disables all of them.
			damage := fault
			l.closePostings(&cursor.postingReader, &damage)
			err = cmp.Or(damage, err)
		}
	}()
	defer catchMmapFault(l.dir, &fault, debug.SetPanicOnFault(true))
	for _, source := range draft.sources {
		cursor := &postingCursor{}
		if !cursor.open(source, l.disk) {
			return errSegmentGone
		}
		cursors = append(cursors, cursor)
		cursor.newSegmentNums = positionsIn(draft.segments, source.segments)
		cursor.advance()
	}
	var postings []layout.Posting
	for {
		if postings = nextPartition(postings[:0], cursors); len(postings) == 0 {
			return nil
		}
		if err := visit(postings); err != nil {
			return err
		}
	}
}

// positionsIn returns the position in list of each of the wanted segments, or -1 for one that is not in list.
func positionsIn(list, wanted []*segment) (positions []int) {
	for _, s := range wanted {
		n := searchSegments(list, s.firstIndex())
		if n < 0 || list[n] != s {
			n = -1
		}
		positions = append(positions, n)
	}
	return positions
}

// nextPartition is one step of a k-way merge of postings, or (partition, segment) pairs. It takes all postings of the
// lowest remaining partition from the cursors, and returns them sorted by segment. postings is an empty buffer for the
// result.
func nextPartition(postings []layout.Posting, cursors []*postingCursor) []layout.Posting {
	partition := ^uint32(0)
	for _, c := range cursors {
		if c.valid {
			partition = min(partition, c.current.Partition)
		}
	}
	for _, c := range cursors {
		for ; c.valid && c.current.Partition == partition; c.advance() {
			postings = append(postings, c.current)
		}
	}
	slices.SortFunc(postings, func(a, b layout.Posting) int { return cmp.Compare(a.SegmentNum, b.SegmentNum) })
	// MaxTimeFromHere is the partition's largest timestamp from this segment on. It lets a search by time stop early.
	for i := len(postings) - 1; i >= 0; i-- {
		postings[i].MaxTimeFromHere = postings[i].MaxTime
		if i+1 < len(postings) {
			postings[i].MaxTimeFromHere = max(postings[i].MaxTime, postings[i+1].MaxTimeFromHere)
		}
	}
	return postings
}

// appendPostings appends the encoded postings to dst. A posting says that one segment has batches of one partition.
func appendPostings(dst []byte, postings []layout.Posting) []byte {
	for i := range postings {
		dst = postings[i].AppendTo(dst)
	}
	return dst
}

// writeSummary writes draft, an index of the partitions in many segments, to a new file, and maps that file. It
// includes each segment's header and footer fields, so that Open need not read the segments. After an error there is no
// file.
func (l *Log) writeSummary(draft *summaryDraft, path string) error {
	contents := layout.Summary{StartLogPos: draft.segments[0].startLogPos, Filter: draft.partitionBitmap}
	for _, seg := range draft.segments {
		contents.Segments = append(contents.Segments, layout.SummarySegment{
			EndLogPos:       seg.endLogPos,
			Created:         seg.createdMillis,
			MaxTime:         seg.maxTime.Load(),
			EndFilePos:      uint32(seg.endFilePos.Load()),
			FooterFilePos:   uint32(seg.footerPosition()),
			IndexPointCount: uint32(seg.indexPointCount.Load()),
			Seed:            seg.storedSeed,
			Flags:           seg.makeHeader().Flags,
		})
	}
	f, err := l.fs.Create(path)
	if err != nil {
		return err
	}
	head := contents.EncodeHead(draft.postingCount)
	if _, err = f.WriteAt(head, 0); err == nil {
		err = l.writePostings(draft, f, int64(len(head)))
	}
	if err = errors.Join(err, f.Close()); err == nil {
		draft.mapping, err = l.mapWhole(path)
	}
	if err != nil {
		return errors.Join(err, l.fs.Remove(path))
	}
	draft.headBytes, draft.postings = len(head), draft.mapping.Bytes()[len(head):]
	return nil
}

// writePostings writes the body of draft, an index over many segments, to f at file position pos. The body consists of
// postings. Each posting describes the batches of one partition in one segment.
func (l *Log) writePostings(draft *summaryDraft, f vfs.File, pos int64) error {
	var buf []byte
	flush := func() error {
		_, err := f.WriteAt(buf, pos)
		pos += int64(len(buf))
		buf = buf[:0]
		return err
	}
	err := l.mergePostings(draft, func(postings []layout.Posting) error {
		if buf = appendPostings(buf, postings); len(buf) < postingBuffer {
			return nil
		}
		return flush()
	})
	if err != nil {
		return err
	}
	return flush()
}
