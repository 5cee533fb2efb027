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

// Two copies of a data directory have the same cluster id, so both can upload to one repository until they notice each other. The keys of
// their objects look alike, and only the hash chain shows which objects belong together.

// History is one of several diverging logs in a repository.
type History struct {
	// End is the position after its last entry, and Written the time of its last upload.
	End     storage.Position
	Written time.Time

	ends map[storage.Position]bool // of its objects, from the fork on
}

// historyID returns the name by which an operator chooses the history that has a position.
func historyID(p storage.Position) string { return fmt.Sprintf("%016x", p.ChainHash) }

// ForkError says that a repository has diverging histories, and that none of them was chosen.
type ForkError struct{ Histories []History }

// Error implements error.
func (e *ForkError) Error() string {
	var each []string
	for _, h := range e.Histories {
		each = append(each, fmt.Sprintf("history %s ends at global offset %d and was last written at %s",
			historyID(h.End), h.End.Offset, h.Written.UTC().Format(time.RFC3339)))
	}
	return fmt.Sprintf("the prefix has %d diverging histories, because copies of one data directory have uploaded to it (%s)", len(each), strings.Join(each, "; "))
}

// ChooseHistory checks that all base backups and archived segments belong to one log, for which it downloads those archived segments that
// overlap other objects. If they diverge, it returns a [*ForkError], unless id names one of the histories in that error's text. Then c
// ignores the objects of the other histories, so it must no longer be used to write or to prune.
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
		return !slices.ContainsFunc(l.ends, func(end storage.Position) bool { return h.ends[end] && historyID(end) == id })
	})
	if len(named) != 1 {
		return &ForkError{all}
	}
	foreign := func(end storage.Position) bool {
		_, known := l.written[end]
		return known && end.Index > l.common && !named[0].ends[end]
	}
	c.BaseBackups = slices.DeleteFunc(c.BaseBackups, func(b *BaseBackup) bool { return foreign(b.End) })
	c.pieces = slices.DeleteFunc(c.pieces, func(p ArchivedSegment) bool { return foreign(p.Last) })
	if foreign(c.head) {
		c.head = storage.Position{}
	}
	return nil
}

// lineage finds out which objects of a repository continue which others.
type lineage struct {
	*Contents
	written map[storage.Position]time.Time // by the end of each object
	ends    []storage.Position             // the keys of written, sorted by index
	passes  [][]storage.Position           // for each piece, the earlier positions that are known to be on its hash chain
	common  uint64                         // no objects disagree up to this index
}

func newLineage(c *Contents) *lineage {
	l := &lineage{Contents: c, written: map[storage.Position]time.Time{}, passes: make([][]storage.Position, len(c.pieces)), common: math.MaxUint64}
	for _, base := range c.BaseBackups {
		if base.readable() {
			l.written[base.End] = base.Time
		}
	}
	for _, p := range c.pieces {
		l.written[p.Last] = p.Modified
	}
	l.ends = slices.SortedFunc(maps.Keys(l.written), func(a, b storage.Position) int {
		return cmp.Or(cmp.Compare(a.Index, b.Index), cmp.Compare(a.ChainHash, b.ChainHash))
	})
	return l
}

// endsAfter returns the ends of objects that come after an index.
func (l *lineage) endsAfter(index uint64) []storage.Position {
	return l.ends[sort.Search(len(l.ends), func(i int) bool { return l.ends[i].Index > index }):]
}

// compareOverlaps compares each piece with the objects that end inside it, and sets l.common.
func (l *lineage) compareOverlaps(ctx context.Context, t Transfer) error {
	diverges := make([]bool, len(l.pieces))
	err := t.each(ctx, len(l.pieces), func(ctx context.Context, i int) error {
		p := &l.pieces[i]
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
				l.passes[i] = append(l.passes[i], end)
			case errors.Is(err, storage.ErrCorrupt): // the object's checksum is right, but its hash chain is another one
				diverges[i] = true
			case !isDamage(err):
				return err
			}
		}
		return nil
	})
	if first := slices.Index(diverges, true); first >= 0 {
		l.common = l.pieces[first].Before
	}
	return err
}

// readStarts reads the position at which each piece after the fork begins.
func (l *lineage) readStarts(ctx context.Context, t Transfer) error {
	return t.each(ctx, len(l.pieces), func(ctx context.Context, i int) error {
		if l.pieces[i].Before <= l.common {
			return nil
		}
		body, err := l.bucket.Get(ctx, l.pieces[i].Key(), 0, layout.SegmentHeaderSize)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err != nil {
			return err
		}
		l.passes[i] = append(l.passes[i], peekStart(bufio.NewReader(body)))
		return body.Close()
	})
}

// histories returns a history for each object after the fork that no other object continues.
func (l *lineage) histories() (all []History) {
	earlier := map[storage.Position][]storage.Position{}
	for i, p := range l.pieces {
		earlier[p.Last] = append(earlier[p.Last], l.passes[i]...)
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
