package limit

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

// Allowance is the memory, in bytes, that each connection may use without drawing on the shared [Budget], so that small
// requests never wait.
const Allowance = 8 << 10

// A connection's account is overdue if it holds memory for longer than these times. While other requests are waiting
// for memory, the budget evicts overdue accounts: it interrupts their requests, so that they release their memory.
const (
	// clientPatience is how long a client may keep the server waiting while its request holds memory. Sending or
	// reading earns that time back: if the request holds 100 MiB, each MiB earns 1/100 of transferTime.
	clientPatience = time.Second
	transferTime   = 10 * time.Second
	// waitPatience is how long a request that holds memory may wait for more before it can be evicted.
	waitPatience = 5 * time.Second
	// workPatience is how long the server may work on a request that holds memory before it can be evicted.
	workPatience = 10 * time.Second
	// evictInterval is the time between two searches for requests that have held their memory for too long.
	evictInterval = 100 * time.Millisecond
)

// Errors of [Account.Take].
var (
	// ErrExhausted reports that the request got no memory in time, or has kept its memory from other requests for too
	// long.
	ErrExhausted = errcode.New(errcode.Overloaded, "the server has no free memory for this request")
	// ErrTooLarge is wrapped by the error for a request that needs more memory than any request may have.
	ErrTooLarge = errors.New("the request needs too much memory")
)

// Budget shares memory among the requests of all connections. Each connection has an [Account]. The methods of a budget
// may be called concurrently.
//
// Requests reserve memory in steps, so they could deadlock, each holding some and waiting for more. To prevent that,
// one account at a time has the "overdraft": the permission to exceed the budget. The overdraft also lets requests run
// that are larger than the whole budget.
type Budget struct {
	// Delayed counts the times that a request had to wait, Evicted the overdue accounts that lost their memory, and
	// TooLarge the refusals with ErrTooLarge.
	Delayed, Evicted, TooLarge Counter

	maxPerAccount int64 // in bytes

	mu                  sync.Mutex
	shares              shares
	holders             map[*Account]struct{}
	waiters             []*Account // the oldest first
	overdraft           *Account   // the account that may exceed the budget, or nil
	lastOwner           string     // the owner that was last given the overdraft
	overdraftEvicted    bool       // the account with the overdraft was evicted
	overdraftReturnedAt time.Time  // when an account last returned the overdraft without being evicted
	evicting            bool       // a timer will call evictOverdue
}

// NewBudget returns a budget of size bytes, in which one account can hold at most maxPerAccount bytes. One account at a
// time may exceed the budget, so the total is at most size+maxPerAccount, plus [Allowance] for each account.
func NewBudget(size, maxPerAccount int64) *Budget {
	return &Budget{maxPerAccount: maxPerAccount, shares: shares{size: size}, holders: map[*Account]struct{}{}}
}

// Usage returns the reserved bytes and the size of the budget. taken can be larger than size, because one account at a
// time may exceed the budget.
func (b *Budget) Usage() (taken, size int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	taken = b.shares.taken
	if b.overdraft != nil {
		taken += b.overdraft.overdrawn
	}
	return taken, b.shares.size
}

// Account tracks the memory that one connection has reserved from a [Budget]. If it holds memory for too long while
// others wait, it is evicted: its request is interrupted, and must release the memory. Its methods must not be called
// concurrently.
type Account struct {
	budget   *Budget
	used     int64         // bytes reserved
	patience time.Duration // how much longer the client may send and read nothing while it holds memory

	// The budget's mutex guards these. Other goroutines change charged and overdrawn only while the account waits.
	owner       string        // the user or client address that the memory counts against
	charged     int64         // bytes within the budget
	overdrawn   int64         // bytes beyond it
	wanted      int64         // additional bytes that the account is asking for
	woken       chan struct{} // closed when the account is no longer a waiter
	evictableAt time.Time     // when the account becomes eligible for eviction
	interrupt   func()        // called at an eviction: see AwaitClient and OnEviction; may be nil
	evicted     bool
}

// Open returns an empty account. owner is the user or client address whose share of the budget it uses.
func (b *Budget) Open(owner string) *Account { return &Account{budget: b, owner: owner} }

// SetOwner makes the account's memory count towards the share of another user or client address, for example after the
// client has authenticated.
func (a *Account) SetOwner(owner string) {
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	b.shares.add(a.owner, -a.charged)
	b.shares.add(owner, a.charged)
	a.owner = owner
}

// granted returns the bytes that the budget has granted to the account, including any beyond the budget's size.
func (a *Account) granted() int64 { return a.charged + a.overdrawn }

// Charged reports whether the account holds memory from the shared budget, because it has outgrown its free
// [Allowance].
func (a *Account) Charged() bool { return a.granted() > 0 }

