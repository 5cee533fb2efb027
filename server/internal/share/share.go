// Package share has the share groups (KIP-932), which make topics work queues. It is a part of the machine of package groups. So it has no
// goroutines, timers, clock or locks: see package statelog. Its errors are faults. docs/internals/share-groups.md has the design, and FORMAT.md the records.
package share

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// MaxLocks is the largest value of [Settings.MaxLocks]. A queue with this many dead offsets delivers no new ones.
	MaxLocks = 10_000
	// MaxQueues is the number of queues that one request can change, and MaxBatchBytes the length of its batches for other topics.
	// Together with maxPending, they ensure that a change fits into an entry.
	MaxQueues     = 1000
	MaxBatchBytes = 5 << 20
	// MaxDelay is the longest time for which an offset can be delayed.
	MaxDelay = 7 * 24 * time.Hour
	// maxDelayed is the number of delayed offsets at which a queue delivers no new ones.
	maxDelayed = 10_000
	// maxPending is the number of pending, delayed and dead offsets at which a group delivers no new ones. A group can have minPending of
	// them even if other groups have used up the memory.
	minPending, maxPending = 8, 100_000
	// maxListed is the number of failed and redriven spans that a group keeps. Each queue can keep minListed in any case.
	minListed, maxListed = 4, 50_000
	// maxSaveBytes is the length of a change at which a tick or an acquisition leaves further queues to the next one.
	maxSaveBytes = 1 << 20

	// Memory, in bytes, for a group and a queue without the group's name, and for a pending, delayed or dead offset.
	groupMemory, queueMemory, offsetMemory = 1000, 450, 120
	// spanMemory is the memory, in bytes, for a failed or redriven span.
	spanMemory = 80
	// idleTime is how long a group stays that has neither members nor queues.
	idleTime = 10 * time.Minute
)

// Settings are the settings of a share group.
type Settings struct {
	// Session is how long a member may be silent, and Heartbeat the time between two of its heartbeats.
	Session, Heartbeat time.Duration
	// Lock is how long a lock lasts, and Renew says whether its holder can renew it.
	Lock  time.Duration
	Renew bool
	// DeliveryLimit is how often a record is delivered at most.
	DeliveryLimit int
	Backoff       Backoff
	// MaxLocks is the number of pending offsets at which a queue delivers no new ones.
	MaxLocks int
	// Committed hides the records of open and aborted transactions.
	Committed bool
	// Reset says where a new queue begins.
	Reset       Reset
	DeadLetters DeadLetterSettings
}

// Backoff says how long an offset is delayed after a failed delivery.
type Backoff struct {
	// First is the delay after the first failure. Each further failure doubles the delay, up to Max.
	First, Max time.Duration
	// Members applies the backoff to members, too, and not only to receipts.
	Members bool
}

// after returns the delay after the present delivery of a locked run.
func (b Backoff) after(r *run) time.Duration {
	if !r.lock.durable() && !b.Members {
		return 0
	}
	delay := b.First
	for i := 0; i < r.failures && delay < b.Max; i++ {
		delay = min(2*delay, b.Max)
	}
	return delay
}

// Reset says where a new queue begins: at the start of its partition, at the first record that is not older than Age, or else at the end.
type Reset struct {
	Earliest bool
	Age      *time.Duration
}

// DeadLetterSettings say where the dead letters of a group go.
type DeadLetterSettings struct {
	Topic string // "": the group has none
	Copy  bool   // they have the key, the value and the headers of their records
	User  string // writes them; "": the server
}

// Config configures a [Machine]. All fields but Locks and Dropped are required.
type Config struct {
	// Members provides the memory for members, and Queues that for groups, queues and their offsets, in bytes.
	Members, Queues *limit.Quota
	// Settings returns the settings for the name of a group.
	Settings func(group string) Settings
	// CheckName returns an error unless a new share group can have a name.
	CheckName func(group string) error
	// Locks must be the same for all machines of one term, and for no others.
	Locks *Locks
	// Clocks returns two times, in Unix milliseconds, between which now lies. If they are unknown, they are 0 and math.MaxInt64.
	Clocks func(now time.Time) (earliest, latest int64)
	// Dropped is called when a change that drops jobs is committed. The rules of [statelog.Change.Responses] apply.
	Dropped func([]Drop)
}

