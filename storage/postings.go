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

// summaryDraft is a summary (an index of the partitions in many segments) under construction. Its segments are chosen,
// but its postings, one for each partition in each segment, have yet to be merged from the sources.
type summaryDraft struct {
	*summary
	sources []*summary // have the postings, and maybe postings of other segments
	total   int        // number of postings
}

// planSummary prepares a summary, which lists the partitions in each segment, for a prefix of segments. Where it can,
// it reuses the postings, or (partition, segment) pairs, of the old summaries instead of reading partition indexes. The
// prefix ends at limit postings, at maxNewPostings newly read ones, or before a damaged segment, which is marked as
// suspect. The result is nil if the first segment is damaged.
func (l *Log) planSummary(segments []*segment, old []*summary, limit int) (*summaryDraft, error) {
	d, known := &summaryDraft{summary: &summary{}}, map[*segment]int{}
	for _, o := range old {
		if o.overlaps(spanOf(segments...)) && !o.unusable.Load() {
			if err := l.countPostings(o, known); err != nil {
				return nil, err
			}
			d.sources, d.rows = append(d.sources, o), d.rows+o.rows
		}
	}
	var postings []layout.Posting
	for i, s := range segments {
		var own []layout.Posting
		count, ok := known[s]
		err := l.closing()
		if !ok && err == nil {
			own, err = l.postingsOf(s, &d.rows)
			count = len(own)
		}
		if DamageIn(err) != nil {
			s.suspect.Store(true) // its readers report the damage
			break
		}
		if err != nil {
			return nil, err
		}
		if i > 0 && (d.total+count > limit || len(postings)+len(own) > maxNewPostings) {
			break
		}
		for _, posting := range own {
			posting.Segment = uint32(i)
			postings = append(postings, posting)
		}
		d.segments, d.total = append(d.segments, s), d.total+count
	}
	if len(d.segments) == 0 {
		return nil, nil
	}
	d.begin()
	d.sources = append(d.sources, newSource(d.segments, postings))
	return d, l.setFilter(d)
}

