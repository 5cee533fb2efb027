package server

import (
	"cmp"
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"
	"unique"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// This file has the committed offsets in the leader's memory. offsets.go has their format.

const (
	// Approximate memory, in bytes, for a group with offsets and for an offset, without their strings.
	groupMemory  = 800
	offsetMemory = 128
	// recordOverhead is more than the bytes that a batch needs for a record besides its key and value.
	recordOverhead = 32
)

// offset is an offset that a group has committed.
type offset struct {
	next     int64 // the group continues there; clients commit negative ones to start afresh
	epoch    int32
	metadata string
	owner    unique.Handle[string] // pays for it
	at       int64                 // time of the commit
	position uint64                // of its record, which decides which of two commits counts
}

// memory returns the bytes that the owner pays. The metadata counts twice, so that one answer can have all of it.
func (o *offset) memory() int64 { return int64(offsetMemory + 2*len(o.metadata)) }

func offsetKey(group string, partition uint32) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{offsetKind}, partition), group...)
}

func (o *offset) value() []byte {
	b := binary.AppendUvarint([]byte{offsetsVersion}, uint64(o.next))
	b = binary.AppendVarint(binary.AppendVarint(b, int64(o.epoch)), o.at)
	owner := o.owner.Value()
	return append(append(append(b, byte(len(owner))), owner...), o.metadata...)
}

// parseOffset parses the value of a record. It returns false for a tombstone.
func parseOffset(b []byte) (o offset, ok bool) {
	if len(b) == 0 || b[0] != offsetsVersion {
		return o, false
	}
	next, n := binary.Uvarint(b[1:])
	b = b[1+max(n, 0):]
	epoch, m := binary.Varint(b)
	b = b[max(m, 0):]
	at, k := binary.Varint(b)
	b = b[max(k, 0):]
	if n <= 0 || m <= 0 || k <= 0 || len(b) == 0 || len(b) <= int(b[0]) {
		return o, false
	}
	owner, metadata := b[1:1+int(b[0])], b[1+int(b[0]):]
	return offset{next: int64(next), epoch: int32(epoch), at: at, owner: unique.Make(string(owner)), metadata: string(metadata)}, true
}

// groupOffsets has the offsets of one group. A nil pointer has none.
type groupOffsets struct {
	name  string
	owner string // pays for the group
	users int    // number of calls of leading.use without their release; leading.mu guards it

	// changing is held while offsets are committed, and exclusively while offsets are deleted.
	changing sync.RWMutex

	mu          sync.Mutex
	byPartition map[uint32]offset // by the number of the partition
	emptySince  int64             // when the last member has gone
}

// memory returns the bytes that the owner pays for the group. Its name counts so often that one answer can list all groups.
func (g *groupOffsets) memory() int64 { return int64(groupMemory + growthFactor*len(g.name)) }

func (g *groupOffsets) get(partition uint32) (o offset, ok bool) {
	if g == nil {
		return o, false
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	o, ok = g.byPartition[partition]
	return o, ok
}

func (g *groupOffsets) len() int {
	if g == nil {
		return 0
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.byPartition)
}

// lookup returns the offsets of a group for reading.
func (l *leading) lookup(group string) *groupOffsets {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.offsets[group]
}

// use returns the offsets of a group for a change. The caller must release them. If the group is new, the owner pays for it.
func (l *leading) use(group, owner string) *groupOffsets {
	l.mu.Lock()
	defer l.mu.Unlock()
	g := l.offsets[group]
	if g == nil {
		g = &groupOffsets{name: group, owner: owner, byPartition: map[uint32]offset{}}
		l.offsets[group] = g
		l.offsetMemory.Add(owner, g.memory())
	}
	g.users++
	return g
}

// release ends a change, and forgets the group if it has no offsets.
func (l *leading) release(g *groupOffsets) {
	l.mu.Lock()
	defer l.mu.Unlock()
	g.users--
	if g.users == 0 && len(g.byPartition) == 0 { // only users change the map
		delete(l.offsets, g.name)
		l.offsetMemory.Add(g.owner, -g.memory())
	}
}

// committed returns a copy of the offsets of a group.
func (l *leading) committed(group string) map[uint32]offset {
	g := l.lookup(group)
	if g == nil {
		return nil
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	return maps.Clone(g.byPartition)
}

// known returns the names of all groups with offsets, sorted.
func (l *leading) known() []string {
	l.mu.Lock()
	names := slices.Collect(maps.Keys(l.offsets))
	l.mu.Unlock()
	slices.Sort(names)
	return names
}

func (l *leading) countKnown() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.offsets)
}

