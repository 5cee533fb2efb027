package limit

import (
	"context"
	"net"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/server/internal/slow"
)

const (
	// GrowthFactor is the memory for a response as a multiple of its size. While its buffer grows, the old and the new
	// one exist.
	GrowthFactor = 3
	// TextFactor is the memory for a string of a request as a multiple of its length: it is copied, and the response
	// often repeats it.
	TextFactor = 1 + GrowthFactor
	// FlushBytes is the number of buffered response bytes at which a connection writes them, even if more requests have
	// arrived.
	FlushBytes = 64 << 10
	// MaxCopy is the size, in bytes, of the largest value or batch that is copied into the response buffer. Larger ones
	// are written directly from the memory-mapped segment.
	MaxCopy = 16 << 10

	// watchInterval is the time between two checks whether the client of a waiting request is gone.
	watchInterval = time.Second
	// timeSlice is how long a connection may keep starting requests before it yields the processor to others.
	timeSlice = time.Millisecond
)

// Meter accounts for the resources that one connection uses, one request at a time: memory, processor time, and slots
// in the per-user semaphores. docs/internals/memory.md has the design. Its errors are of type errcode.Error, or come
// from BeforeWait. Its methods must not be called concurrently.
type Meter struct {
	// BeforeWait is called before each wait. It sends the responses to earlier requests, and frees their buffers. Gone
	// reports whether the client has closed the connection; it is called from other goroutines. By default, both do
	// nothing.
	BeforeWait func() error
	Gone       func() bool
	// Account has all memory of the connection, also that of the protocol's buffers.
	Account *Account
	// Client is the address of the connection's client, or nil.
	Client net.Addr
	// ClientID is the id that a Kafka client has given itself. PrepaidBytes is how much of the connection's next append
	// has already been charged to the client's byte rate.
	ClientID     string
	PrepaidBytes int
	WasThrottled bool        // a request of the connection has waited for its byte rate
	NoResponse   bool        // the current request has acks=0
	HungUp       atomic.Bool // the server has closed the connection
	// ExtendAuth postpones the expiry of the client's token by the time that a request has waited for its byte rate.
	ExtendAuth func(time.Duration)
	// Timer finds out for what the current request waits.
	Timer slow.Timer

	limits       *Limits
	requestBytes int           // bytes reserved for the current request
	batchBytes   int           // bytes for a decompressed batch
	timeSliceEnd time.Duration // a reading of Meter.now

	sessionBytes int    // reserved for the connection's fetch session
	sessionOwner string // the user or client address that the fetch session is charged to
}

// NewMeter returns a meter that tracks one connection's use of resources, and charges it to owner, a user or client
// address. The caller must close it.
func (l *Limits) NewMeter(owner string) *Meter {
	return &Meter{
		limits: l, Account: l.Requests.Open(owner),
		BeforeWait: func() error { return nil }, Gone: func() bool { return false },
		ExtendAuth: func(time.Duration) {},
	}
}

// Owner returns the name under which the connection uses the limits: its user, or else its address.
func (m *Meter) Owner() string { return m.Account.owner }

// Take reserves n bytes of memory until the end of the current request. It waits for them if necessary.
func (m *Meter) Take(n int) error {
	if err := m.Acquire(n); err != nil {
		return err
	}
	m.requestBytes += n
	return nil
}

// TryTake reserves n bytes of memory until the end of the current request, if that is possible without waiting. It
// reports whether it did.
func (m *Meter) TryTake(n int) bool {
	free := m.Account.TryTake(int64(n))
	if free {
		m.requestBytes += n
	}
	return free
}