// Machine has all share groups.
type Machine struct {
	config  Config
	groups  map[string]*group
	unsaved []*queue       // for the next ticks; may have queues that were saved or deleted since
	offsets int            // sum of group.offsets
	listed  map[string]int // sum of group.listed for each owner

	// loading has the spans of the loaded records, by their keys. The first tick applies them, and sets it to nil.
	loading  map[recordKey]savedSpans
	loadedAt time.Time // of the first tick
	now      time.Time // of the last tick, acquisition or acknowledgement
}

// uptime is the monotonic clock for delays.
func (m *Machine) uptime() time.Duration { return m.now.Sub(m.loadedAt) }

// New returns a machine without groups.
func New(c Config) *Machine {
	c.Locks = cmp.Or(c.Locks, new(Locks))
	return &Machine{config: c, groups: map[string]*group{}, listed: map[string]int{}, loading: map[recordKey]savedSpans{}}
}

// group is a share group.
type group struct {
	machine *Machine
	name    string
	owner   string // pays for the group, its queues and their offsets
	epoch   int32
	members map[string]*member
	queues  map[uint32]*queue // by the number of the partition
	offsets int               // number of pending, delayed and dead ones
	listed  int               // number of failed and redriven spans

	due    time.Time // nothing expires before
	usedAt time.Time // when it last had members, or was made

	// freed ends when offsets get available without an append. It is nil until a request waits for that.
	freed       context.Context
	cancelFreed context.CancelFunc
	full        bool // a limit has kept new offsets from a request since freed was made
}

var errNoMemory = errcode.New(errcode.GroupFull, "the memory for groups is used up: delete groups, remove members, or raise --max-memory")

// open returns the group with a name, and creates it if necessary.
func (m *Machine) open(now time.Time, name, owner string) (*group, error) {
	if g := m.groups[name]; g != nil {
		return g, nil
	}
	if err := m.config.CheckName(name); err != nil {
		return nil, err
	}
	if !m.config.Queues.HasFreeSpace(owner, groupBytes(name)) {
		return nil, errNoMemory
	}
	g := m.addGroup(name, owner)
	g.usedAt = now
	return g, nil
}

func groupBytes(name string) int64 { return int64(groupMemory + limit.GrowthFactor*len(name)) }

// addGroup adds a group, whatever the quota says.
func (m *Machine) addGroup(name, owner string) *group {
	g := &group{machine: m, name: name, owner: owner, epoch: 1, members: map[string]*member{}, queues: map[uint32]*queue{}}
	m.groups[name] = g
	m.config.Queues.Add(owner, groupBytes(name))
	return g
}

// end removes a group without members and queues.
func (g *group) end() {
	g.wake()
	delete(g.machine.groups, g.name)
	g.machine.config.Queues.Add(g.owner, -groupBytes(g.name))
}

func (g *group) settings() Settings { return g.machine.config.Settings(g.name) }

// tickAt makes the group tick at a time, and returns that time.
func (g *group) tickAt(at time.Time) time.Time {
	if at.Before(g.due) {
		g.due = at
	}
	return at
}

// wake ends the waits for offsets.
func (g *group) wake() {
	if g.freed != nil {
		g.cancelFreed()
	}
	g.freed, g.cancelFreed, g.full = nil, nil, false
}

// sortedQueues returns the queues in the order of their partitions, so that a simulation is repeatable.
func (g *group) sortedQueues() []*queue {
	return slices.SortedFunc(maps.Values(g.queues), func(a, b *queue) int { return cmp.Compare(a.partition, b.partition) })
}

// Tick ends locks, delays and sessions, and adds the records of queues that have changed without a request to c. The first call follows the
// loaded records, and adds none.
func (m *Machine) Tick(now time.Time, c *statelog.Change) {
	m.now = now
	if m.loading != nil {
		m.finishLoad()
		m.inheritLocks()
		return
	}
	var due []string
	for name, g := range m.groups {
		if !now.Before(g.due) {
			due = append(due, name)
		}
	}
	slices.Sort(due)
	for _, name := range due {
		m.groups[name].tick(now)
	}
	saved := 0
	for size := 0; saved < len(m.unsaved) && size < maxSaveBytes; saved++ {
		m.unsaved[saved].awaitsTick = false
		size += m.unsaved[saved].save(c)
	}
	m.unsaved = slices.Delete(m.unsaved, 0, saved)
}

