package limit

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const mib = 1 << 20

func count(c *Counter) uint64 {
	n, _ := c.Load()
	return n
}

func TestQuotaLeavesRoomForOthers(t *testing.T) {
	var refused Counter
	q := NewQuota(1600, &refused)
	for _, want := range []struct {
		owner string
		gets  int
	}{{"a", 1200}, {"b", 300}, {"c", 75}} {
		got := 0
		for q.Take(want.owner, 1) {
			got++
		}
		require.Equal(t, want.gets, got)
	}
	require.EqualValues(t, 3, count(&refused))
	require.True(t, q.Take("a", 0), "an owner keeps its share")
	require.True(t, q.Take("a", -1200))
	require.EqualValues(t, 375, q.Taken())
}

// hold takes n bytes for a new account.
func hold(t *testing.T, b *Budget, owner string, n int64) *Account {
	a := b.Open(owner)
	require.NoError(t, a.Take(t.Context(), n))
	return a
}

// fill takes n bytes for new accounts until the budget refuses, and then once more with the overdraft.
func fill(t *testing.T, b *Budget, owner string, n int64) (all []*Account) {
	for a := b.Open(owner); a.TryTake(n); a = b.Open(owner) {
		all = append(all, a)
	}
	return append(all, hold(t, b, owner, n))
}

func TestFullBudgetLeavesRoom(t *testing.T) {
	b := NewBudget(64*mib, 128*mib)
	fill(t, b, "a", mib)
	require.False(t, b.Open("a").TryTake(mib))
	require.True(t, b.Open("a").TryTake(100_000), "a smaller request of the same owner")
	require.True(t, b.Open("b").TryTake(5*mib), "another owner")
	for b.Open("a").TryTake(Allowance + 1) {
	}
	require.True(t, b.Open("a").TryTake(Allowance), "a small request")
}

func TestLargestRequest(t *testing.T) {
	b := NewBudget(mib, 8*mib)
	a := hold(t, b, "a", 8*mib)
	require.ErrorIs(t, a.Take(t.Context(), Allowance+1), ErrTooLarge)
	require.EqualValues(t, 1, count(&b.TooLarge))
	a.Close()
	taken, _ := b.Usage()
	require.Zero(t, taken)
}

// Requests that take their memory in steps all finish, and stay within the bound.
func TestStepsDoNotDeadlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size, most = 4 * mib, 8 * mib
		b := NewBudget(size, most)
		var requests sync.WaitGroup
		for i := range uint64(300) {
			requests.Go(func() {
				rng, a := rand.New(rand.NewPCG(i, 0)), b.Open(string(rune('a'+i%3)))
				defer a.Close()
				for range 4 {
					n := rng.Int64N(most / 4 >> rng.IntN(8))
					assert.NoError(t, a.Take(t.Context(), n))
					taken, _ := b.Usage()
					assert.LessOrEqual(t, taken, int64(size+most))
					time.Sleep(time.Millisecond)
					a.GiveBack(n / 3)
				}
			})
		}
		requests.Wait()
		taken, _ := b.Usage()
		require.Zero(t, taken)
		require.Empty(t, b.holders)
		require.NotZero(t, count(&b.Delayed))
		require.Zero(t, count(&b.Evicted))
	})
}

// transfer lets an account wait for a client that moves this many bytes twice a second, until it is evicted or ctx
// ends.
func transfer(ctx context.Context, a *Account, moved int, evicted *atomic.Int64) {
	defer a.Close()
	interrupted := make(chan struct{})
	for {
		a.AwaitClient(func() { close(interrupted) })
		select {
		case <-time.After(500 * time.Millisecond):
			a.Resume(moved)
		case <-interrupted:
			evicted.Add(1)
			return
		case <-ctx.Done():
			return
		}
	}
}

