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

// This file makes the shares of a summary. It merges sorted sources into the file, so its memory does not depend on the summary's size.

const (
	// maxNewShares limits the shares that a draft takes from segments. Sorting them takes about 120 bytes of memory for each.
	maxNewShares = 1 << 18
	// shareBuffer is the number of bytes of shares that are written at once.
	shareBuffer = 1 << 20
)

// draft is a summary without its shares.
type draft struct {
	*summary
	sources []*summary // have the shares, and maybe shares of other segments
	total   int        // number of shares
}

// planSummary returns the draft of a summary of segments. It takes shares from the old summaries if it can. The summary ends before a
// damaged segment, which becomes suspect, and when it has limit shares, or maxNewShares new ones. It is nil if the first segment is damaged.
func (l *Log) planSummary(segments []*segment, old []*summary, limit int) (*draft, error) {
	d, known := &draft{summary: &summary{}}, map[*segment]int{}
	for _, o := range old {
		if o.overlaps(spanOf(segments...)) && !o.unusable.Load() {
			if err := l.countShares(o, known); err != nil {
				return nil, err
			}
			d.sources, d.rows = append(d.sources, o), d.rows+o.rows
		}
	}
	var shares []layout.Share
	for i, s := range segments {
		var own []layout.Share
		count, ok := known[s]
		err := l.closing()
		if !ok && err == nil {
			own, err = l.sharesOf(s, &d.rows)
			count = len(own)
		}
		if DamageIn(err) != nil {
			s.suspect.Store(true) // its readers report the damage
			break
		}
		if err != nil {
			return nil, err
		}
		if i > 0 && (d.total+count > limit || len(shares)+len(own) > maxNewShares) {
			break
		}
		for _, share := range own {
			share.Segment = uint32(i)
			shares = append(shares, share)
		}
		d.segments, d.total = append(d.segments, s), d.total+count
	}
	if len(d.segments) == 0 {
		return nil, nil
	}
	d.begin()
	d.sources = append(d.sources, newSource(d.segments, shares))
	return d, l.setFilter(d)
}

// countShares adds the number of shares of each segment of x to known.
func (l *Log) countShares(x *summary, known map[*segment]int) (err error) {
	var r shareReader
	if !r.open(x, l.disk) {
		return errGone
	}
	defer l.closeShares(&r, &err)
	defer catchFault(l.dir, &err, debug.SetPanicOnFault(true))
	if x.m != nil {
		r.load(x.head, len(x.shares))
	}
	counts := make([]int, len(x.segments))
	for i := range x.count() {
		if s, ok := r.share(i); ok {
			counts[s.Segment]++
		}
	}
	for i, s := range x.segments {
		known[s] = counts[i]
	}
	return nil
}

// sharesOf returns the shares of a sealed segment, and adds the number of its rows to *count.
func (l *Log) sharesOf(s *segment, count *int) (shares []layout.Share, err error) {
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
		if n := len(shares); n > 0 && shares[n-1].Partition == r.Partition {
			shares[n-1].MaxTime = max(shares[n-1].MaxTime, r.MaxTime)
		} else {
			shares = append(shares, layout.Share{Partition: r.Partition, Offset: r.Offset, MaxTime: r.MaxTime})
		}
	}
	return shares, nil
}

// newSource returns a source for a draft. shares are in the order of the segments.
func newSource(segments []*segment, shares []layout.Share) *summary {
	x := &summary{segments: segments, shares: make([]byte, 0, len(shares)*layout.ShareSize)}
	for _, k := range orderByPartition(uint32(len(shares)), func(i uint32) uint32 { return shares[i].Partition }) {
		x.shares = shares[uint32(k)].AppendTo(x.shares)
	}
	x.begin()
	return x
}

