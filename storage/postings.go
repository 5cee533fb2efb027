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
	d, countBySegment := &summaryDraft{summary: &summary{}}, map[*segment]int{}
	// Reuse the postings of the old summaries, which is cheaper than reading each segment's partition index.
	for _, o := range old {
		if o.overlaps(entryRangeOf(segments...)) && !o.unusable.Load() {
			if err := l.countPostings(o, countBySegment); err != nil {
				return nil, err
			}
			d.sources, d.batchCount = append(d.sources, o), d.batchCount+o.batchCount
		}
	}
	var postings []layout.Posting
	for i, s := range segments {
		var own []layout.Posting
		count, ok := countBySegment[s]
		err := l.errIfClosed()
		if !ok && err == nil { // no old summary covers s, so read its postings
			own, err = l.postingsOf(s, &d.batchCount)
			count = len(own)
		}
		if DamageIn(err) != nil {
			s.damageFound.Store(true) // its readers report the damage
			break
		}
		if err != nil {
			return nil, err
		}
		if i > 0 && (d.postingCount+count > postingLimit || len(postings)+len(own) > maxNewPostings) {
			break
		}
		for _, posting := range own {
			posting.SegmentNum = uint32(i)
			postings = append(postings, posting)
		}
		d.segments, d.postingCount = append(d.segments, s), d.postingCount+count
	}
	if len(d.segments) == 0 {
		return nil, nil
	}
	d.initFromSegments()
	// The newly read postings will be merged with the old summaries. The filter is a bitmap of the partitions in them.
	d.sources = append(d.sources, summaryFromPostings(d.segments, postings))
	return d, l.setFilter(d)
}

// countPostings stores in countBySegment how many partitions have batches in each segment that x covers. x is an index
// over many segments, with one row (posting) for each partition in each segment.
func (l *Log) countPostings(x *summary, countBySegment map[*segment]int) (err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return errSegmentGone
	}
	defer l.closePostings(&r, &err)
	defer catchMmapFault(l.dir, &err, debug.SetPanicOnFault(true))
	if x.mapping != nil {
		// The postings are in a file, after headBytes of other data. Bring them all into memory at once.
		r.load(x.headBytes, len(x.postings))
	}
	counts := make([]int, len(x.segments))
	for i := range x.numPostings() {
		if s, ok := r.posting(i); ok {
			counts[s.SegmentNum]++
		}
	}
	for i, s := range x.segments {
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
			postings = append(postings, layout.Posting{Partition: r.Partition, FirstOffset: r.BaseOffset, MaxTime: r.MaxTime})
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

// setFilter builds d.partitionBitmap for a new summary (an index over many segments). Like a Bloom filter, this bitmap
// lets a search tell quickly that a partition has no batches in these segments.
func (l *Log) setFilter(d *summaryDraft) error {
	var partitions []uint32
	var highest uint32
	// The callback runs once for each partition, in ascending order.
	err := l.mergePostings(d, func(postings []layout.Posting) error {
		highest = postings[0].Partition
		partitions = append(partitions, highest)
		return nil
	})
	// Partition p sets bit p, modulo the bitmap's size. With more than highest/64 words, no two partitions share a bit.
	// That is wasteful if the numbers are sparse, so cap it at one word per partition, or 64 words if that is more.
	// 1<<Len32 then takes the next higher power of two.
	d.partitionBitmap = make([]uint64, 1<<bits.Len32(min(highest/64, max(uint32(len(partitions)), 64))))
	for _, p := range partitions {
		d.partitionBitmap[int(p/64)&(len(d.partitionBitmap)-1)] |= 1 << (p % 64)
	}
	return err
}

// postingCursor reads one input of a k-way merge of summaries. A summary is an index over many segments. Its rows,
// called postings, each say that one partition has batches in one segment. The cursor skips the postings of segments
// that the merged summary will not cover.
type postingCursor struct {
	postingReader
	newSegmentNums []int          // maps a segment's number in the input to its number in the merged summary, or to -1 to skip it
	next           int            // number of the posting after current
	current        layout.Posting // its segment number is already translated through numbers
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

// mergePostings produces the contents of the new summary d by a k-way merge of its sources. A summary has one posting
// for each partition in each segment. mergePostings calls visit with the postings of each partition, in ascending
// order. It stops if visit fails, and returns errSegmentGone if a source is damaged.
func (l *Log) mergePostings(d *summaryDraft, visit func([]layout.Posting) error) (err error) {
	var cursors []*postingCursor
	var fault error // of any source
	defer func() {
		for _, c := range cursors {
			// A failed read of mapped memory does not say which source it hit, so it disables all of them.
			damage := fault
			l.closePostings(&c.postingReader, &damage)
			err = cmp.Or(damage, err)
		}
	}()
	defer catchMmapFault(l.dir, &fault, debug.SetPanicOnFault(true))
	for _, x := range d.sources {
		c := &postingCursor{}
		if !c.open(x, l.disk) {
			return errSegmentGone
		}
		cursors = append(cursors, c)
		// Map the source's segment numbers to those of d. -1 means that d does not cover the segment.
		for _, s := range x.segments {
			n := searchSegments(d.segments, s.firstIndex())
			if n < 0 || d.segments[n] != s {
				n = -1
			}
			c.newSegmentNums = append(c.newSegmentNums, n)
		}
		c.advance()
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

// writeSummary writes d, an index of the partitions in many segments, to a new file, and maps that file. It includes
// each segment's header and footer fields, so that Open need not read the segments. After an error there is no file.
func (l *Log) writeSummary(d *summaryDraft, path string) error {
	s := layout.Summary{StartLogPos: d.segments[0].startLogPos, Filter: d.partitionBitmap}
	for _, g := range d.segments {
		s.Segments = append(s.Segments, layout.SummarySegment{
			EndLogPos:       g.endLogPos,
			Created:         g.createdMillis,
			MaxTime:         g.maxTime.Load(),
			EndFilePos:      uint32(g.endFilePos.Load()),
			FooterFilePos:   uint32(g.footerPosition()),
			IndexPointCount: uint32(g.indexPointCount.Load()),
			Seed:            g.storedSeed,
			Flags:           g.makeHeader().Flags,
		})
	}
	f, err := l.fs.Create(path)
	if err != nil {
		return err
	}
	head := s.EncodeHead(d.postingCount)
	if _, err = f.WriteAt(head, 0); err == nil {
		err = l.writePostings(d, f, int64(len(head)))
	}
	if err = errors.Join(err, f.Close()); err == nil {
		d.mapping, err = l.mapWhole(path)
	}
	if err != nil {
		return errors.Join(err, l.fs.Remove(path))
	}
	d.headBytes, d.postings = len(head), d.mapping.Bytes()[len(head):]
	return nil
}

// writePostings writes the body of d, an index over many segments, to f at file position pos. The body consists of
// postings. Each posting describes the batches of one partition in one segment.
func (l *Log) writePostings(d *summaryDraft, f vfs.File, pos int64) error {
	var buf []byte
	flush := func() error {
		_, err := f.WriteAt(buf, pos)
		buf, pos = buf[:0], pos+int64(len(buf))
		return err
	}
	err := l.mergePostings(d, func(postings []layout.Posting) error {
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
