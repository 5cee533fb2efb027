package catalog

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
)

// Limits of topics.
const (
	MaxName       = 249    // characters of a name
	MaxPartitions = 10_000 // partitions of a topic
)

var (
	// ErrExists is wrapped by the error for a change that creates a topic that exists.
	ErrExists = errors.New("topic already exists")
	// ErrInvalid is wrapped by the error for a change with an invalid name, number of partitions or setting, and for
	// one that is never possible.
	ErrInvalid = errors.New("invalid topic")
	// ErrOtherID is wrapped by the error for a change with an id that the topic does not have. It wraps [ErrUnknown].
	ErrOtherID = fmt.Errorf("%w", ErrUnknown)
	// ErrPartitions is wrapped by the error for a change that exceeds the limit of all partitions. It wraps ErrInvalid.
	ErrPartitions = fmt.Errorf("%w", ErrInvalid)
	// ErrCount is wrapped by the error for a number of partitions that a topic cannot have. It wraps ErrInvalid.
	ErrCount = fmt.Errorf("%w", ErrInvalid)
	// ErrSetting is wrapped by the error for an invalid setting. It wraps ErrInvalid.
	ErrSetting = fmt.Errorf("%w", ErrInvalid)
)

// Op is the operation of a [Change].
type Op uint8

// Operations.
const (
	Create Op = 1 // create a topic
	Delete Op = 2 // delete a topic and its records
	Grow   Op = 3 // set the number of partitions; a topic cannot shrink
	Alter  Op = 4 // change settings
	// Replace sets the given settings and removes all others. It is stored in the log as an Alter.
	Replace Op = 5
)

// Change is a request to create, delete, grow or reconfigure one topic.
type Change struct {
	Op Op
	// Name has 1 to 249 characters of a-zA-Z0-9._-, and is not "." or "..".
	Name       string
	Partitions uint32 // number of partitions after the change, 1 to 10,000; only Create and Grow use it
	// Settings are those to change, each at most once. Delete and Grow ignore them.
	Settings []SettingValue
	// ID, unless it is zero, is the id that the topic must have. Create ignores it.
	ID TopicID
	// Import makes the change a step of importing the topic from Kafka (see docs/internals/import.md): Create begins an
	// import from Source, Alter finishes it, and Delete aborts it. Source has 1 to [MaxValue] printable ASCII
	// characters. Alter needs LogEnd, the global offset at the end of the log, which package core sets.
	Import bool
	Source string
	LogEnd uint64
}

// CheckName returns an error that wraps [ErrInvalid] unless a topic can have this name.
func CheckName(name string) error {
	if len(name) == 0 || len(name) > MaxName {
		return fmt.Errorf("%w: name %.40q has %d characters: 1 to %d are allowed", ErrInvalid, name, len(name), MaxName)
	}
	for i := range len(name) {
		switch c := name[i]; {
		case 'a' <= c && c <= 'z', 'A' <= c && c <= 'Z', '0' <= c && c <= '9', c == '.', c == '_', c == '-':
		case strings.IndexByte(level2Characters, c) >= 0: // the list is empty, except in builds for upgrade tests
		default:
			return fmt.Errorf("%w: name %q: only a-z, A-Z, 0-9, '.', '_' and '-' are allowed", ErrInvalid, name)
		}
	}
	if name == "." || name == ".." {
		return fmt.Errorf("%w: name %q is not allowed", ErrInvalid, name)
	}
	return nil
}

// Change validates requests to create, delete, grow or reconfigure topics. It returns the body of a log entry with the
// valid ones, or nil if there is nothing to change. Each topic can be changed only once per call.
//
// errs has one element per change. An error wraps [ErrUnknown], [ErrExists], [ErrInvalid], or storage.ErrTooLarge if
// the change does not fit into the entry. It does not affect the other changes.
//
// Do not call Change again until the returned entry is committed, or was abandoned with [Catalog.ForgetReserved].
func (c *Catalog) Change(changes []Change) (body []byte, errs []error) {
	body, deleting, errs := c.encodeChanges(changes, inLatest, c.topics.summary.latest())
	c.topics.setAllInLatest(deleting, false) // partitions that will be deleted accept no more appends
	c.topics.changeInFlight, c.topics.deleting = body != nil, deleting
	return body, errs
}

// Check validates topic changes against the committed topics, without making them. It returns nil or an error for each
// change, as [Catalog.Change] does.
func (r *Reader) Check(changes []Change) []error {
	r.mu.RLock()
	defer r.mu.RUnlock()
	_, _, errs := r.encodeChanges(changes, inCommitted, &r.topics.summary.committed)
	return errs
}