// TryTake reserves n bytes if that is possible without waiting, and reports whether it did.
func (a *Account) TryTake(n int64) bool {
	// Each account may use Allowance bytes on top of what it has from the shared budget. Beyond that, it must ask for
	// more.
	if a.used+n > a.granted()+Allowance {
		b := a.budget
		b.mu.Lock()
		defer b.mu.Unlock()
		a.wanted = a.used + n - a.granted()
		if a.evicted || a.used+n > b.maxPerAccount || !b.charge(a) {
			return false
		}
	}
	a.used += n
	return true
}

// TryTakeSpare is like [Account.TryTake], for optional memory. It succeeds only if three quarters of the budget stay
// free.
func (a *Account) TryTakeSpare(n int64) bool {
	taken, size := a.budget.Usage()
	return taken+n <= size/4 && a.TryTake(n)
}

// Take reserves n bytes, and waits for them if necessary. It returns [ErrExhausted] if ctx ends first, or if the
// account is evicted for holding memory too long. The error wraps [ErrTooLarge] if no request may have that much.
func (a *Account) Take(ctx context.Context, n int64) error {
	if a.TryTake(n) {
		return nil
	}
	b := a.budget
	if a.used+n > b.maxPerAccount {
		b.TooLarge.Add()
		return errcode.New(errcode.TooLarge,
			"%w: %d bytes, but the limit is %d; send smaller requests, or raise --max-memory",
			ErrTooLarge, a.used+n, b.maxPerAccount)
	}
	if err := a.Err(); err != nil {
		return err
	}
	// TryTake has stored the missing bytes in a.wanted. If the grant has not grown after the wait, the wait has failed.
	before := a.granted()
	a.wait(ctx)
	if a.granted() == before {
		return ErrExhausted
	}
	a.used += n
	return nil
}

