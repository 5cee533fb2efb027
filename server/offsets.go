package server

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/groups"
	"github.com/zue-log/zue/server/limit"
	"github.com/zue-log/zue/server/users"
	"github.com/zue-log/zue/storage"
)

// The offsets that consumer groups have committed are records of a compacted topic. So committing is an append like others,
// and backups, new nodes and a new leader have the offsets. The leader also keeps them in memory.
//
//	key    1 byte: 1 | 4 bytes, big-endian: number of the partition in the log | name of the group
//	value  1 byte: 2 (version) | uvarint: offset | varint: leader epoch of the client | varint: time |
//	       1 byte: length of the owner | owner | metadata of the client
//
// A topic that is created again has other partition numbers, so its groups start afresh.
//
// The topic also has a record for each group, so that a new leader continues the group or its time without members.
//
//	key    1 byte: 2 | name of the group
//	value  JSON (see groups/saved.go), or 1 byte: 1 | varint: time at which the last member has gone
//
// Times are Unix milliseconds on the clocks of a majority, or unknownTime.

const (
	offsetsTopic   = users.OffsetsTopic
	offsetKind     = 1
	stateKind      = 2
	offsetsVersion = 2
	emptyState     = 1
	// unknownTime is in the future, so it expires nothing. The expiry replaces such times with the present.
	unknownTime = math.MaxInt64
	// maxGroupState is the maximum length of a group's record. A larger group rebalances after a change of leader.
	maxGroupState = 4 << 20
	// maxCommit is the maximum length of the records of a commit, which are in one entry. Deletions are split at maxDeletion.
	maxCommit   = 8 << 20
	maxDeletion = 1 << 20
	// loadInterval is the time between two checks whether the node has become the leader, and must load the offsets.
	loadInterval = time.Second
	// maxExpiryInterval is the time between two searches for offsets that have expired, unless the retention is short.
	maxExpiryInterval = time.Minute
)

// errInternal refuses a client's change of offsetsTopic. The leader trusts its records: it loads all of them, whatever the limits.
var errInternal = &wire.Error{Code: wire.CodeInvalidTopic, Message: "only the server may change " + offsetsTopic}

// leading is what a node knows about consumer groups while it leads.
type leading struct {
	*groups.Coordinator
	service *service
	term    uint64
	loaded  chan struct{} // closed when all committed offsets are known, or err is set
	err     error

	memberMemory, offsetMemory *limit.Quota
	clock                      atomic.Pointer[majorityClock]
	log                        atomic.Uint32 // number of the partition with the offsets; 0: it did not exist
	measuring                  sync.Mutex    // held by groupLags, which needs memory for all partitions

	mu      sync.Mutex               // held only for lookups, and never while waiting
	offsets map[string]*groupOffsets // by the name of the group
	unsaved map[string]*groupSave    // the last save of each group, until it has succeeded
}

func newLeading(s *service, term uint64) *leading {
	l := &leading{
		service: s, term: term, loaded: make(chan struct{}), offsets: map[string]*groupOffsets{}, unsaved: map[string]*groupSave{},
		memberMemory: limit.NewQuota(s.limits.plan.members, &s.limits.members),
		offsetMemory: limit.NewQuota(s.limits.plan.offsets, &s.limits.offsets),
	}
	l.Coordinator = groups.New(l.memberMemory)
	l.Save = l.saveGroup
	return l
}

// groupLeader holds the current leading; nil while the node does not lead.
type groupLeader struct {
	mu  sync.Mutex
	now *leading
}

// leading returns the groups if this node leads. Otherwise, the error is kerr.NotCoordinator.
func (s *service) leading() (*leading, error) {
	st := s.role()
	if st.Role != core.RoleLeader {
		return nil, kerr.NotCoordinator
	}
	l, created := s.groups.at(s, st.Term)
	if l == nil {
		return nil, kerr.NotCoordinator // the node has been elected again since
	}
	if created {
		if l.err = l.load(); l.err != nil {
			s.logger.Warn("cannot load the offsets of consumer groups", "err", l.err)
			s.groups.drop(l)
		}
		close(l.loaded)
	}
	select {
	case <-l.loaded:
	case <-s.waits.Done():
		return nil, kerr.NotCoordinator
	}
	if l.err != nil {
		return nil, kerr.NotCoordinator
	}
	return l, nil
}

// at returns the groups of a term, and whether the caller must load them. It returns nil if there is a newer term.
func (g *groupLeader) at(s *service, term uint64) (l *leading, created bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.now != nil && g.now.term > term:
		return nil, false
	case g.now != nil && g.now.term == term:
		return g.now, false
	}
	g.end()
	g.now = newLeading(s, term)
	return g.now, true
}

// drop ends l if it is the current one.
func (g *groupLeader) drop(l *leading) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.now == l {
		g.end()
	}
}

// end ends all groups. Their members find the new coordinator. The caller holds g.mu.
func (g *groupLeader) end() {
	if g.now != nil {
		g.now.Close()
		g.now = nil
	}
}

// observe is called with the node's status several times per election timeout.
func (g *groupLeader) observe(st *core.Status) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.now != nil && (st.Role != core.RoleLeader || st.Term != g.now.term) {
		g.end()
	}
}