// setEmptySince records when the last member of a group has gone, and reports whether the group has offsets.
func (l *leading) setEmptySince(group string, at int64) bool {
	g := l.lookup(group)
	if g == nil {
		return false
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.emptySince = at
	return true
}

// apply applies a record that load has read.
func (l *leading) apply(r *storage.Record) {
	if len(r.Key) < 5 || r.Key[0] != offsetKind {
		return
	}
	o, ok := parseOffset(r.Value)
	owner := ""
	if ok {
		owner = o.owner.Value()
	}
	g := l.use(string(r.Key[5:]), owner)
	defer l.release(g)
	g.mu.Lock()
	defer g.mu.Unlock()
	partition := binary.BigEndian.Uint32(r.Key[1:])
	if ok {
		o.position = r.Offset
		l.set(g, partition, o)
	} else {
		l.unset(g, partition)
	}
}

// set stores an offset, unless the group has one with a later record. The caller holds g.mu.
func (l *leading) set(g *groupOffsets, partition uint32, o offset) {
	old, replaced := g.byPartition[partition]
	if replaced && old.position > o.position {
		return
	}
	g.byPartition[partition] = o
	if replaced && old.owner == o.owner && old.memory() == o.memory() {
		return
	}
	if replaced {
		l.offsetMemory.Add(old.owner.Value(), -old.memory())
	}
	l.offsetMemory.Add(o.owner.Value(), o.memory())
}

// unset removes an offset. The caller holds g.mu.
func (l *leading) unset(g *groupOffsets, partition uint32) {
	if old, ok := g.byPartition[partition]; ok {
		delete(g.byPartition, partition)
		l.offsetMemory.Add(old.owner.Value(), -old.memory())
	}
}

// logPartition returns the number of the partition with the offsets. If an administrator has deleted their topic since they
// were loaded, it ends l, so that the next request loads the groups again.
func (l *leading) logPartition() (uint32, error) {
	number, err := l.service.partition(offsetsTopic, 0)
	if err == nil {
		l.log.CompareAndSwap(0, number)
	}
	if known := l.log.Load(); known != 0 && known != number {
		l.service.groups.drop(l)
		return 0, kerr.NotCoordinator
	}
	return number, err
}

// committer is the member that commits offsets. outsider is no member.
type committer struct {
	member, instance string
	generation       int32
}

var outsider = committer{generation: -1}

// commit stores offsets of a group, which all have one owner. It returns when they are durable on a quorum. take provides the
// memory for their records.
func (l *leading) commit(group string, by committer, offsets map[uint32]offset, take func(bytes int) error) error {
	log, err := l.logPartition()
	if errors.Is(err, catalog.ErrUnknown) {
		if _, err = l.service.createInternalTopic(offsetsTopic); err == nil {
			log, err = l.logPartition()
		}
	}
	if err != nil || len(offsets) == 0 {
		return err
	}
	partitions := slices.Sorted(maps.Keys(offsets))
	owner, size := offsets[partitions[0]].owner.Value(), 0
	for _, o := range offsets {
		size += 2*recordOverhead + len(group) + len(owner) + len(o.metadata)
	}
	if size > maxCommit {
		return kerr.InvalidCommitOffsetSize
	}
	if err := take(2 * size); err != nil {
		return err
	}
	g := l.use(group, owner)
	defer l.release(g)
	g.changing.RLock()
	defer g.changing.RUnlock()
	growth := g.growth(offsets)
	if !l.offsetMemory.Take(owner, growth) {
		return kerr.InvalidCommitOffsetSize
	}
	defer l.offsetMemory.Add(owner, -growth) // set has charged for the offsets by then
	if err := l.ensureSaved(group); err != nil {
		return err
	}
	records, now := make([]storage.Record, len(partitions)), l.now()
	for i, partition := range partitions {
		o := offsets[partition]
		o.at = now
		records[i] = storage.Record{Key: offsetKey(group, partition), Value: o.value()}
	}
	first, err := l.appendAs(group, &by, log, records)
	if err != nil {
		return err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	for i, partition := range partitions {
		o := offsets[partition]
		o.at, o.position = now, first+uint64(i)
		l.set(g, partition, o)
	}
	return nil
}

// growth returns how many more bytes the owner of these offsets needs for them. It is 0 for a commit that replaces offsets,
// so a full quota does not stop running consumers.
func (g *groupOffsets) growth(offsets map[uint32]offset) (n int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for partition, o := range offsets {
		n += o.memory()
		if old, ok := g.byPartition[partition]; ok && old.owner == o.owner {
			n -= old.memory()
		}
	}
	return max(n, 0)
}

// appendAs appends records of a group, and returns the offset of the first one. Unless by is nil, it checks that by may commit.
// The check and the place of the records in the order of appends are one step. Otherwise the commit of a member that has
// just lost a partition could follow that of the next owner, and send the group back.
func (l *leading) appendAs(group string, by *committer, log uint32, records []storage.Record) (first uint64, err error) {
	var done sync.WaitGroup
	var failed error
	begin := func() {
		done.Add(1)
		l.append(log, records, replication.NextWhenDone, func(at uint64, err error) {
			first, failed = at, err
			done.Done()
		})
	}
	if by == nil {
		begin()
	} else {
		err = l.MayCommit(group, by.member, by.instance, by.generation, begin)
	}
	done.Wait()
	return first, cmp.Or(err, failed)
}

// deleteGroup deletes all offsets of a group without members, if permit allows it.
func (l *leading) deleteGroup(group string, permit func(*groupOffsets) error) error {
	if l.lookup(group) == nil {
		return kerr.GroupIDNotFound
	}
	g := l.use(group, "")
	defer l.release(g)
	g.changing.Lock()
	defer g.changing.Unlock()
	if g.len() == 0 {
		return kerr.GroupIDNotFound
	}
	if err := permit(g); err != nil {
		return err
	}
	err := l.remove(g, &outsider, func(uint32) bool { return true })
	if errors.Is(err, kerr.UnknownMemberID) {
		return kerr.NonEmptyGroup
	}
	return err
}

// remove deletes the offsets in the partitions for which gone is true, in as many entries as they need. by is as for
// appendAs. The caller holds g.changing exclusively.
func (l *leading) remove(g *groupOffsets, by *committer, gone func(partition uint32) bool) error {
	g.mu.Lock()
	partitions := slices.Collect(maps.Keys(g.byPartition))
	g.mu.Unlock()
	if partitions = slices.DeleteFunc(partitions, func(p uint32) bool { return !gone(p) }); len(partitions) == 0 {
		return nil
	}
	log, err := l.logPartition()
	if err == nil {
		err = l.ensureSaved(g.name)
	}
	if err != nil {
		return err
	}
	for chunk := range slices.Chunk(partitions, maxDeletion/(len(g.name)+recordOverhead)) {
		records := make([]storage.Record, len(chunk))
		for i, partition := range chunk {
			records[i].Key = offsetKey(g.name, partition)
		}
		if _, err := l.appendAs(g.name, by, log, records); err != nil {
			return err
		}
		g.mu.Lock()
		for _, partition := range chunk {
			l.unset(g, partition)
		}
		g.mu.Unlock()
	}
	g.mu.Lock()
	g.byPartition = maps.Collect(maps.All(g.byPartition)) // maps never shrink
	g.mu.Unlock()
	if g.len() == 0 {
		_, _ = l.appendAs(g.name, &outsider, log, []storage.Record{stateRecord(g.name, nil)}) // a record that stays is harmless
	}
	return nil
}

// majorityClock is a reading of the clocks of a majority of the nodes: the present was between low and high at a moment.
type majorityClock struct {
	low, high int64     // Unix milliseconds
	read      time.Time // only its monotonic clock counts
}

// readClock asks the node for the time of a majority. If the node does not know it, the last reading stays.
func (l *leading) readClock() {
	if low, high := l.service.node.Clocks(l.service.waits); low > 0 {
		l.clock.Store(&majorityClock{low, high, time.Now()})
	}
}

// now returns a time that is not before the present, for a record.
func (l *leading) now() int64 {
	c := l.clock.Load()
	if c == nil {
		return unknownTime
	}
	return c.high + time.Since(c.read).Milliseconds() + 1
}

// expire deletes the offsets of groups that had no members and no commits for the retention time, and the offsets in deleted
// topics. It also repeats saves that have failed.
func (l *leading) expire() {
	l.mu.Lock()
	unsaved := slices.Collect(maps.Keys(l.unsaved))
	l.mu.Unlock()
	for _, group := range unsaved {
		if l.ensureSaved(group) != nil {
			break // the next search tries again
		}
	}
	for _, group := range l.known() {
		if err := l.expireGroup(group); err != nil {
			l.service.logger.Warn("cannot delete the expired offsets of a consumer group", "group", group, "err", err)
			return
		}
	}
}

func (l *leading) expireGroup(group string) error {
	g := l.use(group, "")
	defer l.release(g)
	deleted := func(partition uint32) bool {
		_, err := l.service.extent(partition)
		return errors.Is(err, catalog.ErrUnknown)
	}
	if !l.expired(g) && !slices.ContainsFunc(slices.Collect(maps.Keys(l.committed(group))), deleted) {
		return nil // without making commits wait
	}
	g.changing.Lock()
	defer g.changing.Unlock()
	if !l.expired(g) {
		return l.remove(g, nil, deleted)
	}
	err := l.remove(g, &outsider, func(uint32) bool { return true })
	if errors.Is(err, kerr.UnknownMemberID) {
		return nil // a member has just joined
	}
	return err
}

// expired reports whether a group has had no members and no commits for the retention time. It replaces times that are unknown,
// or come from clocks that were ahead, with the present.
func (l *leading) expired(g *groupOffsets) bool {
	c := l.clock.Load()
	if members, _ := l.Size(g.name); members > 0 || c == nil {
		return false
	}
	now := l.now()
	g.mu.Lock()
	defer g.mu.Unlock()
	g.emptySince = min(g.emptySince, now)
	last := g.emptySince
	for partition, o := range g.byPartition {
		if o.at > now {
			o.at = now
			g.byPartition[partition] = o
		}
		last = max(last, o.at)
	}
	return c.low-last > l.service.opts.OffsetsRetention.Milliseconds()
}
