package limit

import (
	"context"
	"net"
	"runtime"
	"time"
)

const (
	// GrowthFactor is the memory for an answer as a multiple of its size. While its buffer grows, the old and the new one exist.
	GrowthFactor = 3
	// TextFactor is the memory for a string of a request as a multiple of its length: it is copied, and the answer often repeats it.
	TextFactor = 1 + GrowthFactor
	// FlushBytes is the size at which a connection writes its gathered answers, even if more requests have arrived. MaxCopy is
	// the longest value or batch that it copies into them; it writes longer ones from the mapped file. Both are bytes.
	FlushBytes = 64 << 10
	MaxCopy    = 16 << 10

	// watchInterval is the time between two checks whether the client of a waiting request is gone.
	watchInterval = time.Second
	// turnTime is how long a connection begins requests before it needs a new turn.
	turnTime = time.Millisecond
)

// Meter pays for the requests of one connection, one request at a time: with memory, with turns on the processors, and with
// places at gates. docs/internals/memory.md has the design. Its errors are faults, or those of BeforeWait. Its methods must not be called
// concurrently.
type Meter struct {
	// BeforeWait is called before each wait. It sends the answers to earlier requests, and frees their buffers. Gone reports
	// whether the client has closed the connection; it is called from other goroutines. By default, both do nothing.
	BeforeWait func() error
	Gone       func() bool
	// Account has all memory of the connection, also that of the protocol's buffers.
	Account *Account
	// Client is the address of the connection's client, or nil.
	Client net.Addr

	limits  *Limits
	request int           // bytes until the current request is answered
	batch   int           // bytes for a decompressed batch
	turnEnd time.Duration // since Limits.Started

	session      int // bytes of Limits.Sessions
	sessionOwner string
}

// NewMeter returns a meter without memory. The caller must close it.
func (l *Limits) NewMeter(owner string) *Meter {
	return &Meter{
		limits: l, Account: l.Requests.Open(owner),
		BeforeWait: func() error { return nil }, Gone: func() bool { return false },
	}
}

// Owner returns the name under which the connection uses the limits: its user, or else its address.
func (m *Meter) Owner() string { return m.Account.owner }

// Take takes n bytes until the current request is answered. It waits until they are free.
func (m *Meter) Take(n int) error {
	if err := m.Acquire(n); err != nil {
		return err
	}
	m.request += n
	return nil
}

// TryTake is like Take, but does not wait.
func (m *Meter) TryTake(n int) bool {
	free := m.Account.TryTake(int64(n))
	if free {
		m.request += n
	}
	return free
}

// Acquire is like Take, for memory that the caller gives back to the account itself.
func (m *Meter) Acquire(n int) error {
	if m.Account.TryTake(int64(n)) {
		return nil
	}
	if err := m.BeforeWait(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(m.limits.Stopping, m.limits.Timeouts.Frame)
	defer cancel()
	return m.Account.Take(ctx, int64(n))
}

// Taken returns the bytes that the current request has taken.
func (m *Meter) Taken() int { return m.request }

// FreeSpace returns how many more bytes the current request may take.
func (m *Meter) FreeSpace() int { return int(m.limits.Plan.Request) - m.request }

// Keep gives back the memory of the current request, except for n bytes.
func (m *Meter) Keep(n int) {
	if n < m.request {
		m.Account.GiveBack(int64(m.request - n))
		m.request = n
	}
}

// ReserveBatch takes n bytes for the decompression of a batch, in place of those for the previous batch. It also ends long
// work that keeps memory from other requests.
func (m *Meter) ReserveBatch(n int) error {
	m.FreeBatch()
	if err := m.Account.Err(); err != nil {
		return err
	}
	if err := m.Acquire(n); err != nil {
		return err
	}
	m.batch = n
	return nil
}

// FreeBatch gives back the memory of ReserveBatch.
func (m *Meter) FreeBatch() {
	m.Account.GiveBack(int64(m.batch))
	m.batch = 0
}

// FreeRequest gives back all memory of a request that is answered.
func (m *Meter) FreeRequest() {
	m.FreeBatch()
	m.Keep(0)
}

// HoldSession sets the bytes that the connection's fetch session needs between requests. If they are not free, it returns false,
// and the connection holds none. It does not wait.
func (m *Meter) HoldSession(n int) bool {
	if n == m.session {
		return true
	}
	m.limits.Sessions.Add(m.sessionOwner, -int64(m.session))
	m.session, m.sessionOwner = 0, m.Owner()
	if m.limits.Sessions.Take(m.sessionOwner, int64(n)) {
		m.session = n
	}
	return m.session == n
}

// Close gives back all memory.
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

// EnterScan waits until the owner may begin a request that visits all topics or members, or searches a partition. It gives up
// like a wait for memory, and if the client has gone.
func (m *Meter) EnterScan() (leave func(), err error) { return m.enter(m.limits.Scans) }

// TryEnterScan is like EnterScan, but does not wait.
func (m *Meter) TryEnterScan() (leave func(), entered bool) {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	leave, err := m.limits.Scans.Enter(ended, m.Account.owner)
	return leave, err == nil
}

// EnterChange is like EnterScan, for a change of topics or users.
func (m *Meter) EnterChange() (leave func(), err error) { return m.enter(m.limits.Changes) }

func (m *Meter) enter(g *Semaphore) (leave func(), err error) {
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
	return m.limits.Enter(ctx, g, m.Account.owner)
}

// TakeTimeSlice lets other goroutines run first, if the connection's turn is over. Go's scheduler gives each goroutine 10 ms, so a
// thousand busy connections would otherwise delay the node's heartbeats by seconds.
func (m *Meter) TakeTimeSlice() {
	l := m.limits
	if m.hasTurn() {
		return
	}
	_ = m.BeforeWait() // the connection's next write fails, too
	if leave, err := l.TimeSlices.Enter(l.Aborted, m.Account.owner); err == nil {
		runtime.Gosched()
		leave()
	}
	m.turnEnd = time.Since(l.Started) + turnTime
}

// Yield takes a turn in the middle of a long request, unless memory is scarce. The request keeps its memory while it waits, so
// hundreds of them would otherwise fill the budget.
func (m *Meter) Yield() {
	if m.hasTurn() {
		return
	}
	if taken, size := m.limits.Requests.Usage(); taken <= size/2 && !m.Account.InTheWay() {
		m.TakeTimeSlice()
	}
}

func (m *Meter) hasTurn() bool { return time.Since(m.limits.Started) < m.turnEnd }

// PauseTimeSlice stops the clock of the connection's turn, before a wait in which it needs hardly any processor time. Otherwise a client that
// awaits each response would need a new turn for each request. Pass the result to [Meter.ResumeTimeSlice] after the wait.
func (m *Meter) PauseTimeSlice() (left time.Duration) {
	return m.turnEnd - time.Since(m.limits.Started)
}

// ResumeTimeSlice continues the turn that [Meter.PauseTimeSlice] has paused.
func (m *Meter) ResumeTimeSlice(left time.Duration) { m.turnEnd = time.Since(m.limits.Started) + left }
