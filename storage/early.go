package storage

import "github.com/zue-log/zue/storage/vfs"

// earlyWriter keeps the disk busy during a stream of large appends. Copying a group of entries into the page cache can
// take as long as syncing it. So while the committer syncs one group, a task already writes the entries of the next.
// They are neither durable nor visible before the committer has written the rest of their group and synced it.
//
// Log.mu guards all fields.
type earlyWriter struct {
	file      vfs.File // the active segment's file while the committer works on a large group in it; otherwise nil
	scheduled bool     // the task is running or about to run
	writing   bool     // the task is in a system call, so the committer must not take the next group
}

// begin allows early writes for as long as the committer works on g.
func (w *earlyWriter) begin(l *Log, g *writeGroup) {
	// A small group may be followed by zeros, which would overwrite the next one.
	if l.opts.Sync.always() && len(g.buf) > smallGroupBytes && !g.startsSegment() {
		w.file = l.active.file
		w.wake(l)
	}
}

// end stops further early writes. One may still be in progress.
func (w *earlyWriter) end() { w.file = nil }

// await waits until no early write is in progress. It releases l.mu while it waits.
func (w *earlyWriter) await(l *Log) {
	for w.writing {
		l.stateChanged.Wait()
	}
}

// next returns the oldest queued group if it has enough bytes for an early write, and otherwise nil. The group's last
// entry does not count, because the committer will still change its header.
func (w *earlyWriter) next(l *Log) *writeGroup {
	if w.file == nil || len(l.queue.groups) == 0 {
		return nil
	}
	g := l.queue.groups[0]
	if g.startsSegment() || g.lastEntryPos-g.writtenBytes <= smallGroupBytes {
		return nil
	}
	return g
}

// wake starts the task if it has work.
func (w *earlyWriter) wake(l *Log) {
	if !w.scheduled && w.next(l) != nil {
		w.scheduled = true
		l.background(0, func() { w.run(l) })
	}
}

// run writes queued entries until there are too few. Unlike the other methods, it locks l.mu itself.
func (w *earlyWriter) run(l *Log) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for g := w.next(l); g != nil; g = w.next(l) {
		file, from, entries := w.file, g.writtenBytes, g.buf[:g.lastEntryPos]
		w.writing = true
		l.mu.Unlock()
		_, err := file.WriteAt(entries[from:], g.tailBefore.filePos+int64(from))
		l.mu.Lock()
		w.writing = false
		l.stateChanged.Broadcast()
		if err != nil {
			w.end() // the committer writes these bytes again, and reports its own error
			break
		}
		g.writtenBytes = len(entries)
	}
	w.scheduled = false
}
