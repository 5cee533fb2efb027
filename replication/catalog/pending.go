package catalog

import "iter"

// effects queues, in log order, the changes that uncommitted entries will make to a table of the catalog.
type effects[T any] struct{ queue queue[effect[T]] }

// effect is a change that is applied when the log entry with this index is committed.
type effect[T any] struct {
	index uint64
	value T
}

// push queues a change of metadata until its log entry e is committed. The returned pointer to the queued value is
// valid until the next push.
func (l *effects[T]) push(e *entry, value T) *T {
	// Make all parts of the catalog (topics, producers and so on) commit e before any of them commits a later entry.
	e.changesMetadata = true
	l.queue.push(effect[T]{e.Index, value})
	return &l.queue.back().value
}

// all iterates over the changes of the uncommitted log entries, oldest first.
func (l *effects[T]) all() iter.Seq[*T] {
	return func(yield func(*T) bool) {
		for n := l.queue.first(); n <= l.queue.last(); n++ {
			if !yield(&l.queue.at(n).value) {
				return
			}
		}
	}
}

// commit passes the effects of the entries up to an index to apply, oldest first, and removes them.
func (l *effects[T]) commit(index uint64, apply func(*T)) {
	for l.queue.len() > 0 && l.queue.front().index <= index {
		apply(&l.queue.front().value)
		l.queue.popFirst()
	}
}

// truncate removes the effects of the entries from an index on. It returns them, newest first.
func (l *effects[T]) truncate(index uint64) (removed []T) {
	for l.queue.len() > 0 && l.queue.back().index >= index {
		removed = append(removed, l.queue.back().value)
		l.queue.popLast()
	}
	return removed
}

// versioned is a small value that log entries change. Readers see only the field committed. Each uncommitted entry that
// changes the value has its own copy in pending, which replaces committed when the entry is committed.
type versioned[T any] struct {
	committed T
	pending   effects[T]
}

// latest returns the latest value, including the changes of uncommitted entries. The caller must not modify it.
func (v *versioned[T]) latest() *T {
	if v.pending.queue.len() == 0 {
		return &v.committed
	}
	return &v.pending.queue.back().value
}

// change returns the version of the value that takes effect when log entry e is committed, for the caller to modify.
// The first call for e creates that version as a copy of the latest one.
func (v *versioned[T]) change(e *entry) *T {
	if q := &v.pending.queue; q.len() > 0 && q.back().index == e.Index {
		return v.latest()
	}
	return v.pending.push(e, *v.latest())
}

// commit is called when the log is committed up to index. The last value that those entries have set becomes visible.
func (v *versioned[T]) commit(index uint64) {
	v.pending.commit(index, func(value *T) { v.committed = *value })
}

func (v *versioned[T]) truncate(index uint64) { v.pending.truncate(index) }