// maintainGroups loads the offsets when the node has become the leader, and expires them, until the server stops. Lag and
// expiry must not wait for the request of a client: all members may be dead.
func (s *service) maintainGroups() {
	ticks := time.NewTicker(loadInterval)
	defer ticks.Stop()
	// A new leader waits one interval, in which members that its predecessor could not save come back.
	interval := min(s.opts.OffsetsRetention/10, maxExpiryInterval)
	var last *leading
	var expired time.Time
	for {
		select {
		case <-ticks.C:
		case <-s.waits.Done():
			return
		}
		l := s.groups.current()
		if _, err := s.partition(offsetsTopic, 0); err == nil {
			l, _ = s.leading()
		}
		if l != last {
			last, expired = l, time.Now()
		}
		if l == nil {
			continue
		}
		l.readClock()
		if time.Since(expired) > interval {
			l.expire()
			expired = time.Now()
		}
	}
}

// current returns the groups if they are loaded, or else nil.
func (g *groupLeader) current() *leading {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.now == nil {
		return nil
	}
	select {
	case <-g.now.loaded:
		return g.now
	default:
		return nil
	}
}

// load reads all committed offsets, and the groups.
func (l *leading) load() error {
	s := l.service
	if _, err := s.node.Barrier(s.waits); err != nil { // the node has seen all commits of earlier leaders
		return err
	}
	defer l.readClock()
	number, err := s.partition(offsetsTopic, 0)
	if errors.Is(err, catalog.ErrUnknown) {
		return nil
	}
	e, failed := s.extent(number)
	if err = errors.Join(err, failed); err != nil {
		return err
	}
	l.log.Store(number)
	states := map[string][]byte{}
	_, err = s.eachRecord(s.waits, number, e.Start, func(r *storage.Record) bool {
		switch {
		case len(r.Key) == 0 || r.Key[0] != stateKind:
			l.apply(r)
		case len(r.Value) == 0:
			delete(states, string(r.Key[1:]))
		default:
			states[string(r.Key[1:])] = bytes.Clone(r.Value)
		}
		return true
	})
	if err != nil {
		if damage := storage.DamageIn(err); damage != nil {
			s.foundDamage(damage) // a later attempt finds it repaired
		}
		return fmt.Errorf("read %s: %w", offsetsTopic, err)
	}
	// The offsets are complete only if the term has not changed. A later leader commits after e.End, and compaction may
	// then remove records that this load has not read yet.
	if st, err := s.node.Status(s.waits); err != nil || st.Term != l.term {
		return cmp.Or(err, core.ErrNotLeader)
	}
	for group, state := range states {
		l.restore(group, state)
		delete(states, group)
	}
	return nil
}

// restore continues a group with the value of its record.
func (l *leading) restore(group string, state []byte) {
	since := int64(unknownTime)
	if state[0] == emptyState {
		if at, n := binary.Varint(state[1:]); n > 0 {
			since = at
		}
	} else if err := l.Restore(group, state); err != nil {
		l.service.logger.Warn("cannot continue a consumer group; its members join again", "group", group, "err", err)
	}
	l.setEmptySince(group, since)
}

// groupSave is an attempt to append the state of a group.
type groupSave struct {
	done chan struct{} // closed when err is valid
	err  error
}

// awaitSaved waits until the last attempt to save a group has ended, and returns its error.
func (l *leading) awaitSaved(group string) error {
	l.mu.Lock()
	save := l.unsaved[group]
	l.mu.Unlock()
	if save == nil {
		return nil
	}
	<-save.done
	return save.err
}

// ensureSaved returns nil when the state of a group is durable. Commits wait for this, so a leader that has a commit never
// restores an earlier generation, whose members could send the group back.
func (l *leading) ensureSaved(group string) error {
	if l.awaitSaved(group) == nil {
		return nil
	}
	if err := l.SaveAgain(group); err != nil {
		return err
	}
	return l.awaitSaved(group)
}

// beginSave records an attempt to save a group, and returns the function that ends it. While saves fail, the group needs
// memory even without members.
func (l *leading) beginSave(group string) (done func(error)) {
	save, memory := &groupSave{done: make(chan struct{})}, int64(groupMemory+len(group))
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.unsaved[group] == nil {
		l.memberMemory.Add("", memory)
	}
	l.unsaved[group] = save
	return func(err error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		if err == nil && l.unsaved[group] == save {
			delete(l.unsaved, group)
			l.memberMemory.Add("", -memory)
		}
		save.err = err
		close(save.done)
	}
}

// saveGroup implements groups.Coordinator.Save.
func (l *leading) saveGroup(group string, state []byte) {
	done := l.beginSave(group)
	number, err := l.service.partition(offsetsTopic, 0)
	if err != nil { // the first commit creates the topic
		if state == nil {
			err = nil // there is no record to delete
		}
		done(err)
		return
	}
	switch now := l.now(); {
	case len(state) > maxGroupState:
		state = binary.AppendVarint([]byte{emptyState}, unknownTime)
	case state == nil && l.setEmptySince(group, now):
		state = binary.AppendVarint([]byte{emptyState}, now)
	}
	l.append(number, []storage.Record{stateRecord(group, state)}, replication.NextUnknown, func(_ uint64, err error) { done(err) })
}

func stateRecord(group string, state []byte) storage.Record {
	return storage.Record{Key: append([]byte{stateKind}, group...), Value: state}
}

// append appends records in the leader's term. It waits for the memory of appends, but not for done.
func (l *leading) append(partition uint32, records []storage.Record, next replication.Next, done func(first uint64, err error)) {
	s, size := l.service, appendOverhead
	for i := range records {
		size += len(records[i].Key) + len(records[i].Value) + recordOverhead
	}
	held := s.limits.appends.take(s.aborted, size, nil)
	s.node.AppendRecordsInTerm(l.term, partition, records, next, func(first uint64, _ core.NodeID, err error) {
		s.limits.appends.giveBack(held)
		done(first, err)
	})
}
