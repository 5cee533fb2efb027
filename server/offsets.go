package server

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/groups"
	"github.com/zue-log/zue/server/users"
	"github.com/zue-log/zue/server/web"
	"github.com/zue-log/zue/storage"
)

// The offsets that consumer groups have committed are records of a compacted topic. So committing is an append like others,
// and backups, new nodes and a new leader have the offsets. The leader also keeps them in memory.
//
//	key    1 byte: 1 (version) | 4 bytes, big-endian: number of the partition in the log | name of the group
//	value  1 byte: 1 (version) | uvarint: offset | varint: leader epoch of the client | varint: time in ms | metadata of the client
//
// A topic that is created again has other partition numbers, so its groups start afresh.
//
// The topic also has a record for each group with members, so that a new leader continues the group.
//
//	key    1 byte: 2 | name of the group
//	value  JSON: see groups/saved.go

const (
	offsetsTopic   = users.OffsetsTopic
	offsetsVersion = 1
	stateKey       = 2
	// maxGroupState is the maximum length of a group's record. A larger group rebalances after a change of leader.
	maxGroupState = 4 << 20
	// expiryInterval is the time between two searches for offsets that have expired.
	expiryInterval = 10 * time.Minute
	// loadInterval is the time between two checks whether the node has become the leader, and must load the offsets.
	loadInterval = time.Second
	// loadRecords is how many records are read at a time when a node becomes the leader.
	loadRecords = 1000
)

// offset is an offset that a group has committed.
type offset struct {
	next     int64 // the group continues there; clients commit negative ones to start afresh
	epoch    int32
	metadata string
	at       int64  // time of the commit in ms
	position uint64 // of its record, which decides which of two commits counts
}

// leading is what a node knows about consumer groups while it leads.
type leading struct {
	*groups.Coordinator
	service *service
	term    uint64
	began   time.Time
	loaded  chan struct{} // closed when all committed offsets are known, or err is set
	err     error

	// changing is held while offsets are committed, and exclusively while the offsets of a group are deleted.
	changing sync.RWMutex
	seen     map[string]time.Time // when the expiry last found members in a group; guarded by changing
	// ordering is held from the check of a commit until its records have their place in the order of appends. Otherwise the
	// commit of a member that has just lost a partition could follow that of the next owner, and send the group back.
	ordering sync.Mutex
	unsaved  sync.Map // the last *groupSave by the name of its group, until it has succeeded

	mu        sync.Mutex
	partition uint32                       // number of the partition with the offsets
	offsets   map[string]map[uint32]offset // by group and number of the partition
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
	g.now = &leading{
		Coordinator: groups.New(), service: s, term: term, began: time.Now(), loaded: make(chan struct{}),
		offsets: map[string]map[uint32]offset{}, seen: map[string]time.Time{},
	}
	g.now.Save = g.now.saveGroup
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
	for expired := time.Now(); ; {
		select {
		case <-ticks.C:
		case <-s.waits.Done():
			return
		}
		if _, err := s.partition(offsetsTopic, 0); err != nil {
			continue
		}
		if l, err := s.leading(); err == nil && time.Since(expired) > expiryInterval {
			l.expire()
			expired = time.Now()
		}
	}
}

// load reads all committed offsets, and the groups.
func (l *leading) load() error {
	s := l.service
	if _, err := s.node.Barrier(s.waits); err != nil { // the node has seen all commits of earlier leaders
		return err
	}
	number, err := s.partition(offsetsTopic, 0)
	if errors.Is(err, catalog.ErrUnknown) {
		return nil
	}
	e, failed := s.extent(number)
	if err = errors.Join(err, failed); err != nil {
		return err
	}
	l.partition = number
	states := map[string][]byte{}
	for next := e.Start; next < e.End; {
		var records []storage.Record
		if records, next, err = s.records(s.waits, number, next, loadRecords, wholeRecord); err != nil {
			if damage := storage.DamageIn(err); damage != nil {
				s.foundDamage(damage) // a later attempt finds it repaired
			}
			return fmt.Errorf("read %s: %w", offsetsTopic, err)
		}
		for i := range records {
			if r := &records[i]; len(r.Key) > 0 && r.Key[0] == stateKey {
				states[string(r.Key[1:])] = r.Value
			} else {
				l.apply(r)
			}
		}
	}
	// The offsets are complete only if the term has not changed. A later leader commits after e.End, and compaction may
	// then remove records that this load has not read yet.
	if st, err := s.node.Status(s.waits); err != nil || st.Term != l.term {
		return cmp.Or(err, core.ErrNotLeader)
	}
	for group, state := range states {
		if len(state) == 0 {
			continue
		}
		if err := l.Restore(group, state); err != nil {
			s.logger.Warn("cannot continue a consumer group; its members join again", "group", group, "err", err)
		}
	}
	return nil
}