// encodeChanges validates topic changes, and returns the body of a log entry with the valid ones. It also returns the
// partitions that they delete, and nil or an error for each change.
//
// view selects whether to validate against the committed topics or the latest ones. state holds the partition counters
// of the same view.
func (s *tables) encodeChanges(
	changes []Change, view views, state *topicSummary,
) (body []byte, deleting []uint32, errs []error) {
	errs = make([]error, len(changes))
	order := make([]int, len(changes)) // sorted by name, as in the entry
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(changes[a].Name, changes[b].Name) })
	partitions, nextPartition := state.partitions, uint64(state.nextPartition)
	var last *Change // the last valid one
	for _, i := range order {
		ch := &changes[i]
		// first identifies an existing topic by its first partition. growth is the number of partitions added, and is
		// negative for a deletion.
		first, growth, err := s.checkChange(ch, view, partitions, nextPartition)
		var old, change settings
		if err == nil && ch.Op != Create {
			old = s.topics.policies.settings(first)
		}
		if err == nil && ch.Import {
			err = old.checkImport(ch)
		}
		if err == nil && ch.Op != Delete && ch.Op != Grow {
			hasObjects := ch.Op != Create && s.objects.hasObjects(s.topics.partitionsOf(first, view))
			change, err = old.resolve(ch, hasObjects, s.topics.policies.defaults)
		}
		if err == nil && last != nil && last.Name == ch.Name {
			err = fmt.Errorf("%w: %q: only one change of a topic is possible at a time", ErrInvalid, ch.Name)
			if ch.Op == Create {
				err = fmt.Errorf("%w: %q", ErrExists, ch.Name)
			}
		}
		if err == nil && len(body) > storage.MaxEntryBytes-maxChangeBytes {
			err = fmt.Errorf("change of topic %q: %w for one entry with the other changes; send it again",
				ch.Name, storage.ErrTooLarge)
		}
		if err != nil {
			errs[i] = err
			continue
		}
		last = ch
		partitions, nextPartition = partitions+growth, nextPartition+uint64(max(growth, 0))
		op := min(ch.Op, Alter) // turns Replace into Alter: resolve has reduced it to settings to set and to remove
		switch op {
		case Create:
			change = old.with(change) // a new topic has no settings to remove
		case Delete:
			deleting = append(deleting, s.topics.partitionsOf(first, view)...)
		}
		if op == Grow && growth == 0 || op == Alter && old.with(change) == old {
			continue // valid, but without effect
		}
		if body == nil {
			// The entry begins with its type, and the cluster-wide number of the first partition that it creates.
			body = binary.LittleEndian.AppendUint32([]byte{controlChange}, state.nextPartition)
		}
		body = appendChange(body, op, ch.Name, max(growth, 0), change)
	}
	return body, deleting, errs
}

// checkChange validates the name, id and partition count in one topic change. It returns the topic's first partition,
// if the topic exists, and how many partitions the change adds (negative for a deletion). totalPartitions counts the
// partitions of all topics. nextPartition is the cluster-wide number that the next new partition will get.
func (s *tables) checkChange(ch *Change, view views, totalPartitions int, nextPartition uint64) (first uint32, growth int, err error) {
	if err := CheckName(ch.Name); err != nil {
		return 0, 0, err
	}
	// Some characters need format level 2. A format level is like Kafka's metadata.version.
	if strings.ContainsAny(ch.Name, level2Characters) {
		if err := s.log.state.committed.level.Require(2, "this name"); err != nil {
			return 0, 0, fmt.Errorf("%w: %q: %w", ErrInvalid, ch.Name, err)
		}
	}
	first, found := s.topics.find(ch.Name, view)
	old := 0
	if found {
		old = len(s.topics.partitionsOf(first, view))
	}
	growth = int(ch.Partitions) - old
	switch {
	case ch.Op < Create || ch.Op > Replace:
		return 0, 0, fmt.Errorf("%w: %q: unknown operation %d", ErrInvalid, ch.Name, ch.Op)
	case ch.Op == Create && found:
		return 0, 0, fmt.Errorf("%w: %q", ErrExists, ch.Name)
	case ch.Op != Create && ch.ID != (TopicID{}) && (!found || ch.ID != s.topics.topicID(first)):
		return 0, 0, fmt.Errorf("%w: %q with this id", ErrOtherID, ch.Name)
	case ch.Op != Create && !found:
		return 0, 0, fmt.Errorf("%w: %q", ErrUnknown, ch.Name)
	case ch.Op == Delete && ch.Name == Default:
		return 0, 0, fmt.Errorf("%w: %q cannot be deleted", ErrInvalid, ch.Name)
	case ch.Op == Delete:
		return first, -old, nil
	case ch.Op == Alter || ch.Op == Replace:
		return first, 0, nil
	case ch.Partitions == 0 || ch.Partitions > MaxPartitions:
		return 0, 0, fmt.Errorf("%w: %q with a partition count of %d: 1 to %d are allowed",
			ErrCount, ch.Name, ch.Partitions, MaxPartitions)
	case growth < 0:
		return 0, 0, fmt.Errorf("%w: %q with a partition count of %d: it has %d, and cannot shrink",
			ErrCount, ch.Name, ch.Partitions, old)
	case totalPartitions+growth-s.topics.sparePartitions(ch.Name) > s.topics.maxPartitions:
		return 0, 0, fmt.Errorf("%w: %q with a partition count of %d: all topics have %d, and at most %d are allowed",
			ErrPartitions, ch.Name, ch.Partitions, totalPartitions, s.topics.maxPartitions)
	case nextPartition+uint64(growth) > math.MaxUint32:
		return 0, 0, fmt.Errorf("%w: %q with a partition count of %d: the log has run out of partition numbers",
			ErrInvalid, ch.Name, ch.Partitions)
	}
	return first, growth, nil
}

