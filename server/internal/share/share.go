// Package share implements share groups (KIP-932), which use topics as work queues. Workers lock individual records,
// also called jobs, and acknowledge them. A worker is either a Kafka client that is a member of the group, or an HTTP
// worker, which acknowledges jobs with tokens called receipts.
//
// A queue is the delivery state of one group in one partition, which Kafka calls a share-partition. Each offset that a
// queue has reached is one of the following:
//
//   - in flight: locked by a worker, or available to the next one. A range of such offsets is a run.
//   - parked: withheld from delivery for a reason that [State] names. A range of such offsets is a span.
//   - done: nothing is stored about it.
//
// A job has failed when the group has given up on it. It is then dead-lettered or, without a dead letter, dropped. An
// operator can redrive failed jobs, which delivers them again.
//
// [Machine] is a part of the state machine of package groups, so it has no goroutines, timers, clock or mutexes: see
// package statelog. Errors come from package errcode. docs/internals/share-groups.md describes the design, and
// FORMAT.md the records.
package share

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// MaxLocks is the largest value of share.partition.max.record.locks. A partition also stops delivering new records
	// while this many wait for their dead letters.
	MaxLocks = 10_000
	// MaxQueues limits the partitions whose delivery state one request can change, and MaxBatchBytes limits the dead
	// letters and other batches that it appends. Together with maxPending, they ensure that a change fits into one log
	// entry.
	MaxQueues     = 1000
	MaxBatchBytes = 5 << 20

	// MaxDelay is the longest delay before a record is delivered again.
	MaxDelay = 7 * 24 * time.Hour

	// NoLimit is the delivery limit that an HTTP worker is told if its group keeps retrying.
	NoLimit = math.MaxInt32
	// FailingAfter is the number of failed deliveries from which a job counts as failing, in a group that keeps retrying.
	FailingAfter = 5
	// maxFailures is where the count of failed deliveries stops, because Kafka's delivery count has 16 bits.
	maxFailures = math.MaxInt16 - 1
	// failingDelay is the delay of a failing job that would otherwise have none, and so come before all other jobs.
	failingDelay = time.Second

	// maxDelayed is how many records of a partition may wait for a retry before it stops delivering new ones, so that it
	// leaves room for the group's other partitions. maxRetrying replaces it in a group that keeps retrying.
	maxDelayed, maxRetrying = 10_000, 90_000
	// maxPending limits a group's records that are in flight, or wait for a retry or a dead letter. At the limit, the
	// group delivers no new records. It may have minPending such records even if the memory quota is exhausted.
	minPending, maxPending = 8, 100_000
	// maxFailedRanges limits the ranges of failed and redriven offsets that a group remembers. Each partition may keep
	// minFailedRanges ranges regardless of any limit.
	minFailedRanges, maxFailedRanges = 4, 50_000
	// maxSaveBytes is the size of state records at which a tick or a fetch leaves the remaining partitions to the next.
	maxSaveBytes = 1 << 20
)

const (
	// The memory, in bytes, charged for a group without its name, for its state in one partition, and for each offset
	// that is in flight or waits for a retry or a dead letter.
	groupMemory, queueMemory, offsetMemory = 1000, 450, 120
	// spanMemory is the memory, in bytes, charged for a range of failed or redriven offsets.
	spanMemory = 80
	// idleTime is how long a share group is kept when it has neither members nor delivery state.
	idleTime = 10 * time.Minute
)

// Settings are the settings of a share group.
type Settings struct {
	// Session is how long a member may be silent, and Heartbeat the time between two of its heartbeats.
	Session, Heartbeat time.Duration
	// LockDuration is how long a lock lasts, and Renew says whether its holder can renew it.
	LockDuration time.Duration
	Renew        bool
	// DeliveryLimit is the maximum number of delivery attempts for a record.
	DeliveryLimit int
	// KeepRetrying exempts the deliveries to HTTP workers from DeliveryLimit.
	KeepRetrying bool
	Backoff      Backoff
	// MaxLocks is the number of in-flight records at which a partition stops delivering new ones.
	MaxLocks int
	// ReadCommitted hides the records of open and aborted transactions.
	ReadCommitted bool
	// Reset says where the group starts in a partition that it has never read.
	// WorkersStartEarliest overrides it for HTTP workers.
	Reset                Reset
	WorkersStartEarliest bool
	DeadLetters          DeadLetterSettings
	Ordering             Ordering
}