// setFilter sets the filter of d.
func (l *Log) setFilter(d *draft) error {
	var partitions []uint32
	var highest uint32
	err := l.mergeShares(d, func(shares []layout.Share) error {
		highest = shares[0].Partition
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

// shareCursor goes through the shares of a source that belong to the segments of a draft.
type shareCursor struct {
	shareReader
	numbers []int        // for each segment of the source, its number in the draft, or -1
	next    int          // number of the share after current
	current layout.Share // with the draft's number for its segment
	valid   bool         // current is set
}

func (c *shareCursor) advance() {
	for {
		if c.current, c.valid = c.share(c.next); !c.valid {
			return
		}
		c.next++
		if n := c.numbers[c.current.Segment]; n >= 0 {
			c.current.Segment = uint32(n)
			return
		}
	}
}

// mergeShares calls visit with the shares of each partition of d, in order, until it fails. It returns errGone if a source is damaged.
func (l *Log) mergeShares(d *draft, visit func([]layout.Share) error) (err error) {
	var cursors []*shareCursor
	var fault error // of any source
	defer func() {
		for _, c := range cursors {
			damage := fault
			l.closeShares(&c.shareReader, &damage)
			err = cmp.Or(damage, err)
		}
	}()
	defer catchFault(l.dir, &fault, debug.SetPanicOnFault(true))
	for _, x := range d.sources {
		c := &shareCursor{}
		if !c.open(x, l.disk) {
			return errGone
		}
		cursors = append(cursors, c)
		for _, s := range x.segments {
			n := positionOf(d.segments, s.first())
			if n < 0 || d.segments[n] != s {
				n = -1
			}
			c.numbers = append(c.numbers, n)
		}
		c.advance()
	}
	var shares []layout.Share
	for {
		if shares = nextPartition(shares[:0], cursors); len(shares) == 0 {
			return nil
		}
		if err := visit(shares); err != nil {
			return err
		}
	}
}

// nextPartition appends the shares of the lowest partition that the cursors have to shares, which is empty.
func nextPartition(shares []layout.Share, cursors []*shareCursor) []layout.Share {
	partition := ^uint32(0)
	for _, c := range cursors {
		if c.valid {
			partition = min(partition, c.current.Partition)
		}
	}
	for _, c := range cursors {
		for ; c.valid && c.current.Partition == partition; c.advance() {
			shares = append(shares, c.current)
		}
	}
	slices.SortFunc(shares, func(a, b layout.Share) int { return cmp.Compare(a.Segment, b.Segment) })
	for i := len(shares) - 1; i >= 0; i-- {
		shares[i].MaxLater = shares[i].MaxTime
		if i+1 < len(shares) {
			shares[i].MaxLater = max(shares[i].MaxTime, shares[i+1].MaxLater)
		}
	}
	return shares
}

func appendShares(dst []byte, shares []layout.Share) []byte {
	for i := range shares {
		dst = shares[i].AppendTo(dst)
	}
	return dst
}

// writeSummary writes d to a new file, and maps its shares. After an error there is no file.
func (l *Log) writeSummary(d *draft, path string) error {
	s := layout.Summary{Before: d.segments[0].before, Filter: d.filter}
	for _, g := range d.segments {
		s.Segments = append(s.Segments, layout.Summarized{Last: g.last, Created: g.created, MaxTime: g.maxTime.Load(), End: uint32(g.end.Load()),
			Footer: uint32(g.footer()), Points: uint32(g.points.Load()), Seed: g.stored, Flags: g.ownHeader().Flags})
	}
	f, err := l.fs.Create(path)
	if err != nil {
		return err
	}
	head := s.EncodeHead(d.total)
	if _, err = f.WriteAt(head, 0); err == nil {
		err = l.writeShares(d, f, int64(len(head)))
	}
	if err = errors.Join(err, f.Close()); err == nil {
		d.m, err = l.mapWhole(path)
	}
	if err != nil {
		return errors.Join(err, l.fs.Remove(path))
	}
	d.head, d.shares = len(head), d.m.Bytes()[len(head):]
	return nil
}

// writeShares writes the shares of d to f, from position pos on.
func (l *Log) writeShares(d *draft, f vfs.File, pos int64) error {
	var buf []byte
	flush := func() error {
		_, err := f.WriteAt(buf, pos)
		buf, pos = buf[:0], pos+int64(len(buf))
		return err
	}
	err := l.mergeShares(d, func(shares []layout.Share) error {
		if buf = appendShares(buf, shares); len(buf) < shareBuffer {
			return nil
		}
		return flush()
	})
	if err != nil {
		return err
	}
	return flush()
}