// A client that only trickles loses its memory, but only to a request that waits, and not to one of a larger owner.
func TestEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(64*mib, 128*mib)
		var small, steady, trickling atomic.Int64
		go transfer(t.Context(), hold(t, b, "b", mib), 0, &small)
		go transfer(t.Context(), hold(t, b, "a", mib), mib/10, &steady)
		for _, a := range fill(t, b, "a", mib) {
			go transfer(t.Context(), a, 1, &trickling)
		}
		time.Sleep(time.Minute + 200*time.Millisecond)
		require.Zero(t, trickling.Load(), "no request waits")

		began := time.Now()
		hold(t, b, "a", 4*mib)
		require.Less(t, time.Since(began), time.Second)
		synctest.Wait()
		require.NotZero(t, trickling.Load())
		require.Zero(t, small.Load()+steady.Load())
	})
}

// Long work learns that it must end, and a waiter that holds memory gives up.
func TestEvictionWithoutClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(64*mib, 128*mib)
		all := fill(t, b, "a", mib)
		working := all[len(all)-1]
		began := time.Now()
		var waiters sync.WaitGroup
		var refused atomic.Int64
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		for _, a := range all[:len(all)-1] {
			waiters.Go(func() {
				defer a.Close()
				assert.ErrorIs(t, a.Take(ctx, 100*mib), ErrExhausted)
				if time.Since(began) < maxWorkTime {
					refused.Add(1)
				}
			})
		}
		time.Sleep(maxWorkTime - time.Second)
		require.NoError(t, working.Err())
		require.NotZero(t, refused.Load())
		waiters.Wait()
		require.ErrorIs(t, working.Err(), ErrExhausted)
		working.Close()
		require.NoError(t, working.Take(t.Context(), mib), "the next request of the connection")
	})
}

// Requests of one owner that have each taken a part of their memory all finish, even if their queue is long.
func TestMovingQueueIsNotEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(64*mib, 128*mib)
		var requests sync.WaitGroup
		for _, a := range fill(t, b, "a", mib/4) {
			requests.Go(func() {
				defer a.Close()
				if assert.NoError(t, a.Take(t.Context(), 40*mib)) {
					time.Sleep(100 * time.Millisecond)
				}
			})
		}
		requests.Wait()
	})
}

func TestSemaphore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, done := NewSemaphore(2), make(chan struct{})
		var entered atomic.Int64
		for _, owner := range "aaaaab" {
			go func() {
				if leave, err := g.Enter(t.Context(), string(owner)); err == nil {
					defer leave()
					entered.Add(1)
					<-done
				}
			}()
		}
		synctest.Wait()
		require.EqualValues(t, 3, entered.Load())
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := g.Enter(ctx, "a")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		close(done)
		synctest.Wait()
		require.EqualValues(t, 6, entered.Load())
		require.Empty(t, g.byOwner)
	})
}

// An eviction ends a wait at a semaphore, which then does not keep the owner's lane.
func TestEvictionAtSemaphore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, g := NewBudget(64*mib, 128*mib), NewSemaphore(1)
		leave, err := g.Enter(t.Context(), "a")
		require.NoError(t, err)
		a := hold(t, b, "a", 100*mib)
		ctx, cancel := context.WithCancel(t.Context())
		a.OnEviction(cancel)
		go func() {
			defer a.Close()
			_, err := g.Enter(ctx, "a")
			assert.ErrorIs(t, err, context.Canceled)
		}()
		hold(t, b, "b", 100*mib)
		leave()
		require.Empty(t, g.byOwner)
	})
}

func TestRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := NewRate(10, 100)
		r.Add("a", 1)
		time.Sleep(time.Hour) // the burst does not grow
		r.Add("a", 100)
		require.True(t, r.Allows("a"))
		r.Add("a", 20)
		require.True(t, r.Allows("b"))
		time.Sleep(time.Second)
		require.False(t, r.Allows("a"))
		time.Sleep(time.Second)
		require.True(t, r.Allows("a"))
	})
}

func TestPausedTurnCountsOnlyWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &Meter{limits: &Limits{Started: time.Now()}, timeSliceEnd: timeSlice}
		for _, want := range []bool{true, false} {
			time.Sleep(timeSlice / 2)
			left := m.PauseTimeSlice()
			time.Sleep(time.Second)
			m.ResumeTimeSlice(left)
			require.Equal(t, want, m.inTimeSlice())
		}
	})
}
