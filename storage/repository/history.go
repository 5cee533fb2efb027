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

	ends map[storage.Position]bool // where its backup objects end, from the point of divergence on
}

// historyID returns the id with which an operator selects one of several diverging logs in a backup. It is the hash of
// all entries up to p.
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

// ChooseHistory checks that all objects of the backup belong to one log. They may not, if copies of a data directory
// have uploaded diverging logs ("histories") to the same place. The check downloads the archived segments that overlap
// other objects.
//
// If the logs diverge, ChooseHistory returns a [*ForkError], whose text lists their ids. If id is one of those, it
// instead removes the other logs' objects from c. c must then no longer be used to write or to prune.
func (c *Contents) ChooseHistory(ctx context.Context, id string, t Transfer) error {
	if c.Owner() == 0 { // each backup of zue-client stands alone
		return nil
	}
	l := newLineage(c)
	// l.lastCommonIndex is the entry index up to which the logs agree. It stays at MaxUint64 if they never diverge.
	if err := l.compareOverlaps(ctx, t); err != nil || l.lastCommonIndex == math.MaxUint64 {
		return err
	}
	if err := l.readStarts(ctx, t); err != nil {
		return err
	}
	all := l.histories()
	// Find the history that id names. An id is derived from where a history ends, but the history may have grown since
	// the user saw the id. So try the end of each of its objects.
	named := slices.DeleteFunc(slices.Clone(all), func(h History) bool {
		return !slices.ContainsFunc(l.ends, func(end storage.Position) bool {
			return h.ends[end] && historyID(end) == id
		})
	})
	if len(named) != 1 {
		return &ForkError{all}
	}
	// An object is foreign if it ends after the logs diverge, at a position that is not in the chosen history.
	foreign := func(end storage.Position) bool {
		_, known := l.uploadTimes[end]
		return known && end.Index > l.lastCommonIndex && !named[0].ends[end]
	}
	c.BaseBackups = slices.DeleteFunc(c.BaseBackups, func(b *BaseBackup) bool { return foreign(b.End) })
	c.archived = slices.DeleteFunc(c.archived, func(p ArchivedSegment) bool { return foreign(p.Last) })
	if foreign(c.headPosition) {
		c.headPosition = storage.Position{}
	}
	return nil
}

// lineage tells apart the backup objects of diverging logs, such as those of a server and its clone. Each log position
// includes a hash of the log up to there, so equal positions show which objects continue which others.
type lineage struct {
	*Contents
	uploadTimes     map[storage.Position]time.Time // each object's upload time, by its end position
	ends            []storage.Position             // the keys of uploadTimes, sorted by index
	ancestors       [][]storage.Position           // for each archived segment, known earlier positions of the same log
	lastCommonIndex uint64                         // up to this entry index, all objects have the same log
}

// newLineage prepares a search for diverging logs in c, by collecting the positions at which its backup objects end. No
// divergence is known yet, so the logs count as equal up to index MaxUint64.
func newLineage(c *Contents) *lineage {
	l := &lineage{
		Contents:        c,
		uploadTimes:     map[storage.Position]time.Time{},
		ancestors:       make([][]storage.Position, len(c.archived)),
		lastCommonIndex: math.MaxUint64,
	}
	for _, base := range c.BaseBackups {
		if base.hasManifest() {
			l.uploadTimes[base.End] = base.Time
		}
	}
	for _, p := range c.archived {
		l.uploadTimes[p.Last] = p.Modified
	}
	l.ends = slices.SortedFunc(maps.Keys(l.uploadTimes), func(a, b storage.Position) int {
		return cmp.Or(cmp.Compare(a.Index, b.Index), cmp.Compare(a.ChainHash, b.ChainHash))
	})
	return l
}

// endsAfter returns the end positions of the backup objects that end after the given entry index.
func (l *lineage) endsAfter(index uint64) []storage.Position {
	return l.ends[sort.Search(len(l.ends), func(i int) bool { return l.ends[i].Index > index }):]
}

// compareOverlaps detects whether a backup has objects from diverging logs. Suppose that one object ends at entry 150,
// and an archived segment has the entries 101 to 200. Both know the hash of the log up to entry 150:
//   - If the hashes are equal, the segment continues the object, so the object's end joins the segment's l.ancestors.
//   - Otherwise the logs diverge. If this is the first such segment, l.lastCommonIndex, up to which all agree, becomes
//     100.
func (l *lineage) compareOverlaps(ctx context.Context, t Transfer) error {
	diverges := make([]bool, len(l.archived))
	err := t.each(ctx, len(l.archived), func(ctx context.Context, i int) error {
		p := &l.archived[i]
		for _, end := range l.endsAfter(p.PreviousIndex) {
			if end.Index > p.Last.Index {
				break
			}
			if end.Index == p.Last.Index {
				diverges[i] = diverges[i] || end != p.Last
				continue
			}
			// Download the segment, and verify that its entries continue from end.
			switch _, err := p.downloadEntriesAfter(ctx, l.bucket, end, Transfer{}); {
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
		l.lastCommonIndex = l.archived[first].PreviousIndex
	}
	return err
}

// readStarts is for a bucket with backups of two logs that diverge after entry l.lastCommonIndex. It helps to tell to
// which log each later archived segment belongs. It downloads the segment's header, which has the index and the hash of
// the log just before the segment. It adds that position to l.ancestors[i], the known earlier positions of segment i's
// log.
func (l *lineage) readStarts(ctx context.Context, t Transfer) error {
	return t.each(ctx, len(l.archived), func(ctx context.Context, i int) error {
		if l.archived[i].PreviousIndex <= l.lastCommonIndex {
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

// histories sorts out a backup to which diverging logs were uploaded, such as those of a server and its clone. The logs
// agree up to entry l.lastCommonIndex. histories takes the latest object that belongs to no log yet, and starts a log
// with it. It adds all objects that lead up to that one, and repeats.
func (l *lineage) histories() (all []History) {
	// An object is identified by the position at which it ends. earlier maps that to earlier positions of the same log.
	earlier := map[storage.Position][]storage.Position{}
	for i, p := range l.archived {
		earlier[p.Last] = append(earlier[p.Last], l.ancestors[i]...)
	}
	for _, end := range slices.Backward(l.endsAfter(l.lastCommonIndex)) {
		continued := false
		for _, h := range all {
			continued = continued || h.ends[end]
		}
		if continued {
			continue
		}
		h := History{End: end, Written: l.uploadTimes[end], ends: map[storage.Position]bool{}}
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