// Acquire reserves n bytes like Take, but they outlast the request: the caller must release them with
// [Account.GiveBack].
func (m *Meter) Acquire(n int) error {
	if m.Account.TryTake(int64(n)) {
		return nil
	}
	if err := m.BeforeWait(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(m.limits.Stopping, m.limits.Timeouts.Frame)
	defer cancel()
	defer m.Timer.Begin(slow.Queue).End()
	return m.Account.Take(ctx, int64(n))
}

// Adopt makes n bytes from [Meter.Acquire] a part of the current request's memory.
func (m *Meter) Adopt(n int) { m.requestBytes += n }

// Taken returns the bytes that the current request has taken.
func (m *Meter) Taken() int { return m.requestBytes }

// Remaining returns how many more bytes the current request may reserve before it reaches the limit for one request.
func (m *Meter) Remaining() int { return int(m.limits.Plan.Request) - m.requestBytes }

// Keep shrinks the current request's memory reservation to at most n bytes, and releases the rest.
func (m *Meter) Keep(n int) {
	if n < m.requestBytes {
		m.Account.GiveBack(int64(m.requestBytes - n))
		m.requestBytes = n
	}
}

// ReserveBatch reserves n bytes for decompressing a batch, and releases those of the previous batch. It fails if the
// request has held memory for too long while others need it, which stops long loops over batches.
func (m *Meter) ReserveBatch(n int) error {
	m.FreeBatch()
	if err := m.Account.Err(); err != nil {
		return err
	}
	if err := m.Acquire(n); err != nil {
		return err
	}
	m.batchBytes = n
	return nil
}

// FreeBatch releases the memory that ReserveBatch has reserved for decompressing a batch.
func (m *Meter) FreeBatch() {
	m.Account.GiveBack(int64(m.batchBytes))
	m.batchBytes = 0
}

// FreeRequest releases all memory of the current request, once it is finished.
func (m *Meter) FreeRequest() {
	m.FreeBatch()
	m.Keep(0)
}

// HoldSession sets the memory reserved for the connection's fetch session to n bytes. If that much is not available, it
// releases the old reservation too, and returns false. It does not wait.
func (m *Meter) HoldSession(n int) bool {
	if n == m.sessionBytes {
		return true
	}
	m.limits.Sessions.Add(m.sessionOwner, -int64(m.sessionBytes))
	m.sessionBytes = 0
	m.sessionOwner = m.Owner()
	if m.limits.Sessions.Take(m.sessionOwner, int64(n)) {
		m.sessionBytes = n
	}
	return m.sessionBytes == n
}

// Close releases all memory of the connection, including that of its fetch session.
func (m *Meter) Close() {
	m.HoldSession(0)
	m.Account.Close()
}

// Watch returns a context for a long wait. It ends with parent, or soon after the client has closed the connection.
func (m *Meter) Watch(parent context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(parent)
	var check func()
	check = func() {
		if ctx.Err() != nil || m.Gone() {
			cancel()
			return
		}
		time.AfterFunc(watchInterval, check)
	}
	first := time.AfterFunc(watchInterval, check)
	return ctx, func() {
		first.Stop()
		cancel()
	}
}

// EnterScan acquires one of the user's [MaxScans] slots for slow requests, such as listing all topics or searching a
// partition. The caller must call leave. The wait fails after a timeout, if the client disconnects, or if other
// requests need this one's memory.
func (m *Meter) EnterScan() (leave func(), err error) { return m.enter(m.limits.Scans) }

// TryEnterScan acquires one of the user's [MaxScans] slots for slow requests, if one is free now. If so, the caller
// must call leave.
func (m *Meter) TryEnterScan() (leave func(), entered bool) {
	leave, err := m.limits.Scans.Enter(withoutWaiting, m.Account.owner)
	return leave, err == nil
}

// EnterChange acquires one of the user's [MaxChanges] slots for changing topics or users. It waits like EnterScan.
func (m *Meter) EnterChange() (leave func(), err error) { return m.enter(m.limits.Changes) }

// enter acquires a slot of a per-user semaphore for the connection's user. It gives up after a timeout, when the server
// stops, when the client disconnects, or when other requests need this connection's memory.
func (m *Meter) enter(slots *Semaphore) (leave func(), err error) {
	if err := m.Account.Err(); err != nil { // the request has taken too long already
		return nil, err
	}
	if err := m.BeforeWait(); err != nil {
		return nil, err
	}
	timeout, stop := context.WithTimeout(m.limits.Stopping, m.limits.Timeouts.Frame)
	defer stop()
	ctx, cancel := m.Watch(timeout)
	defer cancel()
	m.Account.OnEviction(cancel)
	defer m.Account.OnEviction(nil)
	defer m.Timer.Begin(slow.Queue).End()
	return m.limits.Enter(ctx, slots, m.Account.owner)
}

// StartRequest starts the timer of a request, and is otherwise like [Meter.TakeTimeSlice]. Both share one reading of
// the clock.
func (m *Meter) StartRequest() {
	m.Timer.Start()
	if now := time.Duration(m.Timer.LastReading()); now == 0 || now >= m.timeSliceEnd {
		m.TakeTimeSlice()
	}
}

// now reads the clock of the requests' timers, if there is one.
func (m *Meter) now() time.Duration {
	if log := m.limits.Slow; log != nil {
		return time.Duration(log.Now())
	}
	return time.Since(m.limits.Started)
}

// TakeTimeSlice lets other goroutines run first, if the connection's time slice is over. Go's scheduler gives each
// goroutine 10 ms, so a thousand busy connections would otherwise delay the node's heartbeats by seconds.
func (m *Meter) TakeTimeSlice() {
	l := m.limits
	if m.inTimeSlice() {
		return
	}
	// Send the buffered responses before yielding.
	_ = m.BeforeWait() // the connection's next write fails, too
	defer m.Timer.Begin(slow.Queue).End()
	// The semaphore limits how many of one user's connections wait in Go's run queue at a time.
	if leave, err := l.TimeSlices.Enter(l.Aborted, m.Account.owner); err == nil {
		runtime.Gosched()
		leave()
	}
	m.timeSliceEnd = m.now() + timeSlice
}

// Yield lets other connections run in the middle of a long request, if this one's time slice is over. It does nothing
// while memory is scarce, because a request keeps its memory while it waits, and hundreds of them would fill the
// budget.
func (m *Meter) Yield() {
	if m.inTimeSlice() {
		return
	}
	taken, size := m.limits.Requests.Usage()
	memoryIsScarce := taken > size/2 || m.Account.BlocksWaiters()
	if !memoryIsScarce {
		m.TakeTimeSlice()
	}
}

// inTimeSlice reports whether the connection may keep running without yielding the processor.
func (m *Meter) inTimeSlice() bool { return m.now() < m.timeSliceEnd }

// PauseTimeSlice returns how much longer the connection may run before it must yield the processor. Call it before
// waiting for the client, and pass the result to [Meter.ResumeTimeSlice] afterwards, so that the wait does not count.
// Otherwise a client that awaits each response would have to yield before each request.
func (m *Meter) PauseTimeSlice() (left time.Duration) {
	return m.timeSliceEnd - m.now()
}

// ResumeTimeSlice lets the connection run for the remaining time, a result of [Meter.PauseTimeSlice], before it must
// yield the processor to other connections.
func (m *Meter) ResumeTimeSlice(remaining time.Duration) {
	m.timeSliceEnd = m.now() + remaining
}

// ShownMemory is the approximate memory, in bytes, for an item of a list in a response, such as a topic or a partition.
const ShownMemory = 600