// SetReservedTopics names the server's internal topics. They may exceed the cluster's partition limit by one partition
// each, so that they can be created even if users have reached the limit. It must be called before all other methods.
func (c *Catalog) SetReservedTopics(topics []string) { c.topics.internalTopics = topics }

// sparePartitions returns by how much a topic may exceed the cluster's partition limit: 0 unless the topic is internal.
func (t *topicTable) sparePartitions(name string) int {
	if slices.Contains(t.internalTopics, name) {
		return len(t.internalTopics)
	}
	return 0
}

// forgetChange discards the topic change that the leader has proposed but not yet added to the log. Partitions that the
// change would have deleted accept appends again.
func (t *topicTable) forgetChange() {
	t.setAllInLatest(t.deleting, true)
	t.changeInFlight, t.deleting = false, nil
}

// setAllInLatest marks partitions as existing or deleted in the uncommitted state. Readers are not affected.
func (t *topicTable) setAllInLatest(numbers []uint32, exist bool) {
	if len(numbers) == 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, n := range numbers {
		t.setInLatest(n, exist)
	}
}

// addChange validates and applies e, a newly appended log entry that creates, deletes, grows or reconfigures topics.
//
// The table has two views. The latest view (inLatest) includes uncommitted entries, and addChange updates it
// immediately, so that the next entry is validated against it. Readers see only the committed view. For that view,
// addChange queues an edit, which is applied when e is committed.
func (t *topicTable) addChange(e *entry) error {
	// Partitions are numbered across all topics. next is the number for the first partition that e creates.
	next, changes, err := parseChanges(e.Body)
	if err != nil {
		return err
	}
	// A leader keeps a note of the topic change that it has proposed. The change is now in the log, so drop the note.
	t.forgetChange()
	// Queue an empty edit, which the loop below fills in. s holds the counters of topics and partitions after e.
	edit, s := t.edits.push(e, topicEdit{}), t.summary.change(e)
	// next may skip numbers only while the catalog is loading: it began in the middle of the log, and missed entries.
	if next < s.nextPartition || next > s.nextPartition && !e.loading {
		return fmt.Errorf("%w: new partition %d; the next one is %d", ErrMalformed, next, s.nextPartition)
	}
	var created []Topic
	earlier := sync.OnceValue(t.uncommitted) // the settings after earlier uncommitted entries
	for i := range changes {
		ch := &changes[i]
		// Number the new partitions, if any.
		numbers := make([]uint32, ch.Partitions)
		for k := range numbers {
			numbers[k] = next
			next++
		}
		s.nextPartition = next
		// A topic's id in this table is the number of its first partition.
		topicID, found := t.find(ch.Name, inLatest)
		if found == (ch.Op == Create) { // it creates an existing topic, or changes a missing one
			if !found && e.loading {
				continue // the catalog will learn of the topic from the next metadata snapshot
			}
			return fmt.Errorf("%w: operation %d of topic %q", ErrMalformed, ch.Op, ch.Name)
		}
		if ch.Op == Delete {
			t.addDeletion(e, edit, Topic{ch.Name, t.partitionsOf(topicID, inLatest)})
			continue
		}
		if ch.Op == Alter {
			s.settingsIndex = e.Index
			// If the change turns compaction on or off, also record at which entry that happened.
			change := t.withHistory(e.Index, topicID, earlier().settings(topicID), ch.settings)
			edit.altered = append(edit.altered, alteration{topicID, t.partitionsOf(topicID, inLatest), change})
			continue
		}
		// The remaining operations, Create and Grow, both add partitions.
		if err := t.createPartitions(s, edit, numbers, nil); err != nil {
			return err
		}
		if ch.Op == Create {
			topicID = numbers[0]
			created = append(created, Topic{ch.Name, numbers})
		} else {
			t.mu.Lock()
			t.grow(topicID, numbers)
			t.mu.Unlock()
		}
		// The new partitions get the topic's settings.
		if ch.Op == Grow || ch.settings != (settings{}) {
			edit.altered = append(edit.altered, alteration{topicID, numbers, ch.settings})
		}
	}
	t.insertTopics(s, created)
	return nil
}