// wait blocks until the budget grants a.wanted more bytes of memory, or ctx ends. It also returns if the account is
// evicted, that is, told to release the memory that it already holds.
func (a *Account) wait(ctx context.Context) {
	b, woken := a.budget, make(chan struct{})
	b.mu.Lock()
	defer b.mu.Unlock()
	// A request may work for workPatience while it holds memory, and can then be evicted (at a.evictableAt). Waiting
	// has its own limit, waitPatience. So save the working time that is left, and restore it at the end.
	workLeft := workPatience
	if a.Charged() {
		workLeft = time.Until(a.evictableAt)
	}
	a.woken, a.evictableAt = woken, time.Now().Add(waitPatience)
	b.waiters = append(b.waiters, a)
	// Try to grant the memory at once. Do not retry the other waiters: there can be thousands, and no memory was freed.
	if b.charge(a) {
		b.wake(a)
	}
	// One waiter at a time may exceed the budget, so that waiters cannot deadlock.
	b.lendOverdraft()
	if a.woken != nil {
		// b.wake has not cleared a.woken, so the account has not got the memory, and really has to wait.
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
	a.evictableAt = time.Now().Add(workLeft)
}

// GiveBack releases n bytes that the account has reserved, and passes the free memory on to waiting requests.
func (a *Account) GiveBack(n int64) {
	a.used -= n
	if n == 0 || !a.Charged() {
		return
	}
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	// keep is what the account still needs from the shared budget: nothing, if its free Allowance covers the rest.
	keep := min(a.used, a.granted())
	if a.used <= Allowance {
		keep, a.evicted = 0, false
		delete(b.holders, a)
	}
	// Split keep into bytes within the budget (charged) and beyond it (overdrawn). Only one account at a time may be
	// overdrawn. A busy connection always holds the start of its next request, so it could keep that right forever.
	// Therefore, move a small excess, up to 1/64 of the budget, into the budget if there is room.
	charged := min(keep, a.charged)
	if keep-charged <= min(b.shares.size-b.shares.taken, b.shares.size/64) {
		charged = keep
	}
	b.shares.add(a.owner, charged-a.charged)
	a.charged, a.overdrawn = charged, keep-charged
	// If the account is back within the budget, another one may now exceed it.
	if b.overdraft == a && a.overdrawn == 0 {
		if !b.overdraftEvicted {
			b.overdraftReturnedAt = time.Now()
		}
		b.overdraft, b.overdraftEvicted = nil, false
	}
	b.dispatch()
}

// Close returns all memory of the account.
func (a *Account) Close() { a.GiveBack(a.used) }

// Err returns [ErrExhausted] if the account was evicted for holding memory that other requests need, until it releases
// that memory. Long-running work must check Err regularly, and stop on an error.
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

// InTheWay reports whether this account is blocking requests that wait for memory. Only one account at a time may
// exceed the budget, so the waiters depend on that account finishing. Its request must then skip optional waits, such
// as a long poll.
func (a *Account) InTheWay() bool {
	if !a.Charged() {
		return false
	}
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.overdraft == a && len(b.waiters) > 0
}

// OnEviction registers interrupt to be called if the account is evicted for holding memory too long, or at once if it
// already was. interrupt must not block, and nil unregisters it. Unlike [Account.AwaitClient], OnEviction does not
// change the deadline for the eviction.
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

// AwaitClient marks the start of a wait that the client controls, such as a network read or a long poll.
// [Account.Resume] marks its end. If the wait lasts too long while other requests need the account's memory, the budget
// calls interrupt, which must end the wait and must not block.
func (a *Account) AwaitClient(interrupt func()) {
	if !a.Charged() {
		// The account holds no shared memory, so there is nothing to reclaim.
		return
	}
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	a.evictableAt, a.interrupt, a.evicted = time.Now().Add(a.patience), interrupt, false
}

// Resume ends a wait for the client, which [Account.AwaitClient] began. transferredBytes is how much the client has
// sent or read meanwhile.
func (a *Account) Resume(transferredBytes int) {
	if !a.Charged() {
		return
	}
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	now := time.Now()
	// patience is how long the client may stall before its memory can be reclaimed. It keeps what this wait has left
	// over, and earns more by transferring bytes. If the account holds 100 MiB, 1 MiB earns 1/100 of transferTime.
	earned := time.Duration(min(int64(transferredBytes), a.granted())) * transferTime / time.Duration(a.granted())
	a.patience = min(clientPatience, max(a.evictableAt.Sub(now), 0)+earned)
	// The server is working on the request again, which has its own time limit.
	a.evictableAt, a.interrupt, a.evicted = now.Add(workPatience), nil, false
}

// charge tries to grant a.wanted more bytes to an account, and reports whether it did. Each owner, such as a user, may
// hold only a share of the budget. The bytes must fit into that share with room to spare for a second request of the
// same size, so that large requests do not crowd out small ones. One account at a time, b.overdraft, may exceed the
// budget, and always succeeds. The caller holds b.mu.
func (b *Budget) charge(a *Account) bool {
	first := !a.Charged()
	switch {
	case b.shares.fits(a.owner, a.wanted, a.granted()+a.wanted):
		b.shares.add(a.owner, a.wanted)
		a.charged += a.wanted
	case b.overdraft == a:
		a.overdrawn += a.wanted
	default:
		return false
	}
	if first {
		// These are the account's first bytes from the budget. They can be reclaimed once the server has worked on the
		// request for workPatience, or the client has stalled for clientPatience.
		b.holders[a] = struct{}{}
		a.evictableAt, a.patience = time.Now().Add(workPatience), clientPatience
	}
	return true
}

// dispatch grants free memory to the newest waiters, so that a new request does not wait behind a flood. The caller
// holds b.mu.
func (b *Budget) dispatch() {
	for i := len(b.waiters) - 1; i >= 0; i-- {
		if a := b.waiters[i]; b.charge(a) {
			b.wake(a)
		}
	}
	// Let one of the remaining waiters exceed the budget, so that old requests do not starve.
	b.lendOverdraft()
}

// lendOverdraft lets one waiting account exceed the budget, unless another already may. It picks the oldest waiter, so
// that none starves, but prefers a different owner than last time. The caller holds b.mu.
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

// evictOverdue frees memory for waiting requests. Each connection has an account of the memory that it holds, and may
// keep that memory until a deadline. Evicting an overdue account interrupts its request, which must then release the
// memory. evictOverdue repeats every evictInterval while there are waiters. The caller holds b.mu.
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
	// Find the owner (user or address) that holds the most memory.
	now, largestOwner := time.Now(), ""
	for owner, n := range b.shares.byOwner {
		if n > b.shares.byOwner[largestOwner] {
			largestOwner = owner
		}
	}
	// A request can hold some memory while it waits for more (its woken is not nil). Spare such requests if all waiters
	// belong to that owner, and their queue has recently moved. Evicting them would only make the client resend them.
	otherOwner := func(w *Account) bool { return w.owner != largestOwner }
	spareWaiters := now.Sub(b.overdraftReturnedAt) < waitPatience && !slices.ContainsFunc(b.waiters, otherOwner)
	// There are two kinds of candidates. One is b.overdraft, the only account that may exceed the budget. The others
	// are the largest owner's accounts, but only until half of the budget is free.
	excess := b.shares.taken - b.shares.size/2
	for a := range b.holders {
		spared := spareWaiters && a.woken != nil
		candidate := a == b.overdraft || a.owner == largestOwner && excess > 0
		if now.Before(a.evictableAt) || spared || !candidate {
			continue
		}
		excess -= a.charged
		if a.evicted {
			continue
		}
		a.evicted = true
		b.overdraftEvicted = b.overdraftEvicted || a == b.overdraft
		b.Evicted.Add()
		b.wake(a)
		if a.interrupt != nil {
			a.interrupt()
		}
	}
}