// groupSave is an attempt to append the state of a group.
type groupSave struct {
	done chan struct{} // closed when err is valid
	err  error
}

// awaitSaved waits until the last attempt to save a group has ended, and returns its error.
func (l *leading) awaitSaved(group string) error {
	last, unsaved := l.unsaved.Load(group)
	if !unsaved {
		return nil
	}
	save := last.(*groupSave)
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

// saveGroup implements groups.Coordinator.Save.
func (l *leading) saveGroup(group string, state []byte) {
	save := &groupSave{done: make(chan struct{})}
	l.unsaved.Store(group, save)
	done := func(_ uint64, _ core.NodeID, err error) {
		if save.err = err; err == nil {
			l.unsaved.CompareAndDelete(group, save)
		}
		close(save.done)
	}
	number, err := l.service.partition(offsetsTopic, 0)
	if err != nil { // the first commit creates the topic
		if state == nil {
			err = nil // there is no record to delete
		}
		done(0, 0, err)
		return
	}
	if len(state) > maxGroupState {
		state = nil
	}
	l.service.node.AppendRecordsInTerm(l.term, number, []storage.Record{{Key: append([]byte{stateKey}, group...), Value: state}}, replication.NextUnknown, done)
}

func wholeRecord(r *storage.Record) storage.Record {
	return storage.Record{Offset: r.Offset, Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value)}
}

// apply applies a committed record. Older records than the last one of the same key have no effect.
func (l *leading) apply(r *storage.Record) {
	if len(r.Key) < 5 || r.Key[0] != offsetsVersion {
		return
	}
	partition, group := binary.BigEndian.Uint32(r.Key[1:]), string(r.Key[5:])
	l.mu.Lock()
	defer l.mu.Unlock()
	all := l.offsets[group]
	if old, ok := all[partition]; ok && old.position > r.Offset {
		return
	}
	o, ok := parseOffset(r.Value)
	if !ok {
		if delete(all, partition); len(all) == 0 {
			delete(l.offsets, group)
		}
		return
	}
	if all == nil {
		all = map[uint32]offset{}
		l.offsets[group] = all
	}
	o.position = r.Offset
	all[partition] = o
}

func offsetKey(group string, partition uint32) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{offsetsVersion}, partition), group...)
}

func (o *offset) value() []byte {
	b := binary.AppendUvarint([]byte{offsetsVersion}, uint64(o.next))
	b = binary.AppendVarint(binary.AppendVarint(b, int64(o.epoch)), o.at)
	return append(b, o.metadata...)
}

// parseOffset parses the value of a record. It returns false for a tombstone.
func parseOffset(b []byte) (o offset, ok bool) {
	if len(b) < 4 || b[0] != offsetsVersion {
		return o, false
	}
	next, n := binary.Uvarint(b[1:])
	b = b[1+max(n, 0):]
	epoch, m := binary.Varint(b)
	b = b[max(m, 0):]
	at, k := binary.Varint(b)
	return offset{next: int64(next), epoch: int32(epoch), at: at, metadata: string(b[max(k, 0):])}, n > 0 && m > 0 && k > 0
}

// commit stores offsets of a group; nil deletes one. It returns when they are durable on a quorum. If check is not nil, it
// can refuse the commit.
func (l *leading) commit(group string, offsets map[uint32]*offset, check func() error) error {
	s := l.service
	number, err := s.partition(offsetsTopic, 0)
	if errors.Is(err, catalog.ErrUnknown) {
		number, err = s.createInternalTopic(offsetsTopic)
	}
	if err != nil || len(offsets) == 0 {
		return err
	}
	l.mu.Lock()
	if l.partition != number { // the topic was deleted, and with it all offsets
		l.partition = number
		clear(l.offsets)
	}
	l.mu.Unlock()
	if err := l.ensureSaved(group); err != nil {
		return err
	}
	var records []storage.Record
	for _, partition := range slices.Sorted(maps.Keys(offsets)) {
		r := storage.Record{Key: offsetKey(group, partition)}
		if o := offsets[partition]; o != nil {
			r.Value = o.value()
		}
		records = append(records, r)
	}
	first, err := l.appendChecked(number, records, check)
	if err != nil {
		return err
	}
	for i := range records {
		records[i].Offset = first + uint64(i)
		l.apply(&records[i])
	}
	return nil
}

// appendChecked appends the records of a commit, and returns the offset of the first one.
func (l *leading) appendChecked(partition uint32, records []storage.Record, check func() error) (first uint64, err error) {
	var done sync.WaitGroup
	l.ordering.Lock()
	if check != nil {
		err = check()
	}
	if err == nil {
		done.Add(1)
		l.service.node.AppendRecordsInTerm(l.term, partition, records, replication.NextWhenDone, func(at uint64, _ core.NodeID, failed error) {
			first, err = at, failed
			done.Done()
		})
	}
	l.ordering.Unlock()
	done.Wait()
	return first, err
}

