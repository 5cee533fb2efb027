package groups

import (
	"cmp"
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
)

// coordinator runs a machine, whose changes are committed at once. Its methods are for the group "g", unless they name one.
type coordinator struct {
	t       *testing.T
	members *limit.Quota

	mu      sync.Mutex
	machine *Machine
	log     statelog.Change // all records so far
}

func newCoordinator(t *testing.T) *coordinator { return load(t, 16<<20, statelog.Change{}) }

// load returns a coordinator with the records of a log, and two quotas of the size memory. It ticks until the test ends.
func load(t *testing.T, memory int64, log statelog.Change) *coordinator {
	c := &coordinator{t: t, members: limit.NewQuota(memory, new(limit.Counter))}
	c.machine = New(Config{Members: c.members, Offsets: limit.NewQuota(memory, new(limit.Counter)), Retention: time.Hour})
	c.write(func(*Machine, time.Time) statelog.Change { return log })
	c.write((*Machine).Tick)
	go func() {
		for {
			select {
			case <-time.After(statelog.TickInterval):
				c.write((*Machine).Tick)
			case <-t.Context().Done():
				return
			}
		}
	}()
	return c
}

// next returns the coordinator that would follow c now.
func (c *coordinator) next() *coordinator {
	c.mu.Lock()
	defer c.mu.Unlock()
	return load(c.t, 16<<20, c.log)
}

func (c *coordinator) write(decide func(*Machine, time.Time) statelog.Change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change := decide(c.machine, time.Now())
	for _, r := range change.Records {
		require.NoError(c.t, c.machine.Apply(r.Key, r.Value))
		c.log.Put(r.Key, r.Value)
	}
	for _, answer := range change.Answers {
		answer(nil)
	}
}

// peek returns what look returns.
func peek[T any](c *coordinator, look func(m *Machine) T) T {
	c.mu.Lock()
	defer c.mu.Unlock()
	return look(c.machine)
}

// saved returns the value of the group's last record.
func (c *coordinator) saved() (value string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.log.Records {
		if string(r.Key) == string(groupKey("g")) {
			value = string(r.Value)
		}
	}
	return value
}

// await starts a request, and waits for its answer.
func await[T any](ctx context.Context, c *coordinator, start func(*Machine, time.Time, func(T, error)) statelog.Change) (T, error) {
	var answer, none T
	done := make(chan error, 1)
	c.write(func(m *Machine, now time.Time) statelog.Change {
		return start(m, now, func(a T, err error) {
			answer = a
			done <- err
			close(done) // a second answer would panic
		})
	})
	select {
	case err := <-done:
		return answer, err
	case <-ctx.Done():
		return none, fault.NotCoordinator
	}
}

// joinRequest is a request, and its group.
type joinRequest struct {
	JoinRequest
	Group string
}

func (c *coordinator) Join(ctx context.Context, r *joinRequest) (JoinResponse, error) {
	a, err := await(ctx, c, func(m *Machine, now time.Time, answer func(JoinResponse, error)) statelog.Change {
		return m.Join(now, r.Group, r.JoinRequest, answer)
	})
	a.Member = cmp.Or(a.Member, r.Member)
	return a, err
}

func (c *coordinator) Sync(ctx context.Context, group, id, instance string, generation int32, assignments map[string][]byte) (SyncResponse, error) {
	return await(ctx, c, func(m *Machine, now time.Time, answer func(SyncResponse, error)) statelog.Change {
		return m.Sync(now, group, Sender{id, instance, generation}, assignments, answer)
	})
}

func (c *coordinator) Heartbeat(id, instance string, generation int32) error {
	return peek(c, func(m *Machine) error { return m.Heartbeat(time.Now(), "g", Sender{id, instance, generation}) })
}

func (c *coordinator) Leave(id, instance string) error {
	var refused []error
	c.write(func(m *Machine, now time.Time) (change statelog.Change) {
		change, refused = m.Leave(now, "g", []Sender{{ID: id, Instance: instance}})
		return change
	})
	return refused[0]
}

// Commit commits the offset 1 in the partitions.
func (c *coordinator) Commit(id, instance string, generation int32, partitions ...uint32) (err error) {
	offsets := map[uint32]Offset{}
	for _, p := range partitions {
		offsets[p] = Offset{Next: 1}
	}
	c.write(func(m *Machine, now time.Time) (change statelog.Change) {
		change, err = m.Commit(now, "g", Sender{id, instance, generation}, "", offsets)
		return change
	})
	return err
}

func (c *coordinator) Describe() Description {
	return peek(c, func(m *Machine) Description { return m.Describe("g") })
}

func (c *coordinator) List() []Description { return peek(c, (*Machine).List) }