// ResetFor returns where the group starts in a partition that h is the first to read. By default, Kafka's clients
// start at the end, as they do in Kafka, but HTTP workers skip no job.
func (s *Settings) ResetFor(h Holder) *Reset {
	if h.IsHTTPWorker && s.WorkersStartEarliest {
		return &Reset{Earliest: true}
	}
	return &s.Reset
}

// LimitFor returns the maximum number of delivery attempts for a record that h has locked.
func (s *Settings) LimitFor(h Holder) int {
	if h.IsHTTPWorker && s.KeepRetrying {
		return NoLimit
	}
	return s.DeliveryLimit
}

// delayedLimit returns the number of delayed records at which a partition stops delivering new ones.
func (s *Settings) delayedLimit() int {
	if s.KeepRetrying {
		return maxRetrying
	}
	return maxDelayed
}

// deliversAlone reports whether h gets a record by itself after the given number of failures, so that a record that
// crashes the worker takes no others with it. That is its last attempt, or every fifth one if there is no limit.
func (s *Settings) deliversAlone(h Holder, failures int) bool {
	if s.LimitFor(h) == NoLimit {
		return (failures+1)%FailingAfter == 0
	}
	return s.DeliveryLimit > 2 && failures+1 >= s.DeliveryLimit
}

// halvesDeliveries reports whether a Kafka consumer gets only half as many records at a time with each further failure.
// As in Kafka, that begins when half of the delivery attempts have failed, and narrows down a record that crashes the
// consumer before its neighbours reach the limit too.
func (s *Settings) halvesDeliveries(h Holder, failures int) bool {
	return !h.IsHTTPWorker && failures >= max((s.DeliveryLimit+1)/2, 2)
}

// Backoff says how long an offset is delayed after a failed delivery.
type Backoff struct {
	// First is the delay after the first failure. Each further failure doubles the delay, up to Max.
	First, Max time.Duration
	// AppliesToKafkaClients applies the backoff to Kafka's clients too. Otherwise it applies only to HTTP workers.
	AppliesToKafkaClients bool
}

// after returns how long the locked offsets in r must wait for a retry if their current delivery fails.
func (b Backoff) after(r *inFlightRun) time.Duration {
	// Only HTTP workers have durable locks. Kafka's clients get no backoff unless b.AppliesToKafkaClients is set.
	if !r.lock.durable() && !b.AppliesToKafkaClients {
		return 0
	}
	delay := b.First
	for i := 0; i < r.failures && 0 < delay && delay < b.Max; i++ {
		delay = min(2*delay, b.Max)
	}
	return delay
}

// Reset is a value of share.auto.offset.reset. A group starts at the log start offset if Earliest is set, at the first
// record that is no older than Age if Age is set, and otherwise at the end of the partition.
type Reset struct {
	Earliest bool
	Age      *time.Duration
}

// DeadLetterSettings say where the dead letters of a group go.
type DeadLetterSettings struct {
	Topic string // "" if the group has no dead-letter topic
	Copy  bool   // whether dead letters include the key, value and headers of the original records
	User  string // whose permissions apply to writing them; "" means the server itself
}

// Config configures a [Machine]. All fields but Locks and Dropped are required.
type Config struct {
	// Members is the memory quota for members. Queues is the quota for groups and their delivery state.
	Members, Queues *limit.Quota
	// Settings returns the settings of the named group.
	Settings func(group string) Settings
	// CheckName returns an error if the name for a new share group is invalid or taken.
	CheckName func(group string) error
	// Locks passes record locks on to the next Machine when a leader reloads its state from the log. All Machines of
	// one Raft term must share it, and no others.
	Locks *Locks
	// Clocks returns a lower and an upper bound for the current time in Unix milliseconds, or 0 and math.MaxInt64 if
	// the time is unknown.
	Clocks func(now time.Time) (earliest, latest int64)
	// Dropped reports records that a group has given up on without a dead letter, once that is committed. It must not
	// block: see [statelog.Change.Responses].
	Dropped func([]Drop)
	// SafeDefaults reports whether the cluster's format level allows new groups to keep retrying.
	SafeDefaults func() bool
}

