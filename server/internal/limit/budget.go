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
	// maxClientStall is how long a client may keep the server waiting while its request holds memory. Sending or
	// reading earns that time back: if the request holds 100 MiB, each MiB earns 1/100 of transferTime.
	maxClientStall = time.Second
	transferTime   = 10 * time.Second
	// maxWaitTime is how long a request that holds memory may wait for more before it can be evicted.
	maxWaitTime = 5 * time.Second
	// maxWorkTime is how long the server may work on a request that holds memory before it can be evicted.
	maxWorkTime = 10 * time.Second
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

	mu                sync.Mutex
	shares            shares
	holders           map[*Account]struct{}
	waiters           []*Account // the oldest first
	overdraft         overdraft
	evictionScheduled bool // a timer will call evictWhileWaiters
}

// overdraft is the permission to exceed the server's memory budget. One connection's account has it at a time, so that
// one request can always finish, even if all memory is held by requests that wait for more.
type overdraft struct {
	holder        *Account  // nil if no account has the permission
	holderEvicted bool      // the holder has taken too long, and was told to release its memory
	lastOwner     string    // the user or client address that was last given the permission
	returnedAt    time.Time // when a holder last finished without being evicted
}

// release takes the permission to exceed the memory budget from its holder, so that another account can get it.
func (o *overdraft) release() {
	if !o.holderEvicted {
		o.returnedAt = time.Now()
	}
	o.holder, o.holderEvicted = nil, false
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
	if b.overdraft.holder != nil {
		taken += b.overdraft.holder.overdrawn
	}
	return taken, b.shares.size
}

