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

	objectEnds map[storage.Position]bool // where its backup objects end, from the point of divergence on
}

// historyID returns the id with which an operator selects one of several diverging logs in a backup. It is the hash of
// all entries up to p.
func historyID(p storage.Position) string { return fmt.Sprintf("%016x", p.ChainHash) }

// hasID reports whether an id that an operator has entered selects this one of several diverging logs. An id is derived
// from where the log ends, but the log may have grown since the operator saw it. So hasID tries each of objectEnds,
// the positions at which backup objects end.
func (h History) hasID(id string, objectEnds []storage.Position) bool {
	return slices.ContainsFunc(objectEnds, func(end storage.Position) bool {
		return h.objectEnds[end] && historyID(end) == id
	})
}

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
	return fmt.Sprintf(
		"the prefix has %d diverging histories, because copies of one data directory have uploaded to it (%s)",
		len(each), strings.Join(each, "; "))
}

// ChooseHistory checks that all objects of the backup belong to one log. They may not, if copies of a data directory
// have uploaded diverging logs ("histories") to the same place. The check downloads the archived segments that overlap
// other objects.
//
// If the logs diverge, ChooseHistory returns a [*ForkError], whose text lists their ids. If id is one of those, it
// instead removes the other logs' objects from c. c must then no longer be used to write or to prune.
func (c *Contents) ChooseHistory(ctx context.Context, id string, t Transfer) error {
	if !c.isContinuousBackup() {
		return nil
	}
	l := newLineage(c)
	if err := l.compareOverlaps(ctx, t); err != nil || l.lastCommonIndex == noDivergence {
		return err
	}
	if err := l.readStarts(ctx, t); err != nil {
		return err
	}
	all := l.histories()
	matches := slices.DeleteFunc(slices.Clone(all), func(h History) bool { return !h.hasID(id, l.objectEnds) })
	if len(matches) != 1 {
		return &ForkError{all}
	}
	l.keepOnly(matches[0])
	return nil
}

// keepOnly narrows the listing of a backup to one of several diverging logs. It drops each object that ends after the
// point of divergence, at a position that is not in the chosen log. Nothing is deleted from the bucket.
func (l *lineage) keepOnly(chosen History) {
	inOtherLog := func(end storage.Position) bool {
		_, isObjectEnd := l.uploadTimes[end]
		return isObjectEnd && end.Index > l.lastCommonIndex && !chosen.objectEnds[end]
	}
	l.BaseBackups = slices.DeleteFunc(l.BaseBackups, func(b *BaseBackup) bool { return inOtherLog(b.End) })
	l.archived = slices.DeleteFunc(l.archived, func(s ArchivedSegment) bool { return inOtherLog(s.Last) })
	if inOtherLog(l.headPosition) {
		l.headPosition = storage.Position{}
	}
}

// noDivergence stands in for the last entry index on which all objects of a backup agree, if they agree everywhere.
const noDivergence = math.MaxUint64

// lineage tells apart the backup objects of diverging logs, such as those of a server and its clone. Each log position
// includes a hash of the log up to there, so equal positions show which objects continue which others.
type lineage struct {
	*Contents
	uploadTimes     map[storage.Position]time.Time // each object's upload time, by its end position
	objectEnds      []storage.Position             // the keys of uploadTimes, sorted by index
	ancestors       [][]storage.Position           // for each archived segment, known earlier positions of the same log
	lastCommonIndex uint64                         // up to this entry index, all objects have the same log
}

// newLineage prepares a search for diverging logs in c, by collecting the positions at which its backup objects end.
func newLineage(c *Contents) *lineage {
	l := &lineage{
		Contents:        c,
		uploadTimes:     map[storage.Position]time.Time{},
		ancestors:       make([][]storage.Position, len(c.archived)),
		lastCommonIndex: noDivergence,
	}
	for _, base := range c.BaseBackups {
		if base.hasManifest() {
			l.uploadTimes[base.End] = base.Time
		}
	}
	for _, p := range c.archived {
		l.uploadTimes[p.Last] = p.Modified
	}
	l.objectEnds = slices.SortedFunc(maps.Keys(l.uploadTimes), func(a, b storage.Position) int {
		return cmp.Or(cmp.Compare(a.Index, b.Index), cmp.Compare(a.ChainHash, b.ChainHash))
	})
	return l
}

