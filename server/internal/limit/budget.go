package limit

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

// Allowance is the memory, in bytes, that each account may use without the budget. So small requests never wait.
const Allowance = 8 << 10

// An account that holds memory is overdue after these times. The budget evicts overdue accounts, but only while others wait.
const (
	// clientPatience is how long a client may send and read nothing. It regains this time as it moves bytes, at a rate at
	// which all memory of its account would move in transferTime.
	clientPatience = time.Second
	transferTime   = 10 * time.Second
	// waitPatience is how long an account may wait for more memory.
	waitPatience = 5 * time.Second
	// workPatience is how long the server may work on a request.
	workPatience = 10 * time.Second
	// evictInterval is the time between two searches for overdue accounts.
	evictInterval = 100 * time.Millisecond
)

// Errors of [Account.Take].
var (
	// ErrExhausted reports that the request got no memory in time, or has kept its memory from other requests for too long.
	ErrExhausted = errcode.New(errcode.Overloaded, "the server has no free memory for this request")
	// ErrTooLarge is wrapped by the error for a request that needs more memory than any request may have.
	ErrTooLarge = errors.New("the request needs too much memory")
)

// Budget shares memory among the requests of all connections. Each connection has an [Account]. The methods of a budget may
// be called concurrently.
//
// Requests take memory in steps, so they could all wait for each other. To prevent that, one account at a time has the
// overdraft: it gets all memory that it asks for, in addition to the budget. This is also how requests run that are
// larger than the budget.
type Budget struct {
	// Delayed counts the times that a request had to wait, Evicted the overdue accounts that lost their memory, and TooLarge
	// the refusals with ErrTooLarge.
	Delayed, Evicted, TooLarge Counter

	most int64

	mu        sync.Mutex
	shares    shares
	holders   map[*Account]struct{}
	waiters   []*Account // the oldest first
	overdraft *Account   // nil: it is free
	lastOwner string     // of the overdraft
	revoked   bool       // the account with the overdraft was evicted
	returned  time.Time  // when an account last returned the overdraft without that
	evicting  bool       // a timer will call evictOverdue
}

// NewBudget returns a budget of size bytes. An account can have at most most bytes. So all accounts together have at
// most size+most bytes, besides their allowances.
func NewBudget(size, most int64) *Budget {
	return &Budget{most: most, shares: shares{size: size}, holders: map[*Account]struct{}{}}
}

// Usage returns the bytes that accounts have taken, and the size of the budget. With the overdraft, taken can be larger.
func (b *Budget) Usage() (taken, size int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	taken = b.shares.taken
	if b.overdraft != nil {
		taken += b.overdraft.overdrawn
	}
	return taken, b.shares.size
}

// Account is the memory of one connection. Its methods must not be called concurrently.
type Account struct {
	budget   *Budget
	used     int64
	patience time.Duration // the remainder of clientPatience

	// The budget's mutex guards these. Other goroutines change charged and overdrawn only while the account waits.
	owner     string
	charged   int64 // bytes within the budget
	overdrawn int64 // bytes beyond it
	wanted    int64
	woken     chan struct{} // closed when the account is no longer a waiter
	due       time.Time
	interrupt func() // called at an eviction: see AwaitClient and OnEviction; may be nil
	evicted   bool
}

// Open returns an account without memory. owner names the user whose share it uses.
func (b *Budget) Open(owner string) *Account { return &Account{budget: b, owner: owner} }

// SetOwner changes the owner of the account and its memory.
func (a *Account) SetOwner(owner string) {
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	b.shares.add(a.owner, -a.charged)
	b.shares.add(owner, a.charged)
	a.owner = owner
}

// held returns the bytes that the budget has granted.
func (a *Account) held() int64 { return a.charged + a.overdrawn }

// Charged reports whether the account has more memory than its allowance.
func (a *Account) Charged() bool { return a.held() > 0 }

