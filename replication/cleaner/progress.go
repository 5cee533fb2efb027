package cleaner

import (
	"sync"

	"github.com/zue-log/zue/replication/watermark"
)

// progress records how far the log is cleaned. It wraps a watermark.Tracker in a mutex, because a repair on another
// goroutine can set the progress back while the cleaner runs.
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

// compacted returns the entry index up to which each topic is compacted.
func (p *progress) compacted() watermark.PerTopic {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tracker.Progress().CompactedUpTo
}

// beginCompaction is called when a compaction starts. It reports whether this node has replaced entries with another
// node's copies since the last call. Such copies may contain records that this node had already compacted away.
func (p *progress) beginCompaction() (replaced bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tracker.BeginCompaction()
}

// finishCompaction records the entry index up to which a compaction has compacted each topic.
func (p *progress) finishCompaction(done watermark.PerTopic) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.tracker.FinishCompaction(done)
}

// advancePurge records how far aborted batches have been removed. It returns false, and records nothing, if entries
// were replaced with another node's copies in the meantime.
func (p *progress) advancePurge(purge watermark.Purge) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tracker.AdvancePurge(purge)
}

// Progress returns the entry indexes up to which the log is compacted, and free of aborted batches. CompactedUpTo
// advances even if no topic uses compaction. AbortsPurgedUpTo advances only while there are aborted transactions to
// remove, and returns to 0 after a restart or [Cleaner.NoteEntriesReplaced].
func (c *Cleaner) Progress() watermark.Progress { return c.progress.snapshot().Progress() }

// NoteEntriesReplaced tells the cleaner that entries were replaced with copies from another node, which may have
// compacted less. The cleaner lowers its compaction progress to ceiling, and will compact the rest again. The zero
// ceiling has no effect.
func (c *Cleaner) NoteEntriesReplaced(ceiling watermark.Ceiling) {
	if ceiling == (watermark.Ceiling{}) { // the usual case on the append path, which must not wait for the lock
		return
	}
	c.progress.mu.Lock()
	defer c.progress.mu.Unlock()
	c.progress.tracker.NoteEntriesReplaced(ceiling)
}