// countPostings stores in known, for each segment of the summary x, its number of postings: one per partition in the
// segment.
func (l *Log) countPostings(x *summary, known map[*segment]int) (err error) {
	var r postingReader
	if !r.open(x, l.disk) {
		return errGone
	}
	defer l.closePostings(&r, &err)
	defer catchFault(l.dir, &err, debug.SetPanicOnFault(true))
	if x.m != nil {
		r.load(x.head, len(x.postings))
	}
	counts := make([]int, len(x.segments))
	for i := range x.count() {
		if s, ok := r.posting(i); ok {
			counts[s.Segment]++
		}
	}
	for i, s := range x.segments {
		known[s] = counts[i]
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
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	rows, err := l.selectRows(s, (*sortedRows).all)
	if err != nil {
		return nil, err
	}
	*count += rows.count()
	for i := range rows.count() {
		r := rows.row(i)
		if n := len(postings); n > 0 && postings[n-1].Partition == r.Partition {
			postings[n-1].MaxTime = max(postings[n-1].MaxTime, r.MaxTime)
		} else {
			postings = append(postings, layout.Posting{Partition: r.Partition, Offset: r.Offset, MaxTime: r.MaxTime})
		}
	}
	return postings, nil
}

// newSource sorts postings, which are in segment order, by partition. It wraps them in an in-memory summary, so that
// they can be merged with existing summaries.
func newSource(segments []*segment, postings []layout.Posting) *summary {
	x := &summary{segments: segments, postings: make([]byte, 0, len(postings)*layout.PostingSize)}
	for _, k := range orderByPartition(uint32(len(postings)), func(i uint32) uint32 { return postings[i].Partition }) {
		x.postings = postings[uint32(k)].AppendTo(x.postings)
	}
	x.begin()
	return x
}

// setFilter builds d.filter, the bitmap with which a search can tell that the summary does not contain a partition.
func (l *Log) setFilter(d *summaryDraft) error {
	var partitions []uint32
	var highest uint32
	err := l.mergePostings(d, func(postings []layout.Posting) error {
		highest = postings[0].Partition
		partitions = append(partitions, highest)
		return nil
	})
	// The filter is exact, unless that would take more than about two words for each partition.
	d.filter = make([]uint64, 1<<bits.Len32(min(highest/64, max(uint32(len(partitions)), 64))))
	for _, p := range partitions {
		d.filter[int(p/64)&(len(d.filter)-1)] |= 1 << (p % 64)
	}
	return err
}

// postingCursor is one input of the k-way merge that builds a summary. It iterates over the postings, or (partition,
// segment) pairs, of a source summary, and skips segments that the new summary does not cover.
type postingCursor struct {
	postingReader
	numbers []int          // for each segment of the source, its number in the draft, or -1
	next    int            // number of the posting after current
	current layout.Posting // with the draft's number for its segment
	valid   bool           // current is set
}

// advance moves to the next posting whose segment belongs to the new summary. At the end, it clears c.valid.
func (c *postingCursor) advance() {
	for {
		if c.current, c.valid = c.posting(c.next); !c.valid {
			return
		}
		c.next++
		if n := c.numbers[c.current.Segment]; n >= 0 {
			c.current.Segment = uint32(n)
			return
		}
	}
}

// mergePostings merges the source summaries of d. For each partition, in ascending order, it calls visit with one
// posting per segment that contains the partition. It stops if visit fails, and returns errGone if a source is damaged.
func (l *Log) mergePostings(d *summaryDraft, visit func([]layout.Posting) error) (err error) {
	var cursors []*postingCursor
	var fault error // of any source
	defer func() {
		for _, c := range cursors {
			damage := fault
			l.closePostings(&c.postingReader, &damage)
			err = cmp.Or(damage, err)
		}
	}()
	defer catchFault(l.dir, &fault, debug.SetPanicOnFault(true))
	for _, x := range d.sources {
		c := &postingCursor{}
		if !c.open(x, l.disk) {
			return errGone
		}
		cursors = append(cursors, c)
		for _, s := range x.segments {
			n := searchSegments(d.segments, s.first())
			if n < 0 || d.segments[n] != s {
				n = -1
			}
			c.numbers = append(c.numbers, n)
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

// nextPartition is one step of a merge of summaries. It takes all postings of the lowest remaining partition from the
// cursors, sorts them by segment, and computes their MaxLater. postings is an empty buffer for the result.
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
	slices.SortFunc(postings, func(a, b layout.Posting) int { return cmp.Compare(a.Segment, b.Segment) })
	for i := len(postings) - 1; i >= 0; i-- {
		postings[i].MaxLater = postings[i].MaxTime
		if i+1 < len(postings) {
			postings[i].MaxLater = max(postings[i].MaxTime, postings[i+1].MaxLater)
		}
	}
	return postings
}

func appendPostings(dst []byte, postings []layout.Posting) []byte {
	for i := range postings {
		dst = postings[i].AppendTo(dst)
	}
	return dst
}

// writeSummary writes d to a new file, and maps its postings. After an error there is no file.
func (l *Log) writeSummary(d *summaryDraft, path string) error {
	s := layout.Summary{Before: d.segments[0].before, Filter: d.filter}
	for _, g := range d.segments {
		s.Segments = append(s.Segments, layout.Summarized{
			Last:    g.last,
			Created: g.created,
			MaxTime: g.maxTime.Load(),
			End:     uint32(g.end.Load()),
			Footer:  uint32(g.footer()),
			Points:  uint32(g.points.Load()),
			Seed:    g.storedSeed,
			Flags:   g.ownHeader().Flags,
		})
	}
	f, err := l.fs.Create(path)
	if err != nil {
		return err
	}
	head := s.EncodeHead(d.total)
	if _, err = f.WriteAt(head, 0); err == nil {
		err = l.writePostings(d, f, int64(len(head)))
	}
	if err = errors.Join(err, f.Close()); err == nil {
		d.m, err = l.mapWhole(path)
	}
	if err != nil {
		return errors.Join(err, l.fs.Remove(path))
	}
	d.head, d.postings = len(head), d.m.Bytes()[len(head):]
	return nil
}

// writePostings writes the postings of d to f, from position pos on.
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