// Machine holds the members and the delivery state of all share groups. It is not safe for concurrent use.
type Machine struct {
	config  Config
	groups  map[string]*group
	unsaved []*queue // delivery states for the next ticks to save; some may have been saved or deleted since

	pendingOffsets      int            // offsets of all groups that are in flight, or await a retry or a dead letter
	failedRangesByOwner map[string]int // how many ranges of failed offsets the groups of each quota owner remember

	// loading holds the delayed and failed offsets of each saved record while the log is being read. The first tick
	// applies them, and sets loading to nil.
	loading  map[recordKey]savedSpans
	loadedAt time.Time // of the first tick
	now      time.Time // of the last tick, acquisition or acknowledgement
}

// uptime returns the time since the state was loaded. Retry delays are measured on this monotonic clock.
func (m *Machine) uptime() time.Duration { return m.now.Sub(m.loadedAt) }

// New returns a state machine without share groups, which is ready to load their saved records.
func New(c Config) *Machine {
	c.Locks = cmp.Or(c.Locks, new(Locks))
	return &Machine{
		config:              c,
		groups:              map[string]*group{},
		failedRangesByOwner: map[string]int{},
		loading:             map[recordKey]savedSpans{},
	}
}

// group is a share group.
type group struct {
	machine    *Machine
	name       string
	quotaOwner string // whose memory quota the group and its delivery state count against
	epoch      int32
	members    map[string]*member
	queues     map[uint32]*queue // the delivery state, by partition number
	turns      uint64            // counts the turns that its partitions have had in fetches
	// safeDefaults is set if the group was created at a format level with safe defaults. Older groups keep their limit.
	safeDefaults bool

	pendingOffsets int // number of offsets that are in flight, or wait for a retry or a dead letter
	failedRanges   int // number of offset ranges that have failed, or were queued again after failing
	lined          linesSize

	nextTickAt time.Time // when the group next needs a tick; no timeout ends earlier
	usedAt     time.Time // when it last had members, or was created

	// freed wakes the waiting fetches: it is canceled when offsets become available without an append. It is nil until
	// a fetch waits.
	freed       context.Context
	cancelFreed context.CancelFunc
	atLimit     bool // a fetch has hit a limit since freed was last canceled, so finishing an offset must cancel freed
}

var errNoMemory = errcode.New(errcode.GroupFull,
	"the memory for groups is used up: delete groups, remove members, or raise --max-memory")

// getOrCreateGroup returns the named share group. If there is none, it creates one and charges its memory to owner.
func (m *Machine) getOrCreateGroup(now time.Time, name, owner string) (*group, error) {
	if g := m.groups[name]; g != nil {
		return g, nil
	}
	if err := m.config.CheckName(name); err != nil {
		return nil, err
	}
	if !m.config.Queues.CanTake(owner, groupBytes(name)) {
		return nil, errNoMemory
	}
	g := m.addGroup(name, owner)
	g.usedAt = now
	g.safeDefaults = m.config.SafeDefaults()
	return g, nil
}

// groupBytes returns the memory to charge for a share group itself, without its members and delivery state.
// The name counts several times, to cover its copies in a response.
func groupBytes(name string) int64 { return int64(groupMemory + limit.GrowthFactor*len(name)) }

// addGroup adds an empty share group, and charges its memory to owner even if that exceeds the quota.
func (m *Machine) addGroup(name, owner string) *group {
	g := &group{
		machine:    m,
		name:       name,
		quotaOwner: owner,
		epoch:      1,
		members:    map[string]*member{},
		queues:     map[uint32]*queue{},
	}
	m.groups[name] = g
	m.config.Queues.Add(owner, groupBytes(name))
	return g
}

