// Package txn is the state machine of the transaction coordinator. It embeds the state machine of package groups,
// because a commit changes a transaction and consumer offsets atomically. It has no goroutines, timers, clock or locks:
// its methods take the current time and return the records to append, as package statelog describes. Errors come from
// package errcode, unless a comment says otherwise.
//
// The rules come from Kafka's TransactionCoordinator (KIP-98, KIP-360, KIP-447, KIP-890), without the states in which
// Kafka writes markers into partitions. docs/internals/transactions.md has the design, and FORMAT.md the records.
package txn

import (
	"container/list"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
)

// State is the state of a transactional id. Its numeric values are stored in the log.
type State uint8

// The states. Only an id that is Ongoing has an open transaction.
const (
	Empty State = iota
	Ongoing
	Committed
	Aborted
)

// String returns Kafka's name of the state.
func (s State) String() string {
	return [...]string{"Empty", "Ongoing", "CompleteCommit", "CompleteAbort"}[s]
}

// Producer is a producer id with its epoch.
type Producer struct {
	ID    int64
	Epoch int16
}

// NoProducer stands for a producer that is not known.
var NoProducer = Producer{-1, -1}

// Config configures a [Machine]. All fields are required.
type Config struct {
	// Memory is the quota for transactional ids and their open transactions. Each state machine needs a new one.
	Memory *limit.Quota
	// Retention returns how long an id stays after its last change, unless it has an open transaction.
	Retention func() time.Duration
	// Elected is when the node became the leader. The timeouts of transactions that began earlier count from then.
	Elected time.Time
	// BootstrapID returns a number that changes only when a new cluster is formed from the log, as in a restore.
	BootstrapID func() uint64
	// MayBegin reports whether a producer may begin or extend a transaction, given the limit on aborted transactions.
	MayBegin func(producer int64) bool
}

// Machine holds the state of all transactional ids and groups. It implements [statelog.Machine], and is not safe for
// concurrent use.
type Machine struct {
	*groups.Machine

	config    Config
	endOffset uint64 // the offset after the last applied record of __consumer_offsets
	ended     Ended  // counts the commits, aborts and timeouts

	ids  map[string]*idState
	open map[string]*idState   // the ids with an open transaction
	idle map[string]*list.List // the other ids by quota owner, least recently changed first

	pendingOffsets map[string]map[string]pendingOffset // offset commits of open transactions, by id and OffsetCommitKey
	unstable       map[string]int                      // how many of those commits there are for each OffsetCommitKey
}

// idState is the in-memory state of a transactional id.
type idState struct {
	id              string
	record                        // the part that is stored in the log
	predatesRestore bool          // the record predates a restore or recovery of the cluster, so its producer is fenced
	deadline        time.Time     // when its open transaction times out; zero until the next check for timeouts
	idle            *list.Element // its place in the list of ids without an open transaction, or nil
}

// New returns a state machine without transactional ids, which commits consumer offsets to g.
func New(g *groups.Machine, c Config) *Machine {
	// This deliberate bug exists only in test builds. It hides from the machine that the cluster was restored.
	if planted.Bug("producer survives restore") {
		c.BootstrapID = func() uint64 { return 0 }
	}
	return &Machine{
		Machine:        g,
		config:         c,
		ids:            map[string]*idState{},
		open:           map[string]*idState{},
		idle:           map[string]*list.List{},
		pendingOffsets: map[string]map[string]pendingOffset{},
		unstable:       map[string]int{},
	}
}

// insert adds a transactional id, and charges its memory even if that exceeds the quota.
func (m *Machine) insert(e *idState) {
	m.ids[e.id] = e
	m.config.Memory.Add(e.quotaOwner, e.memory(e.id))
	if e.state == Ongoing {
		m.open[e.id] = e
		return
	}
	if m.idle[e.quotaOwner] == nil {
		m.idle[e.quotaOwner] = list.New()
	}
	e.idle = m.idle[e.quotaOwner].PushBack(e)
}

// remove removes a transactional id from memory, and returns that memory to its owner's quota.
func (m *Machine) remove(e *idState) {
	delete(m.ids, e.id)
	delete(m.open, e.id)
	m.config.Memory.Add(e.quotaOwner, -e.memory(e.id))
	if e.idle == nil {
		return
	}
	m.idle[e.quotaOwner].Remove(e.idle)
	if m.idle[e.quotaOwner].Len() == 0 {
		delete(m.idle, e.quotaOwner)
	}
}

// longestIdle returns the least recently changed of an owner's transactional ids without an open transaction, or nil.
func (m *Machine) longestIdle(owner string) *list.Element {
	if m.idle[owner] == nil {
		return nil
	}
	return m.idle[owner].Front()
}