// createInternalTopic creates a compacted topic unless it exists, and returns the number of its only partition.
func (s *service) createInternalTopic(name string) (uint32, error) {
	create := wire.TopicChange{Op: wire.TopicOp(catalog.Create), Name: name, Partitions: 1, Settings: []wire.SettingChange{{Name: "cleanup.policy", Value: "compact"}}}
	refused, err := s.changeTopics(wire.TopicChangeRequest{Changes: []wire.TopicChange{create}})
	if err == nil && refused[0] != nil && refused[0].Code != wire.CodeTopicExists {
		err = refused[0]
	}
	if err != nil {
		return 0, err
	}
	return s.partition(name, 0)
}

// committed returns the offsets of a group.
func (l *leading) committed(group string) map[uint32]offset {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.offsets[group])
}

// known returns the names of all groups with offsets.
func (l *leading) known() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Sorted(maps.Keys(l.offsets))
}

// The metrics and the page show maxGroupLags pairs of a group and a topic, and maxPartitionLags partitions of each pair. The
// largest lags come first.
const (
	maxGroupLags     = 200
	maxPartitionLags = 16
)

// groupLags implements web.Options.Groups.
func (s *service) groupLags() (lags []web.Group) {
	s.groups.mu.Lock()
	l := s.groups.now
	s.groups.mu.Unlock()
	if l == nil {
		return nil
	}
	select {
	case <-l.loaded:
	default:
		return nil
	}
	names := l.known()
	if len(names) == 0 {
		return nil
	}
	type place struct {
		topic     string
		partition int
	}
	places := map[uint32]place{}
	for _, t := range s.node.Catalog().List("", s.opts.MaxPartitions) {
		for i, number := range t.Partitions {
			places[number] = place{t.Name, i}
		}
	}
	for _, name := range names {
		d, err := l.Describe(name)
		if err != nil {
			return nil // the node does not lead any more
		}
		byTopic := map[string][]web.PartitionLag{}
		for number, o := range l.committed(name) {
			p, listed := places[number]
			if u, err := s.node.Catalog().Usage(number); listed && err == nil && o.next >= 0 {
				lag := u.End - min(max(uint64(o.next), u.Start), u.End)
				byTopic[p.topic] = append(byTopic[p.topic], web.PartitionLag{Partition: p.partition, Lag: lag})
			}
		}
		for topic, all := range byTopic {
			slices.SortFunc(all, func(a, b web.PartitionLag) int { return cmp.Or(cmp.Compare(b.Lag, a.Lag), a.Partition-b.Partition) })
			g := web.Group{Group: name, Topic: topic, Members: len(d.Members), Partitions: all[:min(len(all), maxPartitionLags)]}
			for _, p := range all {
				g.Lag += p.Lag
			}
			lags = append(lags, g)
		}
	}
	slices.SortFunc(lags, func(a, b web.Group) int {
		return cmp.Or(cmp.Compare(b.Lag, a.Lag), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Topic, b.Topic))
	})
	return lags[:min(len(lags), maxGroupLags)]
}

// expire deletes the offsets of groups that had no members for the retention time, and the offsets in deleted topics.
func (l *leading) expire() {
	l.changing.Lock()
	maps.DeleteFunc(l.seen, func(_ string, at time.Time) bool { return time.Since(at) > l.service.opts.OffsetsRetention })
	l.changing.Unlock()
	for _, group := range l.known() {
		if err := l.expireGroup(group); err != nil {
			l.service.logger.Warn("cannot delete the expired offsets of a consumer group", "group", group, "err", err)
			return
		}
	}
}

func (l *leading) expireGroup(group string) error {
	l.changing.Lock()
	defer l.changing.Unlock()
	d, err := l.Describe(group)
	if err != nil {
		return err
	}
	now, s := time.Now(), l.service
	if len(d.Members) > 0 {
		l.seen[group] = now
	}
	last := l.began
	if l.seen[group].After(last) {
		last = l.seen[group]
	}
	all := l.committed(group)
	for _, o := range all {
		if at := time.UnixMilli(o.at); at.After(last) {
			last = at
		}
	}
	gone := map[uint32]*offset{}
	for partition := range all {
		if _, err := s.extent(partition); now.Sub(last) > s.opts.OffsetsRetention || errors.Is(err, catalog.ErrUnknown) {
			gone[partition] = nil
		}
	}
	if len(gone) == 0 {
		return nil
	}
	return l.commit(group, gone, nil)
}
