package cleaner

import (
	"sync"

	"github.com/zue-log/zue/replication/watermark"
)

// progress makes a watermark.Tracker safe for concurrent use, because the core reports replaced entries while the cleaner runs.
type progress struct {
	mu      sync.Mutex
	tracker watermark.Tracker
}

// snapshot returns a copy of the tracker.
func (p *progress) snapshot() *watermark.Tracker {
	p.mu.Lock()
	defer p.mu.Unlock()
	return new(p.tracker)
}

func (p *progress) compacted() watermark.PerTopic {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tracker.Progress().Compacted
}

func (p *progress) beginCompaction() (replaced bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tracker.BeginCompaction()
}

func (p *progress) finishCompaction(done watermark.PerTopic) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.tracker.FinishCompaction(done)
}

func (p *progress) advancePurge(purge watermark.Purge) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tracker.AdvancePurge(purge)
}

// Progress returns how far the log is cleaned. If no topic is compacted, Compacted is as far as the log may be cleaned. Purged is 0
// after a start and after [Cleaner.Replaced], and rises only while the catalog has aborted ranges.
func (c *Cleaner) Progress() watermark.Progress { return c.progress.snapshot().Progress() }

// Replaced says that entries were replaced by a copy from another node, which may be compacted less. Compacted falls to the ceiling.
// The zero ceiling has no effect.
func (c *Cleaner) Replaced(ceiling watermark.Ceiling) {
	if ceiling == (watermark.Ceiling{}) { // each output of the core comes here, and appends must not wait for the lock
		return
	}
	c.progress.mu.Lock()
	defer c.progress.mu.Unlock()
	c.progress.tracker.Replaced(ceiling)
}