// delete removes the group and refunds its memory. The group must have neither members nor delivery state.
func (g *group) delete() {
	g.wakeFetches()
	delete(g.machine.groups, g.name)
	g.machine.config.Queues.Add(g.quotaOwner, -groupBytes(g.name))
}

func (g *group) settings() Settings { return g.machine.config.Settings(g.name) }

// tickAt makes sure that the group's timeouts are checked by the given deadline. It returns the deadline unchanged, so
// that the caller can store it.
func (g *group) tickAt(deadline time.Time) time.Time {
	if deadline.Before(g.nextTickAt) {
		g.nextTickAt = deadline
	}
	return deadline
}

// wakeFetches wakes the fetches that are waiting for records of the group to become available.
func (g *group) wakeFetches() {
	if g.freed != nil {
		g.cancelFreed()
	}
	g.freed, g.cancelFreed = nil, nil
	g.atLimit = false
}

// sortedQueues returns the group's per-partition states sorted by partition number, so that simulations are repeatable.
func (g *group) sortedQueues() []*queue {
	return slices.SortedFunc(maps.Values(g.queues), func(a, b *queue) int {
		return cmp.Compare(a.partition, b.partition)
	})
}

// Tick handles the timeouts of record locks, retry delays and member sessions, and adds to c the state that has changed
// outside of a request. The first call after m was loaded from the log is different: it only completes the loading and
// restores the consumers' record locks.
func (m *Machine) Tick(now time.Time, c *statelog.Change) {
	m.now = now
	if m.loading != nil {
		m.finishLoad()
		m.inheritLocks()
		return
	}
	var due []string
	for name, g := range m.groups {
		if !now.Before(g.nextTickAt) {
			due = append(due, name)
		}
	}
	slices.Sort(due)
	for _, name := range due {
		m.groups[name].tick(now)
	}
	m.saveScheduledQueues(c)
}

// saveScheduledQueues adds the state of the changed share-partitions to c. It stops at maxSaveBytes, and leaves the
// rest to the next tick.
func (m *Machine) saveScheduledQueues(c *statelog.Change) {
	saved := 0
	for size := 0; saved < len(m.unsaved) && size < maxSaveBytes; saved++ {
		m.unsaved[saved].saveScheduled = false
		size += m.unsaved[saved].save(c)
	}
	m.unsaved = slices.Delete(m.unsaved, 0, saved)
}

// tick removes timed-out members and locks, wakes waiting fetches if a retry is due, and removes the group if it has
// been unused for idleTime.
func (g *group) tick(now time.Time) {
	g.nextTickAt = now.Add(idleTime)
	if len(g.members) > 0 {
		g.usedAt = now
	}
	for _, o := range g.members {
		if now.Before(o.expires) {
			g.tickAt(o.expires)
		} else {
			g.removeMember(o)
		}
	}
	g.failLocks(func(l *lock) bool {
		timedOut := !now.Before(l.expiresAt)
		if !timedOut {
			g.tickAt(l.expiresAt)
		}
		return timedOut
	})
	for _, q := range g.queues {
		if q.hasRetryDue() {
			g.wakeFetches()
		}
	}
	if len(g.members)+len(g.queues) == 0 && now.Sub(g.usedAt) >= idleTime {
		g.delete()
	}
}

// failLocks releases each of the group's record locks for which hasEnded returns true, for example because it has timed
// out. That counts as a failed delivery, unless the lock was restored from a former leader. The next tick saves the
// result.
func (g *group) failLocks(hasEnded func(*lock) bool) {
	if g.pendingOffsets == 0 {
		return
	}
	settings := g.settings()
	for _, q := range g.sortedQueues() {
		q.updateInFlight(0, q.deliveredUpTo, func(r *inFlightRun) (keep bool) {
			if r.lock == nil || !hasEnded(r.lock) {
				return true
			}
			if r.lock.restored { // the former leader may have stopped before the worker got the record
				q.unlock(r)
				return true
			}
			return q.endDelivery(r, Release, settings.Backoff.after(r), &settings)
		})
		q.saveLater()
	}
}

