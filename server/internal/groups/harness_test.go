package groups

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// coordinator runs a machine, whose changes are committed at once. Its methods are for the group "g", unless they name
// one.
type coordinator struct {
	t       *testing.T
	members *limit.Quota

	mu      sync.Mutex
	machine *Machine
	log     statelog.Change // all records so far
}

func newCoordinator(t *testing.T) *coordinator { return load(t, 16<<20, statelog.Change{}) }

// load returns a coordinator with the records of a log, and two quotas of the size memory. It ticks until the test
// ends.
func load(t *testing.T, memory int64, log statelog.Change) *coordinator {
	c := &coordinator{t: t, members: limit.NewQuota(memory, new(limit.Counter))}
	c.machine = New(Config{
		Members: c.members, Offsets: limit.NewQuota(memory, new(limit.Counter)), Retention: func() (time.Duration, bool) { return time.Hour, false },
	})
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
		require.NoError(c.t, c.machine.Apply(&r))
		c.log.Put(r.Key, r.Value, r.Headers...)
	}
	for _, respond := range change.Responses {
		respond(nil)
	}
}

// peek returns what look returns.
func peek[T any](c *coordinator, look func(m *Machine) T) T {
	c.mu.Lock()
	defer c.mu.Unlock()
	return look(c.machine)
}

// saved returns the group's last record. It is empty if that is a tombstone.
func (c *coordinator) saved() (s savedGroup) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.log.Records {
		if string(r.Key) == string(groupKey("g")) {
			s = savedGroup{}
			if r.Value != nil {
				s = savedGroup{r.Value, r.Headers[0].Value}
			}
		}
	}
	return s
}

// optional returns nil for an empty instance id.
func optional(instance string) *string {
	if instance == "" {
		return nil
	}
	return &instance
}

// await starts a request, and waits for its response.
func await[T any](ctx context.Context, c *coordinator, start func(*Machine, time.Time, func(T, error)) statelog.Change) (T, error) {
	var response, none T
	done := make(chan error, 1)
	c.write(func(m *Machine, now time.Time) statelog.Change {
		return start(m, now, func(a T, err error) {
			response = a
			done <- err
			close(done) // a second response would panic
		})
	})
	select {
	case err := <-done:
		return response, err
	case <-ctx.Done():
		return none, errcode.NotCoordinator
	}
}

// joinRequest is a request, and its group.
type joinRequest struct {
	JoinRequest
	Group string
}

func (c *coordinator) Join(ctx context.Context, r *joinRequest) (JoinResponse, error) {
	a, err := await(ctx, c, func(m *Machine, now time.Time, respond func(JoinResponse, error)) statelog.Change {
		return m.Join(now, r.Group, r.JoinRequest, respond)
	})
	a.Member = cmp.Or(a.Member, r.Member)
	return a, err
}

func (c *coordinator) Sync(ctx context.Context, group, id, instance string, generation int32, assignments map[string][]byte) (SyncResponse, error) {
	return await(ctx, c, func(m *Machine, now time.Time, respond func(SyncResponse, error)) statelog.Change {
		return m.Sync(now, group,
			SyncRequest{Sender: Sender{id, optional(instance), generation}, Assignments: assignments}, respond)
	})
}

func (c *coordinator) Heartbeat(id, instance string, generation int32) error {
	return peek(c, func(m *Machine) error {
		return m.Heartbeat(time.Now(), "g", Sender{id, optional(instance), generation})
	})
}

func (c *coordinator) Leave(id, instance string) error {
	var refused []error
	c.write(func(m *Machine, now time.Time) (change statelog.Change) {
		change, refused, _ = m.Leave(now, "g", []Sender{{ID: id, Instance: optional(instance)}})
		return change
	})
	return refused[0]
}

// partition returns the only partition of the topic "t1", "t2", and so on.
func partition(number uint32) Partition {
	return Partition{Topic: fmt.Sprint("t", number), Number: number}
}

// Commit commits the offset 1 in the partitions.
func (c *coordinator) Commit(id, instance string, generation int32, numbers ...uint32) error {
	r := &CommitRequest{Sender: Sender{id, optional(instance), generation}, Offsets: map[Partition]Offset{}}
	for _, n := range numbers {
		r.Offsets[partition(n)] = Offset{Next: 1}
	}
	return c.commit(r)
}

func (c *coordinator) commit(r *CommitRequest) (err error) {
	c.write(func(m *Machine, now time.Time) (change statelog.Change) {
		change, err = m.Commit(now, "g", r)
		return change
	})
	return err
}

func (c *coordinator) Delete(keepGroup bool, partitions ...Partition) {
	c.write(func(m *Machine, now time.Time) statelog.Change {
		change, _ := m.Delete(now, "g", partitions, keepGroup)
		return change
	})
}

// expired returns the expired offsets when the clocks of a majority show this time. The partition 2 is deleted.
func (c *coordinator) expired(at time.Duration) []Partition {
	return peek(c, func(m *Machine) []Partition {
		m.SetClock(time.Now(), at.Milliseconds(), at.Milliseconds())
		return m.Expired(time.Now(), "g", func(partition uint32) bool { return partition == 2 }, false)
	})
}

func (c *coordinator) Describe() Description {
	return peek(c, func(m *Machine) Description { return m.Describe("g") })
}

func (c *coordinator) List() []Description { return peek(c, (*Machine).List) }