// maxRecordsPerChange is the number of records at which aborting or expiring transactional ids stops, and leaves the
// rest to the next log entry. That many records take less than 3 MiB.
const maxRecordsPerChange = 1000

// Overdue returns the ids whose transactions have reached their timeouts, sorted by name.
// A timeout counts from the start of the transaction or from this leader's election, whichever is later. The first call
// that sees a transaction stores its deadline.
func (m *Machine) Overdue(now time.Time) (ids []string) {
	// planted.Bug is true only in test builds that inject a deliberate bug.
	if planted.Bug("timeout too late") {
		now = now.Add(-time.Second)
	}
	for id, e := range m.open {
		if e.deadline.IsZero() { // computed only once, so that later jumps of the wall clock have no effect
			e.deadline = now.Add(e.timeout - min(e.age(now), now.Sub(m.config.Elected)))
		}
		if planted.Bug("timeout ignores election") {
			e.deadline = now.Add(e.timeout - e.age(now))
		}
		if now.After(e.deadline) {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// AbortOverdue aborts transactions that have timed out, and fences their producers. It stops at maxRecordsPerChange
// records, and leaves the rest to the next call. The result has only internal records, so [statelog.Leader.Force] can
// append it even on a full disk.
func (m *Machine) AbortOverdue(now time.Time) (c statelog.Change) {
	for _, id := range m.Overdue(now) {
		if len(c.Control) >= maxRecordsPerChange {
			break
		}
		next := m.ids[id].record
		next.end(Aborted)
		next.bumpEpoch()
		m.save(&c, now, id, &next)
		m.ended.Timeouts++
	}
	return c
}

// ExpireIDs returns tombstones for transactional ids that have been unused for longer than the retention. It limits
// their number, so the caller must repeat the call until the change is empty.
func (m *Machine) ExpireIDs(now time.Time) (c statelog.Change) {
	// The nodes' clocks differ, so the current time is somewhere between earliest and latest. Ages are measured up to
	// earliest, so that no id expires early.
	earliest, latest := m.Clocks(now)
	for _, owner := range slices.Sorted(maps.Keys(m.idle)) {
		for at := m.idle[owner].Front(); at != nil && len(c.Control) < maxRecordsPerChange; at = at.Next() {
			e := at.Value.(*idState)
			e.changedAt = min(e.changedAt, latest) // it was unknown, or came from clocks that were ahead
			if earliest-e.changedAt > m.config.Retention().Milliseconds() {
				m.expire(&c, e.id)
			}
		}
	}
	return c
}

// Description describes a transactional id.
type Description struct {
	ID       string
	Producer Producer
	State    State
	// Started is when its last transaction began, in Unix milliseconds; -1 if the state is Empty. Age is the time since
	// then.
	Started      int64
	Age, Timeout time.Duration
	// Partitions has the numbers of the partitions of its open transaction, in ascending order. Do not modify them.
	Partitions []uint32
	// WithOffsets says that the open transaction may have offsets of groups.
	WithOffsets bool
}

func (e *idState) describe(now time.Time) Description {
	return Description{e.id, e.producer, e.state, e.started, e.age(now), e.timeout, e.partitions, e.withOffsets}
}

// Transaction describes a transactional id, and reports whether it exists.
func (m *Machine) Transaction(now time.Time, id string) (Description, bool) {
	e := m.ids[id]
	if e == nil {
		return Description{}, false
	}
	return e.describe(now), true
}

// Transactions describes all transactional ids, in no particular order.
func (m *Machine) Transactions(now time.Time) []Description {
	all := make([]Description, 0, len(m.ids))
	for _, e := range m.ids {
		all = append(all, e.describe(now))
	}
	return all
}

// OpenByProducer describes the open transactions, by producer id.
func (m *Machine) OpenByProducer(now time.Time) map[int64]Description {
	open := make(map[int64]Description, len(m.open))
	for _, e := range m.open {
		open[e.producer.ID] = e.describe(now)
	}
	return open
}

// Ended counts the transactions that have ended since the state machine was loaded. Aborts includes Timeouts.
type Ended struct{ Commits, Aborts, Timeouts uint64 }

// Stats holds statistics about transactional ids and their transactions.
type Stats struct {
	IDs, Open int
	Memory    int64 // in bytes
	Ended
	// Oldest is the id with the oldest open transaction, or else the zero value.
	Oldest Description
}

// Stats returns the current statistics about transactions.
func (m *Machine) Stats(now time.Time) Stats {
	s := Stats{IDs: len(m.ids), Open: len(m.open), Memory: m.config.Memory.Taken(), Ended: m.ended}
	for _, e := range m.open {
		if s.Oldest.ID == "" || e.started < s.Oldest.Started {
			s.Oldest = e.describe(now)
		}
	}
	return s
}
