package schedule

import (
	"cmp"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// retryInterval is the time after a failed turn until the next one.
	retryInterval = time.Second
	// Records that the target has refused try again after refusedInterval, plus refusedCost for each of them.
	refusedInterval, refusedCost = 5 * time.Second, 100 * time.Microsecond
	// readBytes is how much of a schedule topic is read at a time.
	readBytes = 256 << 10
)

// topic is a node's state of one schedule topic. Only the task that has the topic's turn changes its book.
type topic struct {
	service *Service
	number  uint32 // of its partition
	inLine  bool   // it has a turn, or waits for one. Service.mu guards it

	// Only the task with the turn uses these.
	roundSize int    // how many records the next firing tries
	term      uint64 // the last one in which this node has confirmed that it leads

	mu        sync.Mutex
	book      book
	loaded    bool // the book has reached the end of the topic once
	discarded bool
	gate      gate
	readers   waiters // the requests that wait for the book to catch up

	// restUntil delays the next turn in proportion to the work of the last round, so that a backlog of due records leaves
	// processor time for other work.
	restUntil time.Time

	owner   string // whose quota the book counts against
	charged int64

	failure, refusal setback // of the last turn, and of the first record that the target has refused since the last retry
}

// setback is an error, with the time of the next attempt. The zero value means that there is none.
type setback struct {
	err     error
	retryAt time.Time
}

// gate makes appends to a schedule topic wait, while it is being loaded and while they keep a firing from succeeding.
type gate struct {
	closed  bool
	waiting waiters
}

// waiters are requests that wait for a topic's task. Each channel has a buffer of 1.
type waiters []chan error

func (w *waiters) add() chan error {
	*w = append(*w, make(chan error, 1))
	return (*w)[len(*w)-1]
}

func (w *waiters) wake(err error) {
	for _, done := range *w {
		done <- err
	}
	*w = nil
}

// hasWork reports whether the topic needs a turn. now is the result of [Service.now].
func (t *topic) hasWork(now int64) bool {
	view, err := t.service.broker.Catalog.View(t.number)
	clock := t.service.broker.Scheduler.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case len(t.readers)+len(t.gate.waiting) > 0:
		return true
	case clock.Before(t.failure.retryAt), clock.Before(t.restUntil):
		return false
	case err == nil && (view.End > t.book.next || view.LastStableOffset > t.book.stable):
		return true
	}
	retriesRefused := t.refusal.err != nil && !clock.Before(t.refusal.retryAt)
	return !t.loaded || t.failure.err != nil || retriesRefused || t.book.waiting.firstAt() <= now
}

// takeTurn reads the topic's new records, and fires some that are due.
func (t *topic) takeTurn() {
	b := t.service.broker
	reader := b.System()
	defer reader.Meter.Close()

	t.mu.Lock()
	readers, failure := t.readers, t.failure
	t.readers = nil
	t.mu.Unlock()
	var err error
	term := b.Node.Term()
	if term != 0 && term != t.term { // a new leader may not know the latest records and permissions yet
		if _, err = b.ReadIndex(b.Limits.Stopping); err == nil {
			t.term = term
		}
	}
	if err == nil {
		_, err = t.follow(&reader)
	}
	readers.wake(err)
	t.openGate(err)
	if err == nil && b.Scheduler.Now().Before(failure.retryAt) {
		return
	}
	t.retryRefused()
	if err == nil && term != 0 {
		err = t.fire(&reader)
		t.openGate(err)
	}
	t.noteOutcome(err)
}

// unload empties the book, and makes appends wait until it is loaded. The caller holds t.mu, unless t is new.
func (t *topic) unload() {
	t.book = book{waiting: index{unordered: true}}
	t.loaded, t.gate.closed = false, true
}

// follow brings the book up to the end of the topic, and reports whether it has only added to it. If compaction has removed
// records that the book had not seen, as after a long absence of the node, one may have been a tombstone, so it starts over.
func (t *topic) follow(reader *broker.Caller) (continued bool, err error) {
	if t.loaded {
		unseen := broker.Span{From: t.book.next}
		complete, err := t.catchUp(reader)
		if !complete && err == nil { // it may only have skipped aborted records
			unseen.End = t.book.next
			complete, err = t.hasAllOffsets(reader, unseen)
		}
		if complete && err == nil {
			return true, nil
		}
		if err != nil && t.book.next == unseen.From {
			return false, err
		}
		t.change(t.unload)
	}
	if _, err := t.catchUp(reader); err != nil {
		return false, err
	}
	t.change(func() {
		t.book.waiting.restoreOrder()
		t.loaded = true
	})
	return false, nil
}

// hasAllOffsets reports whether the topic has a record, which may be aborted, at each offset of a span.
func (t *topic) hasAllOffsets(reader *broker.Caller, span broker.Span) (bool, error) {
	missing := span.End - span.From
	err := t.read(reader, span, nil, func(*batch.Record, bool) { missing-- })
	return missing == 0, err
}