// EndSession releases the record locks that a consumer has acquired in its share session, as if they had timed out.
func (m *Machine) EndSession(group string, h Holder) {
	if g := m.groups[group]; g != nil {
		g.failLocks(func(l *lock) bool { return l.holder == h })
	}
}

// Locks preserves the record locks of share groups while a leader discards its state and reloads it from the log, as it
// does after a failed append. Most locks are not in the log, so a reload would otherwise give locked records to a
// second consumer. The zero value is empty.
type Locks struct{ runs []lockedRun }

// lockedRun is a range of locked offsets, with its group and partition, that is carried over a reload of the state.
type lockedRun struct {
	group     string
	partition uint32
	inFlightRun
}

// Close wakes all waiting share fetches, and saves the record locks in Config.Locks. Most locks are not in the log. If
// the leader reloads its state, as it does after a failed append, the new Machine takes them from there.
func (m *Machine) Close() {
	for _, g := range m.groups {
		g.wakeFetches()
		for _, q := range g.queues {
			for _, r := range q.inFlight {
				if r.lock != nil {
					m.config.Locks.runs = append(m.config.Locks.runs, lockedRun{g.name, q.partition, r})
				}
			}
		}
	}
}

// inheritLocks restores the record locks that consumers held before this leader reloaded its state from the log, as it
// does after a failed append. It restores them only for offsets that are still unfinished.
func (m *Machine) inheritLocks() {
	for _, old := range m.config.Locks.runs {
		if q := m.queue(old.group, old.partition); q != nil {
			q.inheritLock(old.inFlightRun)
		}
	}
	m.config.Locks.runs = nil
}

// inheritLock gives a consumer back the lock that it had on a range of offsets before an append failed and the leader
// reloaded its state from the log. A lock that depended on the failed append is dropped, because the consumer never got
// the records.
func (q *queue) inheritLock(old inFlightRun) {
	// A lock so far ahead of the saved state depended on the failed append.
	if old.end > q.deliveredUpTo+MaxLocks {
		return
	}
	// Fetches by Kafka's clients are not saved, so the loaded state may not have these offsets in flight yet.
	if old.end > q.deliveredUpTo {
		q.extend(inFlightRun{first: q.deliveredUpTo, end: old.end})
	}
	q.updateInFlight(old.first, old.end, func(r *inFlightRun) (keep bool) {
		// The locks of HTTP workers are saved in the log, so for them the log decides. Other locks have the hash 0.
		agreesWithLog := r.lock.savedHash() == old.lock.savedHash()
		if agreesWithLog {
			r.lock = old.lock
		}
		return true
	})
}

// queue returns a group's delivery state in a partition, or nil if there is none.
func (m *Machine) queue(group string, partition uint32) *queue {
	if g := m.groups[group]; g != nil {
		return g.queues[partition]
	}
	return nil
}

// Has reports whether a share group with the given name exists.
func (m *Machine) Has(name string) bool { return m.groups[name] != nil }

// HasSafeDefaults reports whether the named share group exists, and was created at a format level with safe defaults.
func (m *Machine) HasSafeDefaults(name string) bool {
	return m.Has(name) && m.groups[name].safeDefaults
}

// Names returns the names of all share groups, in no order.
func (m *Machine) Names() []string { return slices.Collect(maps.Keys(m.groups)) }

// Count returns the number of share groups.
func (m *Machine) Count() int { return len(m.groups) }

// Settings returns the settings of the named group, which need not exist.
func (m *Machine) Settings(group string) Settings { return m.config.Settings(group) }

// Overview holds a share group's epoch, its member count, and the number of partitions in which it has delivery state.
type Overview struct {
	Epoch           int32
	Members, Queues int
}

// Overview returns a share group's epoch and counts, or the zero value if the group does not exist.
func (m *Machine) Overview(name string) Overview {
	g := m.groups[name]
	if g == nil {
		return Overview{}
	}
	return Overview{g.epoch, len(g.members), len(g.queues)}
}