// TryTake takes n bytes if they are free now, without the overdraft.
func (a *Account) TryTake(n int64) bool {
	if a.used+n > a.held()+Allowance {
		b := a.budget
		b.mu.Lock()
		defer b.mu.Unlock()
		a.wanted = a.used + n - a.held()
		if a.evicted || a.used+n > b.most || !b.charge(a) {
			return false
		}
	}
	a.used += n
	return true
}

// TryTakeSpare is like [Account.TryTake], for memory that a request can do without. It leaves three quarters of the budget free.
func (a *Account) TryTakeSpare(n int64) bool {
	taken, size := a.budget.Usage()
	return taken+n <= size/4 && a.TryTake(n)
}

// Take takes n bytes, and waits until they are free. The error is [ErrExhausted] if ctx ends first or the account is
// evicted, or it wraps [ErrTooLarge].
func (a *Account) Take(ctx context.Context, n int64) error {
	if a.TryTake(n) {
		return nil
	}
	b := a.budget
	if a.used+n > b.most {
		b.TooLarge.Add()
		return errcode.New(errcode.TooLarge, "%w: %d bytes, but the limit is %d; send smaller requests, or raise --max-memory", ErrTooLarge, a.used+n, b.most)
	}
	if err := a.Err(); err != nil {
		return err
	}
	before := a.held()
	a.wait(ctx)
	if a.held() == before {
		return ErrExhausted
	}
	a.used += n
	return nil
}

// wait waits until the account has got the bytes that it wants, or is evicted, or ctx ends.
func (a *Account) wait(ctx context.Context) {
	b, woken := a.budget, make(chan struct{})
	b.mu.Lock()
	defer b.mu.Unlock()
	workLeft := workPatience
	if a.Charged() {
		workLeft = time.Until(a.due)
	}
	a.woken, a.due = woken, time.Now().Add(waitPatience)
	b.waiters = append(b.waiters, a)
	if b.charge(a) { // nothing has changed for the others, of which there can be thousands
		b.wake(a)
	}
	b.lendOverdraft()
	if a.woken != nil {
		b.Delayed.Add()
		b.evictOverdue()
		b.mu.Unlock()
		select {
		case <-woken:
		case <-ctx.Done():
		}
		b.mu.Lock()
		b.wake(a)
	}
	a.due = time.Now().Add(workLeft)
}

// GiveBack returns n bytes that the account has taken.
func (a *Account) GiveBack(n int64) {
	a.used -= n
	if n == 0 || !a.Charged() {
		return
	}
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	keep := min(a.used, a.held())
	if a.used <= Allowance {
		keep, a.evicted = 0, false
		delete(b.holders, a)
	}
	// A busy connection may always keep the beginning of its next request. That must not keep the overdraft from others.
	charged := min(keep, a.charged)
	if keep-charged <= min(b.shares.size-b.shares.taken, b.shares.size/64) {
		charged = keep
	}
	b.shares.add(a.owner, charged-a.charged)
	a.charged, a.overdrawn = charged, keep-charged
	if b.overdraft == a && a.overdrawn == 0 {
		if !b.revoked {
			b.returned = time.Now()
		}
		b.overdraft, b.revoked = nil, false
	}
	b.dispatch()
}

// Close returns all memory of the account.
func (a *Account) Close() { a.GiveBack(a.used) }

// Err returns [ErrExhausted] if the account was evicted, until it has returned its memory. Long work must check it, and end.
func (a *Account) Err() error {
	if !a.Charged() {
		return nil
	}
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	if a.evicted {
		return ErrExhausted
	}
	return nil
}

// InTheWay reports whether the account has the overdraft while others wait. It must then not wait for anything that it can do without.
func (a *Account) InTheWay() bool {
	if !a.Charged() {
		return false
	}
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.overdraft == a && len(b.waiters) > 0
}

// OnEviction makes the budget call interrupt, which must not block, if the account is or gets evicted. OnEviction(nil) removes the
// function. Unlike [Account.AwaitClient], it does not change when the account is overdue.
func (a *Account) OnEviction(interrupt func()) {
	if !a.Charged() {
		return
	}
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	a.interrupt = interrupt
	if a.evicted && interrupt != nil {
		interrupt()
	}
}

