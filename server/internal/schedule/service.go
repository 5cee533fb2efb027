// Package schedule appends scheduled records to their topics when they are due, which is called firing them. Every node
// follows the schedule topics, but only the leader fires. docs/internals/scheduled-records.md has the design.
//
// The simulator runs this package, so the clock, goroutines and all waits go through a scheduler, and no mutex is held
// during a wait: see docs/internals/simulated-server.md.
package schedule

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// defaultTick is how often the leader looks for records that are due, and idleTick how often other nodes, and leaders
	// without schedule topics, look for work.
	defaultTick, idleTick = 10 * time.Millisecond, 200 * time.Millisecond
	// maxTasks is the number of schedule topics that are served at a time.
	maxTasks = 8
)

// Options configure a [Service].
type Options struct {
	// Clocks returns the range of times that a majority of the nodes show, in Unix milliseconds, or else zeros.
	Clocks func(context.Context) (low, high int64)
	// Create creates a schedule topic with the permissions of a caller.
	Create func(c *broker.Caller, name string) error
	// Tick replaces defaultTick. Only the simulator sets it.
	Tick time.Duration
}

// Service fires the records of all schedule topics while its node is the leader. It is safe for concurrent use.
type Service struct {
	broker  *broker.Broker
	options Options
	memory  *limit.Quota
	tasks   sync.WaitGroup
	fired   atomic.Uint64

	mu      sync.Mutex
	topics  map[uint32]*topic // by partition number
	line    []*topic          // the topics that wait for a task
	running int               // number of tasks that serve the line
}

// New starts the service, and registers it with the broker. The caller must call Wait at shutdown.
func New(b *broker.Broker, o Options) *Service {
	s := &Service{
		broker: b, options: o, topics: map[uint32]*topic{},
		memory: limit.NewQuota(b.Limits.Plan.Scheduled, &b.Limits.Reached.Scheduled),
	}
	broker.ServeSchedules(b, s.admit)
	broker.Handle(b, api.OpenSchedule, s.open)
	broker.Handle(b, api.ListSchedules, s.list)
	broker.Handle(b, api.ListScheduled, s.listRecords)
	broker.Handle(b, api.CancelScheduled, s.cancel)
	b.Scheduler.Go(&s.tasks, s.run)
	return s
}

// Wait waits for the service's goroutines, which exit when Limits.Stopping ends. All requests must have returned.
func (s *Service) Wait() { s.tasks.Wait() }

// now returns a time that has certainly come, in milliseconds since 1970, or 0 if the time is unknown.
func (s *Service) now() int64 {
	low, high := s.options.Clocks(s.broker.Limits.Stopping)
	if planted.Bug("fired by one fast clock") {
		return high
	}
	return low
}

// run gives a turn to each schedule topic that has work, until the server stops.
func (s *Service) run() {
	b := s.broker
	for tick := idleTick; b.Scheduler.Sleep(b.Limits.Stopping, tick) == nil; {
		topics := s.current()
		now := int64(-1) // no record is due on a follower
		tick = idleTick
		if len(topics) > 0 && b.Node.Term() != 0 {
			tick, now = cmp.Or(s.options.Tick, defaultTick), s.now()
		}
		for _, t := range topics {
			if t.hasWork(now) {
				s.enqueue(t)
			}
		}
	}
}

// current returns the schedule topics in a repeatable order, and discards the state of deleted ones.
func (s *Service) current() (topics []*topic) {
	numbers := catalog.Schedules(s.broker.Catalog)
	for _, number := range numbers {
		topics = append(topics, s.topic(number))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.topics) == len(numbers) {
		return topics
	}
	for _, number := range slices.Sorted(maps.Keys(s.topics)) {
		// The topic may have been created since the list was made.
		if _, exists := catalog.ScheduleOf(s.broker.Catalog, number); !exists {
			s.topics[number].discard()
			delete(s.topics, number)
		}
	}
	return topics
}

var errDiscarded = errcode.New(errcode.NotLeader, "the schedule topic was deleted, or this node is stopping: retry")

// topic returns the state of the schedule topic with a partition, which is loaded in its first turn.
func (s *Service) topic(number uint32) *topic {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.topics[number] == nil {
		s.topics[number] = &topic{service: s, number: number, roundSize: maxRoundSize}
		s.topics[number].unload()
	}
	return s.topics[number]
}

// enqueue gives a topic a turn, unless it has one or waits for one.
func (s *Service) enqueue(t *topic) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t.inLine {
		return
	}
	t.inLine = true
	s.line = append(s.line, t)
	if s.running < maxTasks {
		s.running++
		s.broker.Scheduler.Go(&s.tasks, func() {
			for t := s.next(nil); t != nil; t = s.next(t) {
				t.takeTurn()
			}
		})
	}
}

// next ends the turn of a topic, if there is one, and returns the topic that has the next turn. If it returns nil, the task
// must end.
func (s *Service) next(done *topic) (t *topic) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if done != nil {
		done.inLine = false
	}
	if len(s.line) == 0 {
		s.running--
		return nil
	}
	t, s.line[0] = s.line[0], nil
	s.line = s.line[1:]
	return t
}

// target is the topic into which a schedule topic fires.
type target struct {
	broker.Topic
	catalog.Schedule
}

// rebind returns the command that binds a schedule topic to its target again.
func rebind(name string) string {
	return fmt.Sprintf(`"zue-client topic alter %s %s=true"`, name, api.ScheduleSetting)
}

// targetOf returns the target of the schedule topic with a partition.
func (s *Service) targetOf(number uint32) (target, error) {
	schedule, exists := catalog.ScheduleOf(s.broker.Catalog, number)
	if !exists {
		return target{}, s.broker.Error(catalog.ErrUnknown)
	}
	own, _ := s.broker.Catalog.TopicOf(number)
	t, exists := s.broker.Catalog.TopicOf(schedule.Target)
	switch {
	case !exists:
		return target{}, errcode.New(errcode.PolicyRefusal,
			"the target was deleted: undelete it, or run %s to use a new topic with its name", rebind(own.Name))
	case t.Name+api.ScheduleSuffix != own.Name: // permissions go by names
		return target{}, errcode.New(errcode.PolicyRefusal, "the schedule topic or its target has got another name: "+
			"delete %s, and undelete it with the name of the target followed by %s", own.Name, api.ScheduleSuffix)
	}
	return target{broker.Topic(t), schedule}, nil
}
