package cleaner

import (
	"cmp"
	"errors"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// The cleaner removes aborted batches from each segment that it may clean, however few they are. The cluster can forget their
// ranges only afterwards: see TRANSACTIONS.md in package replication.

// crowded is the number of aborted ranges from which on the cleaner releases their segments at once.
const crowded = catalog.MaxAborted / 4

// purgeProgress says how far the log has no aborted batches.
type purgeProgress struct {
	index    uint64
	replaced uint64 // number of calls of Replaced
}

// Purged returns an index up to which the log has no batch of an aborted or an open transaction. It is 0 after a start and after
// [Cleaner.Replaced], and rises only while the catalog has aborted ranges.
func (c *Cleaner) Purged() uint64 { return c.progress().index }

func (c *Cleaner) progress() purgeProgress {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.purged
}

// advance records progress, unless entries were replaced after the work began.
func (c *Cleaner) advance(p purgeProgress) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p.replaced == c.purged.replaced {
		c.purged, c.abortedTimer = p, timer{}
	}
}

// purgeAborted removes the aborted batches from the segments up to index limit, oldest first.
func (c *Cleaner) purgeAborted(limit uint64) error {
	p, view := c.progress(), c.catalog.LogView()
	for p.index < view.Decided {
		next := view.AbortedAfter(p.index)
		if next == 0 || next > view.Decided {
			return nil
		}
		p.index = c.log.Origin().Index
		if next > p.index {
			s, sealed := c.log.SealedFrom(next)
			if !sealed || s.Last.Index > min(limit, view.Decided) {
				return nil
			}
			if failed, err := c.tolerate(c.purgeSegment(s, view.Outcomes)); failed {
				return err
			}
			p.index = s.Last.Index
		}
		p.index = min(p.index, view.Decided)
		c.advance(p)
	}
	return nil
}

// errFound ends the search for an aborted batch.
var errFound = errors.New("found")

// purgeSegment rewrites a segment if it has an aborted batch.
func (c *Cleaner) purgeSegment(s storage.Segment, outcomes catalog.Outcomes) error {
	err := c.log.ReadBatches(s.Last.Index, func(_ uint64, row batch.Row, body []byte) error {
		aborted, err := outcomes.Aborted(row.Partition, row.Offset, body)
		if aborted {
			return errFound
		}
		return cmp.Or(err, c.pace(len(body)))
	})
	if !errors.Is(err, errFound) {
		return err
	}
	return c.clean(s.Before.Index, s.Last.Index, outcomes.WithoutAborted)
}

// abortedDue returns the index up to which segments must be released because of their aborted batches, or 0.
func (c *Cleaner) abortedDue() uint64 {
	first := c.catalog.LogView().AbortedAfter(c.Purged())
	if first == 0 {
		c.abortedTimer = timer{}
		return 0
	}
	c.abortedTimer = c.keepRunning(c.abortedTimer, c.clock, c.anyRemoved())
	if c.abortedTimer.isDue(c.clock) || c.catalog.AbortedRanges() >= crowded || c.urgent {
		return first
	}
	return 0
}