// noteOutcome remembers whether a turn has failed. It logs a failure only if the previous turn had another one.
func (t *topic) noteOutcome(err error) {
	b := t.service.broker
	t.mu.Lock()
	defer t.mu.Unlock()
	if err == nil {
		t.failure = setback{}
		return
	}
	isNew := t.failure.err == nil || errcode.Of(t.failure.err).Kind != errcode.Of(err).Kind
	if isNew && b.Node.Term() != 0 && b.Limits.Stopping.Err() == nil {
		own, _ := b.Catalog.TopicOf(t.number)
		b.Logger.Warn("cannot append scheduled records; they stay pending", "topic", own.Name, "err", err)
	}
	t.failure = setback{err, b.Scheduler.Now().Add(retryInterval)}
}

// openGate lets the waiting appends go on. If the topic could not be loaded, they fail with err instead.
func (t *topic) openGate(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.loaded {
		t.gate.closed, err = false, nil
	}
	t.gate.waiting.wake(err)
}

// await waits for the topic's task: until it has read all records that are committed now, or else only until the gate is
// open.
func (t *topic) await(c *broker.Caller, current bool) error {
	var done chan error
	t.mu.Lock()
	discarded := t.discarded
	switch {
	case discarded:
	case current:
		done = t.readers.add()
	case t.gate.closed:
		done = t.gate.waiting.add()
	}
	t.mu.Unlock()
	if discarded {
		return errDiscarded
	}
	if done == nil {
		return nil
	}
	t.service.enqueue(t)
	if err := c.Meter.BeforeWait(); err != nil {
		return err
	}
	b := t.service.broker
	err := b.Scheduler.Await(b.Limits.Stopping, done)
	if err != nil && b.Limits.Stopping.Err() != nil {
		return errDiscarded
	}
	return err
}

// discard fails the requests that wait for the topic, and refunds its memory. A turn in progress may still fire, which is
// safe, because its append is conditional.
func (t *topic) discard() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.discarded = true
	t.readers.wake(errDiscarded)
	t.gate.waiting.wake(errDiscarded)
	t.charge(t.owner)
}

// charge brings the memory quota up to date with the book. The caller holds t.mu.
func (t *topic) charge(owner string) {
	memory := t.book.memory()
	if t.discarded {
		memory = 0
	}
	if owner != t.owner {
		t.service.memory.Add(t.owner, -t.charged)
		t.owner, t.charged = owner, 0
	}
	t.service.memory.Add(owner, memory-t.charged)
	t.charged = memory
}

// catchUp brings the book up to the end of the topic. It reports whether it has seen a record at each new offset.
func (t *topic) catchUp(reader *broker.Caller) (complete bool, err error) {
	topics := t.service.broker.Catalog
	view, err := topics.View(t.number)
	if err != nil {
		return false, t.service.broker.Error(err)
	}
	schedule, _ := catalog.ScheduleOf(topics, t.number)
	defer t.change(func() { t.charge(ownerOf(schedule)) })
	// The last stable offset of a node that has lost its log can be below the book's.
	book, stable := &t.book, max(view.LastStableOffset, t.book.stable)
	if len(book.undecided) > 0 {
		decided := broker.Span{From: book.stable, End: min(stable, book.next), Committed: true}
		if planted.Bug("aborted replacement applied") {
			decided.Committed = false
		}
		err = t.read(reader, decided, batch.Transactional, func(r *batch.Record, _ bool) { book.applyCommitted(r) })
		if err != nil {
			return false, err
		}
	}
	if stable > book.stable {
		t.change(func() { book.settle(stable) })
	}

	missing := view.End - min(book.next, view.End)
	for _, span := range []broker.Span{{End: stable, Committed: true}, {End: view.End}} {
		span.From = book.next
		err = t.read(reader, span, nil, func(r *batch.Record, transactional bool) {
			if transactional && !span.Committed {
				book.noteOpen(r)
			} else {
				book.apply(r)
			}
			book.next = r.Offset + 1
			missing--
		})
		if err != nil {
			return false, err
		}
		t.change(func() { book.next = max(book.next, span.End) })
	}
	return missing == 0, nil
}

// ownerOf returns the user whose memory quota a schedule topic counts against.
func ownerOf(s catalog.Schedule) string { return cmp.Or(auth.Delegated(s.Author).Name, "@server") }

// read calls visit, with t.mu held, for the topic's records in a span. If wanted is not nil, it selects the batches.
func (t *topic) read(
	reader *broker.Caller, span broker.Span, wanted func(body []byte) bool, visit func(r *batch.Record, transactional bool),
) error {
	span.Partition, span.Bytes = broker.Numbered(t.number), readBytes
	return broker.EachBatch(reader, span, func(b *batch.Framed) error {
		if wanted != nil && !wanted(b.Body) {
			return nil
		}
		records, err := reader.OpenBatch(b)
		if err != nil {
			return err
		}
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.discarded {
			return errDiscarded
		}
		var r batch.Record
		for {
			if more, err := records.Next(&r); !more || err != nil {
				return err
			}
			if span.From <= r.Offset && r.Offset < span.End {
				visit(&r, batch.Transactional(b.Body))
			}
		}
	})
}