// Account tracks the memory that one connection has reserved from a [Budget]. If it holds memory for too long while
// others wait, it is evicted: its request is interrupted, and must release the memory. Its methods must not be called
// concurrently.
type Account struct {
	budget        *Budget
	used          int64         // bytes reserved
	stallTimeLeft time.Duration // how much longer the client may send and read nothing while it holds memory

	// The budget's mutex guards these. Other goroutines change charged and overdrawn only while the account waits.
	owner       string        // the user or client address that the memory counts against
	charged     int64         // bytes within the budget
	overdrawn   int64         // bytes beyond it
	wantedBytes int64         // additional bytes that the account is asking for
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

// isWaiting reports whether the account is queued for more memory. The caller holds the budget's mutex.
func (a *Account) isWaiting() bool { return a.woken != nil }

// TryTake reserves n bytes if that is possible without waiting, and reports whether it did.
func (a *Account) TryTake(n int64) bool {
	// Each account may use Allowance bytes on top of what it has from the shared budget. Beyond that, it must ask for
	// more.
	if a.used+n > a.granted()+Allowance {
		b := a.budget
		b.mu.Lock()
		defer b.mu.Unlock()
		a.wantedBytes = a.used + n - a.granted()
		if a.evicted || a.used+n > b.maxPerAccount || !b.tryGrant(a) {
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
	// TryTake has stored the missing bytes in a.wantedBytes. The wait has failed if the grant has not grown.
	before := a.granted()
	a.wait(ctx)
	if a.granted() == before {
		return ErrExhausted
	}
	a.used += n
	return nil
}

// wait blocks until the budget grants the account the memory that it wants, or ctx ends. It also returns if the account
// is evicted, that is, told to release the memory that it already holds.
func (a *Account) wait(ctx context.Context) {
	b := a.budget
	woken := make(chan struct{})
	b.mu.Lock()
	defer b.mu.Unlock()
	// Working and waiting have separate time limits, so the clock for working is paused during the wait.
	workTimeLeft := maxWorkTime
	if a.Charged() {
		workTimeLeft = time.Until(a.evictableAt)
	}
	a.evictableAt = time.Now().Add(maxWaitTime)
	b.enqueue(a, woken)
	if a.isWaiting() { // enqueue could not grant the memory at once
		b.Delayed.Add()
		b.evictWhileWaiters()
		b.mu.Unlock()
		select {
		case <-woken:
		case <-ctx.Done():
		}
		b.mu.Lock()
		b.wake(a)
	}
	a.evictableAt = time.Now().Add(workTimeLeft)
}

// enqueue adds an account to those that wait for memory, and closes woken when its wait is over, which may be at once.
// The caller holds b.mu.
func (b *Budget) enqueue(a *Account, woken chan struct{}) {
	a.woken = woken
	b.waiters = append(b.waiters, a)
	// Try only the new waiter: there can be thousands of others, and no memory was freed for them.
	if b.tryGrant(a) {
		b.wake(a)
	}
	// One waiter at a time may exceed the budget, so that waiters cannot deadlock.
	b.lendOverdraft()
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
	neededBytes := min(a.used, a.granted())
	if a.used <= Allowance {
		// Each connection may use this little without drawing on the shared budget.
		neededBytes = 0
		a.evicted = false
		delete(b.holders, a)
	}
	b.shrinkGrant(a, neededBytes)
	b.grantToWaiters()
}

// shrinkGrant reduces the memory granted to an account to neededBytes. If the account then fits within the budget, it
// gives up the overdraft: the permission to exceed the budget, which one account has at a time. The caller holds b.mu.
func (b *Budget) shrinkGrant(a *Account, neededBytes int64) {
	withinBudget := min(neededBytes, a.charged)
	beyondBudget := neededBytes - withinBudget
	// A busy connection always holds the start of its next request, so it could keep the overdraft forever. To prevent
	// that, move a small excess into the budget.
	freeBytes := b.shares.size - b.shares.taken
	if beyondBudget <= min(freeBytes, b.shares.size/64) {
		withinBudget, beyondBudget = neededBytes, 0
	}
	b.shares.add(a.owner, withinBudget-a.charged)
	a.charged, a.overdrawn = withinBudget, beyondBudget
	if b.overdraft.holder == a && beyondBudget == 0 {
		b.overdraft.release()
	}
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

// BlocksWaiters reports whether this account is blocking requests that wait for memory. Only one account at a time may
// exceed the budget, so the waiters depend on that account finishing. Its request must then skip optional waits, such
// as a long poll.
func (a *Account) BlocksWaiters() bool {
	if !a.Charged() {
		return false
	}
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.overdraft.holder == a && len(b.waiters) > 0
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
	a.evictableAt = time.Now().Add(a.stallTimeLeft)
	a.interrupt = interrupt
	a.evicted = false
}

// Resume ends a wait for the client, which [Account.AwaitClient] began. It also updates how long the client may stall
// in its next wait before its memory can be reclaimed: waiting uses that time up, and transferring bytes earns it back.
func (a *Account) Resume(transferredBytes int) {
	if !a.Charged() {
		return
	}
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	now := time.Now()
	// For example, if the account holds 100 MiB, transferring 1 MiB earns 1/100 of transferTime.
	heldBytes := a.granted()
	earned := transferTime * time.Duration(min(int64(transferredBytes), heldBytes)) / time.Duration(heldBytes)
	unused := max(a.evictableAt.Sub(now), 0)
	a.stallTimeLeft = min(unused+earned, maxClientStall)
	// The server is working on the request again, which has its own time limit.
	a.evictableAt = now.Add(maxWorkTime)
	a.interrupt = nil
	a.evicted = false
}

// tryGrant tries to grant an account the additional memory that it wants, from its user's share of the budget, and
// reports whether it did. The caller holds b.mu.
func (b *Budget) tryGrant(a *Account) bool {
	isFirstGrant := !a.Charged()
	// Leave space for a second request of the same size, so that large requests do not crowd out small ones.
	headroom := a.granted() + a.wantedBytes
	switch {
	case b.shares.fits(a.owner, a.wantedBytes, headroom):
		b.shares.add(a.owner, a.wantedBytes)
		a.charged += a.wantedBytes
	case b.overdraft.holder == a: // the one account that may exceed the budget
		a.overdrawn += a.wantedBytes
	default:
		return false
	}
	if isFirstGrant {
		// Start the time limits after which the memory can be reclaimed.
		b.holders[a] = struct{}{}
		a.evictableAt = time.Now().Add(maxWorkTime)
		a.stallTimeLeft = maxClientStall
	}
	return true
}

// grantToWaiters grants free memory to the newest waiters, so that a new request does not wait behind a flood. The
// caller holds b.mu.
func (b *Budget) grantToWaiters() {
	for i := len(b.waiters) - 1; i >= 0; i-- {
		if a := b.waiters[i]; b.tryGrant(a) {
			b.wake(a)
		}
	}
	// Let one of the remaining waiters exceed the budget, so that old requests do not starve.
	b.lendOverdraft()
}

// lendOverdraft lets one waiting account exceed the memory budget, unless another already may. It picks the oldest
// waiter, so that none starves, but prefers a different user than last time. The caller holds b.mu.
func (b *Budget) lendOverdraft() {
	if b.overdraft.holder != nil || len(b.waiters) == 0 {
		return
	}
	a := b.waiters[0]
	if i := slices.IndexFunc(b.waiters, func(w *Account) bool { return w.owner != b.overdraft.lastOwner }); i >= 0 {
		a = b.waiters[i]
	}
	b.overdraft.holder, b.overdraft.lastOwner = a, a.owner
	b.tryGrant(a)
	b.wake(a)
}

// wake removes an account from the waiters, if it is one. The caller holds b.mu.
func (b *Budget) wake(a *Account) {
	if !a.isWaiting() {
		return
	}
	close(a.woken)
	a.woken = nil
	i := slices.Index(b.waiters, a)
	b.waiters = slices.Delete(b.waiters, i, i+1)
}

// evictWhileWaiters interrupts requests that have held their memory for too long: now, and then every evictInterval as
// long as other requests wait for memory. The caller holds b.mu.
func (b *Budget) evictWhileWaiters() {
	if b.evictionScheduled || len(b.waiters) == 0 {
		return
	}
	b.evictionScheduled = true
	time.AfterFunc(evictInterval, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.evictionScheduled = false
		b.evictWhileWaiters()
	})
	b.evictOverdue(time.Now())
}

// evictOverdue frees memory by interrupting requests that have held it past their deadline. It considers only:
//   - the one request that is allowed to exceed the budget, which holds the overdraft;
//   - the requests of the user with the most memory, until half of the budget is free.
//
// The caller holds b.mu.
func (b *Budget) evictOverdue(now time.Time) {
	heaviestUser := b.shares.largestOwner()
	// If the user delays only itself, interrupting its waiting requests would just make it send them again.
	spareWaiters := b.delaysOnlyItself(heaviestUser, now)
	bytesToFree := b.shares.taken - b.shares.size/2
	for a := range b.holders {
		if now.Before(a.evictableAt) || spareWaiters && a.isWaiting() {
			continue
		}
		if a == b.overdraft.holder || a.owner == heaviestUser && bytesToFree > 0 {
			bytesToFree -= a.charged
			b.evict(a)
		}
	}
}

// delaysOnlyItself reports whether all requests that wait for memory belong to user, and their queue is still moving.
// The caller holds b.mu.
func (b *Budget) delaysOnlyItself(user string, now time.Time) bool {
	// Waiters take turns with the overdraft, the permission to exceed the budget, and return it when they finish.
	queueIsMoving := now.Sub(b.overdraft.returnedAt) < maxWaitTime
	return queueIsMoving && !slices.ContainsFunc(b.waiters, func(w *Account) bool { return w.owner != user })
}

// evict interrupts an account's request, which must then release its memory. The caller holds b.mu.
func (b *Budget) evict(a *Account) {
	if a.evicted {
		return
	}
	a.evicted = true
	if a == b.overdraft.holder {
		b.overdraft.holderEvicted = true
	}
	b.Evicted.Add()
	b.wake(a)
	if a.interrupt != nil {
		a.interrupt()
	}
}
