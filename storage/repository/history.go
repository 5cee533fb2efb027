package repository

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Two copies of a data directory have the same cluster id, so both can upload to one repository until they notice each
// other. The keys of their objects look alike, and only the hash chain shows which objects belong together.

// History is one of several diverging logs in a repository. They arise if copies of a data directory upload to the same
// location.
type History struct {
	// End is the position after its last entry, and Written the time of its last upload.
	End     storage.Position
	Written time.Time

	ends map[storage.Position]bool // of its objects, from the fork on
}

// historyID returns the id, derived from the chain hash at p, with which an operator selects one of several diverging
// logs.
func historyID(p storage.Position) string { return fmt.Sprintf("%016x", p.ChainHash) }

// ForkError means that copies of a data directory have uploaded diverging logs to one repository, and the caller has
// not chosen which to use.
type ForkError struct{ Histories []History }

// Error implements error.
func (e *ForkError) Error() string {
	var each []string
	for _, h := range e.Histories {
		each = append(each, fmt.Sprintf("history %s ends at global offset %d and was last written at %s",
			historyID(h.End), h.End.Offset, h.Written.UTC().Format(time.RFC3339)))
	}
	return fmt.Sprintf("the prefix has %d diverging histories, because copies of one data directory have uploaded to it (%s)",
		len(each), strings.Join(each, "; "))
}

// ChooseHistory checks that all base backups and archived segments belong to one log, for which it downloads those
// archived segments that overlap other objects. If they diverge, it returns a [*ForkError], unless id names one of the
// histories in that error's text. Then c ignores the objects of the other histories, so it must no longer be used to
// write or to prune.
func (c *Contents) ChooseHistory(ctx context.Context, id string, t Transfer) error {
	if c.Owner() == 0 { // each backup of zue-client stands alone
		return nil
	}
	l := newLineage(c)
	if err := l.compareOverlaps(ctx, t); err != nil || l.common == math.MaxUint64 {
		return err
	}
	if err := l.readStarts(ctx, t); err != nil {
		return err
	}
	all := l.histories()
	// The id may name an earlier end, because a history grows while its cluster runs.
	named := slices.DeleteFunc(slices.Clone(all), func(h History) bool {
		return !slices.ContainsFunc(l.ends, func(end storage.Position) bool {
			return h.ends[end] && historyID(end) == id
		})
	})
	if len(named) != 1 {
		return &ForkError{all}
	}
	foreign := func(end storage.Position) bool {
		_, known := l.written[end]
		return known && end.Index > l.common && !named[0].ends[end]
	}
	c.BaseBackups = slices.DeleteFunc(c.BaseBackups, func(b *BaseBackup) bool { return foreign(b.End) })
	c.archived = slices.DeleteFunc(c.archived, func(p ArchivedSegment) bool { return foreign(p.Last) })
	if foreign(c.head) {
		c.head = storage.Position{}
	}
	return nil
}

// lineage works out, from their hash chains, which backup objects continue which others, in order to tell diverging
// logs apart.
type lineage struct {
	*Contents
	written   map[storage.Position]time.Time // by the end of each object
	ends      []storage.Position             // the keys of written, sorted by index
	ancestors [][]storage.Position           // for each archived segment, earlier positions on its hash chain
	common    uint64                         // no objects disagree up to this index
}

func newLineage(c *Contents) *lineage {
	l := &lineage{
		Contents:  c,
		written:   map[storage.Position]time.Time{},
		ancestors: make([][]storage.Position, len(c.archived)),
		common:    math.MaxUint64,
	}
	for _, base := range c.BaseBackups {
		if base.readable() {
			l.written[base.End] = base.Time
		}
	}
	for _, p := range c.archived {
		l.written[p.Last] = p.Modified
	}
	l.ends = slices.SortedFunc(maps.Keys(l.written), func(a, b storage.Position) int {
		return cmp.Or(cmp.Compare(a.Index, b.Index), cmp.Compare(a.ChainHash, b.ChainHash))
	})
	return l
}

// endsAfter returns the end positions of the backup objects that end after the given entry index.
func (l *lineage) endsAfter(index uint64) []storage.Position {
	return l.ends[sort.Search(len(l.ends), func(i int) bool { return l.ends[i].Index > index }):]
}

// compareOverlaps compares the hash chain of each archived segment with the objects that end inside it. If any
// disagree, it sets l.common to the entry index before the first such segment.
func (l *lineage) compareOverlaps(ctx context.Context, t Transfer) error {
	diverges := make([]bool, len(l.archived))
	err := t.each(ctx, len(l.archived), func(ctx context.Context, i int) error {
		p := &l.archived[i]
		for _, end := range l.endsAfter(p.Before) {
			if end.Index > p.Last.Index {
				break
			}
			if end.Index == p.Last.Index {
				diverges[i] = diverges[i] || end != p.Last
				continue
			}
			switch _, err := p.excerpt(ctx, l.bucket, end, Transfer{}); {
			case err == nil:
				l.ancestors[i] = append(l.ancestors[i], end)
			case errors.Is(err, storage.ErrCorrupt): // the object is intact, but has a different hash chain
				diverges[i] = true
			case !isDamage(err):
				return err
			}
		}
		return nil
	})
	if first := slices.Index(diverges, true); first >= 0 {
		l.common = l.archived[first].Before
	}
	return err
}

// readStarts downloads the header of each archived segment after the logs diverge, to learn which position it
// continues.
func (l *lineage) readStarts(ctx context.Context, t Transfer) error {
	return t.each(ctx, len(l.archived), func(ctx context.Context, i int) error {
		if l.archived[i].Before <= l.common {
			return nil
		}
		body, err := l.bucket.Get(ctx, l.archived[i].Key(), 0, layout.SegmentHeaderSize)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err != nil {
			return err
		}
		l.ancestors[i] = append(l.ancestors[i], peekStart(bufio.NewReader(body)))
		return body.Close()
	})
}

// histories returns the diverging logs. Each ends with an object after the fork that no other object continues.
func (l *lineage) histories() (all []History) {
	earlier := map[storage.Position][]storage.Position{}
	for i, p := range l.archived {
		earlier[p.Last] = append(earlier[p.Last], l.ancestors[i]...)
	}
	for _, end := range slices.Backward(l.endsAfter(l.common)) {
		continued := false
		for _, h := range all {
			continued = continued || h.ends[end]
		}
		if continued {
			continue
		}
		h := History{End: end, Written: l.written[end], ends: map[storage.Position]bool{}}
		for queue := []storage.Position{end}; len(queue) > 0; queue = queue[1:] {
			if at := queue[0]; !h.ends[at] {
				h.ends[at] = true
				queue = append(queue, earlier[at]...)
			}
		}
		all = append(all, h)
	}
	return all
}