// addDeletion records in edit that log entry e deletes a topic. Readers still see the topic until e is committed.
func (t *topicTable) addDeletion(e *entry, edit *topicEdit, topic Topic) {
	t.setAllInLatest(topic.Partitions, false)
	edit.deleted = append(edit.deleted, topic.Partitions...)
	edit.dropped = append(edit.dropped, topic.Partitions[0]) // the first partition identifies the topic
	// Tell the producer table. It keeps the sequence numbers under a hash of the name, in case the topic is recreated.
	if e.deletedPartitions == nil {
		e.deletedPartitions = map[uint32]uint32{}
	}
	for i, n := range topic.Partitions {
		e.deletedPartitions[n] = partitionNameHash(topic.Name, i)
	}
	s := t.summary.change(e)
	s.topics--
	s.partitions -= len(topic.Partitions)
}

// maxChangeBytes is an upper bound for the encoded size of one topic change: a name, and a value for each setting.
const maxChangeBytes = 2 << 10

// appendChange encodes the change of one topic for a log entry. dst must already contain the entry's header.
func appendChange(dst []byte, op Op, name string, newPartitions int, change settings) []byte {
	dst = append(dst, byte(op), byte(len(name)))
	dst = append(dst, name...)
	return change.appendTo(binary.LittleEndian.AppendUint16(dst, uint16(newPartitions)))
}

// Deletes reports whether the control entry with this body deletes a topic with this name, or any topic if the name is
// empty.
func Deletes(body []byte, topic string) bool {
	if len(body) == 0 || body[0] != controlChange {
		return false
	}
	_, changes, err := parseChanges(body)
	return err == nil && slices.ContainsFunc(changes, func(ch loggedChange) bool {
		return ch.Op == Delete && (ch.Name == topic || topic == "")
	})
}

// loggedChange is a change of one topic in the form in which the log stores it.
type loggedChange struct {
	Op         Op
	Name       string
	Partitions uint32 // number of new partitions
	settings   settings
}

// valid reports whether the operation has the fields that it needs, and no others.
func (ch *loggedChange) valid() bool {
	altered := ch.settings != settings{}
	switch ch.Op {
	case Create:
		return ch.Partitions > 0 && ch.Partitions <= MaxPartitions && !ch.settings.unsets()
	case Delete:
		return ch.Partitions == 0 && !altered
	case Grow:
		return ch.Partitions > 0 && ch.Partitions <= MaxPartitions && !altered
	case Alter:
		return ch.Partitions == 0 && altered
	}
	return false
}

// parseChanges decodes a control entry that changes topics. It returns the number of the first partition that the entry
// creates, and the changes sorted by topic name.
func parseChanges(body []byte) (first uint32, changes []loggedChange, err error) {
	d := field.NewReader(body[1:])
	first = d.Uint32()
	total, last := uint64(first), ""
	for d.Len() > 0 {
		ch := loggedChange{Op(d.Byte()), readName(&d, d.Byte()), uint32(d.Uint16()), readSettings(&d)}
		if !ch.valid() || ch.Name <= last {
			d.Fail("invalid change")
		}
		total, last = total+uint64(ch.Partitions), ch.Name
		changes = append(changes, ch)
	}
	if d.Failed() || len(changes) == 0 || total > math.MaxUint32 {
		return 0, nil, fmt.Errorf("%w: changes of topics", ErrMalformed)
	}
	return first, changes, nil
}

// readName decodes a topic name of the given length. The reader fails if the name is invalid.
func readName(d *field.Reader, length byte) string {
	name := string(d.Bytes(uint64(length)))
	if CheckName(name) != nil {
		d.Fail("invalid name")
	}
	return name
}