func (g *group) tick(now time.Time) {
	g.due = now.Add(idleTime)
	if len(g.members) > 0 {
		g.usedAt = now
	}
	for _, o := range g.members {
		if now.Before(o.expires) {
			g.tickAt(o.expires)
		} else {
			g.remove(o)
		}
	}
	g.failLocks(func(l *lock) bool {
		if now.Before(l.until) {
			g.tickAt(l.until)
		}
		return !now.Before(l.until)
	})
	for _, q := range g.queues {
		if q.hasDue() {
			g.wake()
		}
	}
	if len(g.members)+len(g.queues) == 0 && now.Sub(g.usedAt) >= idleTime {
		g.end()
	}
}

// failLocks counts a failed delivery for each lock that has ended. The next tick saves that.
func (g *group) failLocks(ended func(*lock) bool) {
	if g.offsets == 0 {
		return
	}
	settings := g.settings()
	for _, q := range g.sortedQueues() {
		q.update(0, q.next, func(r *run) (pending bool) {
			if r.lock == nil || !ended(r.lock) {
				return true
			}
			if r.lock.restored { // the former leader may have stopped before the worker got the record
				q.unlock(r)
				return true
			}
			return q.conclude(r, Release, settings.Backoff.after(r), &settings)
		})
		q.saveLater()
	}
}

// EndSession ends the locks that a holder has got in its session, as if their time were up.
func (m *Machine) EndSession(group string, h Holder) {
	if g := m.groups[group]; g != nil {
		g.failLocks(func(l *lock) bool { return l.holder == h })
	}
}

// Locks passes the locks of a machine to the next one of the same term. The zero value has none.
type Locks struct{ held []heldRun }

type heldRun struct {
	group     string
	partition uint32
	run
}

// Close ends the waits for offsets, and passes on the locks.
func (m *Machine) Close() {
	for _, g := range m.groups {
		g.wake()
		for _, q := range g.queues {
			for _, r := range q.pending {
				if r.lock != nil {
					m.config.Locks.held = append(m.config.Locks.held, heldRun{g.name, q.partition, r})
				}
			}
		}
	}
}

// inheritLocks takes the locks of the last machine on offsets that are not done.
func (m *Machine) inheritLocks() {
	for _, h := range m.config.Locks.held {
		q := m.queue(h.group, h.partition)
		if q == nil {
			continue
		}
		if h.end > q.next+MaxLocks { // the lock follows a change that has failed, so its records were not delivered
			continue
		}
		if h.end > q.next {
			q.extend(run{first: q.next, end: h.end})
		}
		q.update(h.first, h.end, func(r *run) bool {
			// The records decide which receipts are valid. A lock that contradicts them follows a change that has failed.
			if r.lock.digest() == h.lock.digest() {
				r.lock = h.lock
			}
			return true
		})
	}
	m.config.Locks.held = nil
}

// queue returns a queue, or nil.
func (m *Machine) queue(group string, partition uint32) *queue {
	if g := m.groups[group]; g != nil {
		return g.queues[partition]
	}
	return nil
}

// Has reports whether a share group has a name.
func (m *Machine) Has(name string) bool { return m.groups[name] != nil }

// Names returns the names of all share groups, in no order.
func (m *Machine) Names() []string { return slices.Collect(maps.Keys(m.groups)) }

// Count returns the number of share groups.
func (m *Machine) Count() int { return len(m.groups) }

// Settings returns the settings for the name of a group, which need not exist.
func (m *Machine) Settings(group string) Settings { return m.config.Settings(group) }

// Summary has the figures of a group.
type Summary struct {
	Epoch           int32
	Members, Queues int
}

// Summary returns the figures of a group. They are 0 if it does not exist.
func (m *Machine) Summary(name string) Summary {
	g := m.groups[name]
	if g == nil {
		return Summary{}
	}
	return Summary{g.epoch, len(g.members), len(g.queues)}
}