// AwaitClient says that the connection waits for its client, or for something that the client has asked it to wait for, until
// the call of [Account.Resume]. If the account is evicted in that time, the budget calls interrupt, which must end the
// wait, and must not block.
func (a *Account) AwaitClient(interrupt func()) {
	if !a.Charged() {
		return
	}
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	a.due, a.interrupt, a.evicted = time.Now().Add(a.patience), interrupt, false
}

// Resume ends a wait for the client, in which the client has sent or read this many bytes.
func (a *Account) Resume(moved int) {
	if !a.Charged() {
		return
	}
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	now := time.Now()
	earned := time.Duration(min(int64(moved), a.held())) * transferTime / time.Duration(a.held())
	a.patience = min(clientPatience, max(a.due.Sub(now), 0)+earned)
	a.due, a.interrupt, a.evicted = now.Add(workPatience), nil, false
}

// charge grants the bytes that an account wants if they fit into the budget, or if the account has the overdraft. They fit
// if the owner's share then still has room for a second request of this size, so that large requests leave room for small ones.
// The caller holds b.mu.
func (b *Budget) charge(a *Account) bool {
	first := !a.Charged()
	switch {
	case b.shares.fits(a.owner, a.wanted, a.held()+a.wanted):
		b.shares.add(a.owner, a.wanted)
		a.charged += a.wanted
	case b.overdraft == a:
		a.overdrawn += a.wanted
	default:
		return false
	}
	if first {
		b.holders[a] = struct{}{}
		a.due, a.patience = time.Now().Add(workPatience), clientPatience
	}
	return true
}

// dispatch grants free memory to the newest waiters, so that a new request does not wait behind a flood. The caller holds b.mu.
func (b *Budget) dispatch() {
	for i := len(b.waiters) - 1; i >= 0; i-- {
		if a := b.waiters[i]; b.charge(a) {
			b.wake(a)
		}
	}
	b.lendOverdraft()
}

// lendOverdraft gives a free overdraft to the oldest waiter, so that none starves, but prefers another owner than the last one.
// The caller holds b.mu.
func (b *Budget) lendOverdraft() {
	if b.overdraft != nil || len(b.waiters) == 0 {
		return
	}
	a := b.waiters[max(slices.IndexFunc(b.waiters, func(w *Account) bool { return w.owner != b.lastOwner }), 0)]
	b.overdraft, b.lastOwner = a, a.owner
	b.charge(a)
	b.wake(a)
}

// wake removes an account from the waiters, if it is one. The caller holds b.mu.
func (b *Budget) wake(a *Account) {
	if a.woken == nil {
		return
	}
	close(a.woken)
	a.woken = nil
	i := slices.Index(b.waiters, a)
	b.waiters = slices.Delete(b.waiters, i, i+1)
}

// evictOverdue makes room for the waiters, now and again every evictInterval. It evicts the account with the overdraft, and
// accounts of the owner that holds the most until half of the budget is free, if they are overdue. The caller holds b.mu.
func (b *Budget) evictOverdue() {
	if b.evicting || len(b.waiters) == 0 {
		return
	}
	b.evicting = true
	time.AfterFunc(evictInterval, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.evicting = false
		b.evictOverdue()
	})
	now, largest := time.Now(), ""
	for owner, n := range b.shares.byOwner {
		if n > b.shares.byOwner[largest] {
			largest = owner
		}
	}
	// If an owner's requests wait only for each other, and their queue moves, evicting them would only make clients send them again.
	patient := now.Sub(b.returned) < waitPatience && !slices.ContainsFunc(b.waiters, func(w *Account) bool { return w.owner != largest })
	excess := b.shares.taken - b.shares.size/2
	for a := range b.holders {
		if now.Before(a.due) || patient && a.woken != nil || a != b.overdraft && (a.owner != largest || excess <= 0) {
			continue
		}
		excess -= a.charged
		if a.evicted {
			continue
		}
		a.evicted, b.revoked = true, b.revoked || a == b.overdraft
		b.Evicted.Add()
		b.wake(a)
		if a.interrupt != nil {
			a.interrupt()
		}
	}
}