// endsAfter returns the end positions of the backup objects that end after the given entry index.
func (l *lineage) endsAfter(index uint64) []storage.Position {
	return l.objectEnds[sort.Search(len(l.objectEnds), func(i int) bool { return l.objectEnds[i].Index > index }):]
}

// compareOverlaps detects whether a backup has objects from diverging logs, by comparing each archived segment with the
// objects that overlap it. It sets l.lastCommonIndex to the entry before the first segment that conflicts with one.
func (l *lineage) compareOverlaps(ctx context.Context, t Transfer) error {
	diverges := make([]bool, len(l.archived))
	err := t.forEach(ctx, len(l.archived), func(ctx context.Context, i int) (err error) {
		diverges[i], err = l.compareSegment(ctx, i)
		return err
	})
	if first := slices.Index(diverges, true); first >= 0 {
		l.lastCommonIndex = l.archived[first].PreviousIndex
	}
	return err
}

// compareSegment reports whether archived segment i is from a different log than a backup object that ends within it.
// Suppose that the segment has the entries 101 to 200, and another object ends at entry 150. Both know the hash of the
// log up to entry 150. If the hashes differ, the logs diverge. Otherwise the object is an ancestor of the segment.
func (l *lineage) compareSegment(ctx context.Context, i int) (diverges bool, err error) {
	segment := &l.archived[i]
	for _, objectEnd := range l.endsAfter(segment.PreviousIndex) {
		if objectEnd.Index > segment.Last.Index {
			break
		}
		if objectEnd.Index == segment.Last.Index { // both hashes are known without a download
			diverges = diverges || objectEnd != segment.Last
			continue
		}
		switch _, err := segment.downloadEntriesAfter(ctx, l.bucket, objectEnd, Transfer{}); {
		case err == nil:
			l.ancestors[i] = append(l.ancestors[i], objectEnd)
		case errors.Is(err, storage.ErrCorrupt): // the segment is intact, but has another hash at objectEnd
			diverges = true
		case !isDamage(err):
			return diverges, err
		}
	}
	return diverges, nil
}

// readStarts finds out which of several diverging logs each archived segment continues. For each segment after the
// point of divergence, it downloads the header, which has the index and hash of the preceding entry, and records that
// position as an ancestor of the segment.
func (l *lineage) readStarts(ctx context.Context, t Transfer) error {
	return t.forEach(ctx, len(l.archived), func(ctx context.Context, i int) error {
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

// histories groups the objects of a backup by the diverging log that they belong to, such as a server's or its clone's.
// Going backwards, each object that is in no group yet is the tip of another log, like the tip of a git branch. An
// object is identified by the log position at which it ends.
func (l *lineage) histories() (all []History) {
	parents := map[storage.Position][]storage.Position{}
	for i, segment := range l.archived {
		parents[segment.Last] = append(parents[segment.Last], l.ancestors[i]...)
	}
	for _, end := range slices.Backward(l.endsAfter(l.lastCommonIndex)) {
		grouped := slices.ContainsFunc(all, func(h History) bool { return h.objectEnds[end] })
		if !grouped {
			all = append(all, History{End: end, Written: l.uploadTimes[end], objectEnds: reachableFrom(end, parents)})
		}
	}
	return all
}

// reachableFrom returns the set of tip and all its ancestors in a graph of log positions.
func reachableFrom(tip storage.Position, parents map[storage.Position][]storage.Position) map[storage.Position]bool {
	reached := map[storage.Position]bool{}
	for queue := []storage.Position{tip}; len(queue) > 0; queue = queue[1:] {
		if position := queue[0]; !reached[position] {
			reached[position] = true
			queue = append(queue, parents[position]...)
		}
	}
	return reached
}
