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
	// Undelete brings back a hidden topic. It must be the only change of its request.
	Undelete Op = 6

	// opRename is how the log stores an Undelete, and a Delete that only hides its topic.
	opRename = Undelete
)

// Change is a request to create, delete, grow or reconfigure one topic.
type Change struct {
	Op Op
	// Name has 1 to 249 characters of a-zA-Z0-9._-, and is not "." or "..".
	Name       string
	Partitions uint32 // number of partitions after the change, 1 to 10,000; only Create and Grow use it
	// Settings are those to change, each at most once. Delete and Grow ignore them.
	Settings []SettingValue
	// ReplicationFactor, unless it is 0, becomes [Policy.ReplicationFactor]. Delete and Grow ignore it. It needs
	// [SafeDefaultsLevel], and is omitted from JSON because older nodes refuse a request with an unknown field.
	ReplicationFactor uint16 `json:",omitempty"`
	// ID, unless it is zero, is the id that the topic must have. Create ignores it.
	ID TopicID
	// Import makes the change a step of importing the topic from Kafka (see docs/internals/import.md): Create begins an
	// import from Source, Alter finishes it, and Delete aborts it. Source has 1 to [MaxValue] printable ASCII
	// characters. Alter needs LogEnd, the global offset at the end of the log, which package core sets.
	Import bool
	Source string
	LogEnd uint64
	// The remaining fields need [SafeDefaultsLevel]. HideAt, if it is positive, makes Delete only hide the topic, and is
	// the time in milliseconds since 1970.
	HideAt int64 `json:",omitempty"`
	// Hidden, unless it is 0, selects the hidden topic with this first partition, whose former name is Name. Delete
	// then purges that topic, and Undelete renames it to NewName.
	Hidden  uint32 `json:",omitempty"`
	NewName string `json:",omitempty"`
	// ScheduleAuthor becomes [Schedule.Author], if the change has a [Change.ScheduleTarget]. It has up to 1,024 bytes, and
	// is set on the leader.
	ScheduleAuthor string `json:"-"`
}

// storedName returns the name under which the catalog has the topic.
func (ch *Change) storedName() string {
	if ch.Hidden != 0 {
		return HiddenName(ch.Name, ch.Hidden)
	}
	return ch.Name
}

// CheckName returns an error that wraps [ErrInvalid] unless a topic can have this name.
func CheckName(name string) error {
	if len(name) == 0 || len(name) > MaxName {
		return fmt.Errorf("%w: name %.40q has %d characters: 1 to %d are allowed", ErrInvalid, name, len(name), MaxName)
	}
	for i := range len(name) {
		switch c := name[i]; {
		case 'a' <= c && c <= 'z', 'A' <= c && c <= 'Z', '0' <= c && c <= '9', c == '.', c == '_', c == '-':
		case strings.IndexByte(nextLevelCharacters, c) >= 0: // the list is empty, except with the build tag nextlevel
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
	body, deleting, errs := planner{tables: &c.tables}.encodeChanges(changes, inLatest, c.topics.counters.latest())
	c.topics.markAllDeleted(deleting) // so that these partitions accept no more appends
	c.topics.proposed.deleting = deleting
	c.topics.proposed.changeInFlight = body != nil
	return body, errs
}

// Check validates topic changes against the committed topics, without making them. It returns nil or an error for each
// change, as [Catalog.Change] does.
func (r *Reader) Check(changes []Change) []error {
	r.mu.RLock()
	defer r.mu.RUnlock()
	_, _, errs := planner{tables: r.tables}.encodeChanges(changes, inCommitted, &r.topics.counters.committed)
	return errs
}

// planner validates requests to change topics, and works out their effects.
type planner struct {
	*tables
	// created has the first partitions of the topics that earlier changes of the same request create, by name.
	created map[string]uint32
}

// encodeChanges validates topic changes, and returns the body of a log entry with the valid ones. It also returns the
// partitions that they delete, and nil or an error for each change.
//
// view selects whether to validate against the committed topics or the latest ones. before holds the partition counters
// of the same view.
func (s planner) encodeChanges(
	changes []Change, view views, before *topicCounters,
) (body []byte, deleting []uint32, errs []error) {
	errs = make([]error, len(changes))
	counters := *before
	lastAcceptedName := ""
	s.created = map[string]uint32{}
	for _, i := range indexesByName(changes) {
		ch := &changes[i]
		name := ch.storedName()
		plan, err := s.planChange(ch, view, &counters)
		switch {
		case err != nil:
			errs[i] = err
		case ch.Op == Undelete && len(changes) > 1: // another change could take the same name
			errs[i] = fmt.Errorf("%w: %q: an undelete cannot be combined with other changes", ErrInvalid, ch.Name)
		case name == lastAcceptedName && ch.Op == Create:
			errs[i] = fmt.Errorf("%w: %q", ErrExists, ch.Name)
		case name == lastAcceptedName:
			errs[i] = fmt.Errorf("%w: %q: only one change of a topic is possible at a time", ErrInvalid, ch.Name)
		case len(body) > storage.MaxEntryBytes-maxChangeBytes:
			errs[i] = fmt.Errorf("change of topic %q: %w for one entry with the other changes; send it again",
				ch.Name, storage.ErrTooLarge)
		}
		if errs[i] != nil {
			continue
		}
		lastAcceptedName = name
		if plan.changesNothing() {
			continue
		}
		if ch.Op == Create {
			s.created[name] = counters.nextPartition
		}
		counters.partitions += plan.newPartitions - len(plan.deletedPartitions)
		counters.countHidden(name, -len(plan.deletedPartitions))
		counters.nextPartition += uint32(plan.newPartitions)
		deleting = append(deleting, plan.deletedPartitions...)
		if body == nil {
			// The entry begins with its type, and the cluster-wide number of the first partition that it creates.
			body = binary.LittleEndian.AppendUint32([]byte{controlChange}, before.nextPartition)
		}
		logged := loggedChange{plan.op, name, uint32(plan.newPartitions), plan.settingsChange, plan.newName}
		body = appendChange(body, &logged)
	}
	return body, deleting, errs
}

// indexesByName returns the indexes of changes in the order of their topic names, which is the order in a log entry.
func indexesByName(changes []Change) []int {
	order := make([]int, len(changes))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int {
		return cmp.Compare(changes[a].storedName(), changes[b].storedName())
	})
	return order
}

// changePlan describes what a valid request to create, delete, grow or reconfigure a topic will do.
type changePlan struct {
	op                Op // never Replace, which the log stores as an Alter
	newPartitions     int
	deletedPartitions []uint32 // or hidden
	newName           string   // of a rename
	oldSettings       settings
	settingsChange    settings // the settings to set and to remove
}

// changesNothing reports whether the topic already has the requested number of partitions, or the requested settings.
func (p *changePlan) changesNothing() bool {
	if p.op == Alter {
		return p.oldSettings.with(p.settingsChange) == p.oldSettings
	}
	return p.op == Grow && p.newPartitions == 0
}

// planChange validates a request to change one topic, and works out its effect on the topic's partitions and settings.
// view selects whether to validate against the committed topics or the latest ones.
func (s planner) planChange(ch *Change, view views, counters *topicCounters) (changePlan, error) {
	partitions, err := s.topicToChange(ch, view)
	if err != nil {
		return changePlan{}, err
	}
	plan := changePlan{op: ch.Op}
	switch ch.Op {
	case Create, Grow:
		if err := s.topics.limit.checkPartitionCount(ch, len(partitions), counters); err != nil {
			return changePlan{}, err
		}
		plan.newPartitions = int(ch.Partitions) - len(partitions)
	case Replace:
		plan.op = Alter // the log stores only which settings to set and to remove
	}
	if ch.Op != Create {
		plan.oldSettings = s.topics.policies.settings(partitions[0])
	}
	if ch.Import {
		if err := plan.oldSettings.checkImport(ch); err != nil {
			return changePlan{}, err
		}
	}
	switch ch.Op { // these operations ignore ch.Settings
	case Grow:
		if plan.newPartitions > 0 && plan.oldSettings.isSchedule() {
			return changePlan{}, scheduleError(ErrCount, ch.Name, "must have one partition")
		}
		return plan, nil
	case Delete:
		err := s.planDeletion(ch, partitions, &plan)
		return plan, err
	case Undelete:
		err := s.planUndelete(ch, len(partitions), view, counters, &plan)
		return plan, err
	}
	hasTieredRecords := s.objects.hasObjects(partitions)
	plan.settingsChange, err = plan.oldSettings.resolve(ch, hasTieredRecords, s.topics.policies.defaults)
	if err != nil {
		return changePlan{}, err
	}
	result := plan.oldSettings.with(plan.settingsChange)
	if err := result.checkStorage(ch, plan.oldSettings, s.topics.policies.defaults); err != nil {
		return changePlan{}, err
	}
	for v := range plan.settingsChange.all() {
		if v.Setting < replicationFactor {
			continue
		}
		if err := s.log.state.committed.level.Require(SafeDefaultsLevel, v.Setting.String()); err != nil {
			return changePlan{}, fmt.Errorf("%w: %w", ErrSetting, err)
		}
	}
	if err := s.planSchedule(ch, view, &plan); err != nil {
		return changePlan{}, err
	}
	if ch.Op == Create {
		plan.settingsChange = settings{}.with(plan.settingsChange) // a new topic has no settings to remove
	}
	return plan, nil
}

// topicToChange validates the name, id and operation of a topic change, and returns the topic's current partitions.
// For a Create, the topic must not exist, and the result is nil.
func (s planner) topicToChange(ch *Change, view views) (partitions []uint32, err error) {
	if err := CheckName(ch.Name); err != nil {
		return nil, err
	}
	// Some characters need the format level (like Kafka's metadata.version) that the build tag nextlevel adds.
	if strings.ContainsAny(ch.Name, nextLevelCharacters) {
		if err := s.log.state.committed.level.Require(latestLevel+1, "this name"); err != nil {
			return nil, fmt.Errorf("%w: %q: %w", ErrInvalid, ch.Name, err)
		}
	}
	firstPartition, found := s.topics.find(ch.storedName(), view)
	switch {
	case ch.Op < Create || ch.Op > Undelete, ch.Op != Delete && (ch.Op == Undelete) != (ch.Hidden != 0):
		return nil, fmt.Errorf("%w: %q: unknown operation %d", ErrInvalid, ch.Name, ch.Op)
	case ch.Op == Create && found:
		return nil, fmt.Errorf("%w: %q", ErrExists, ch.Name)
	case ch.Op == Create:
		return nil, nil
	case ch.ID != (TopicID{}) && (!found || ch.ID != s.topics.topicID(firstPartition)):
		return nil, fmt.Errorf("%w: %q with this id", ErrOtherID, ch.Name)
	case !found:
		return nil, fmt.Errorf("%w: %q", ErrUnknown, ch.Name)
	case ch.Op == Delete && ch.Name == Default:
		return nil, fmt.Errorf("%w: %q cannot be deleted", ErrInvalid, ch.Name)
	}
	return s.topics.partitionsOf(firstPartition, view), nil
}

// partitionLimit bounds the number of partitions in the whole cluster.
type partitionLimit struct {
	maxPartitions  int
	internalTopics []string // the names of the server's own topics, which may exceed maxPartitions
}

// checkPartitionCount checks that a topic can grow from oldCount to ch.Partitions partitions, within the limits for one
// topic and for the whole cluster.
func (l *partitionLimit) checkPartitionCount(ch *Change, oldCount int, cluster *topicCounters) error {
	growth := int(ch.Partitions) - oldCount
	existing := cluster.partitions - cluster.hiddenPartitions
	switch {
	case ch.Partitions == 0 || ch.Partitions > MaxPartitions:
		return fmt.Errorf("%w: %q with a partition count of %d: 1 to %d are allowed",
			ErrCount, ch.Name, ch.Partitions, MaxPartitions)
	case growth < 0:
		return fmt.Errorf("%w: %q with a partition count of %d: it has %d, and cannot shrink",
			ErrCount, ch.Name, ch.Partitions, oldCount)
	case existing+growth-l.sparePartitions(ch.Name) > l.maxPartitions:
		return fmt.Errorf("%w: %q with a partition count of %d: all topics have %d, and at most %d are allowed",
			ErrPartitions, ch.Name, ch.Partitions, existing, l.maxPartitions)
	case uint64(cluster.nextPartition)+uint64(growth) > math.MaxUint32:
		return fmt.Errorf("%w: %q with a partition count of %d: the log has run out of partition numbers",
			ErrInvalid, ch.Name, ch.Partitions)
	}
	return nil
}

// SetReservedTopics names the server's internal topics. They may exceed the cluster's partition limit by one partition
// each, so that they can be created even if users have reached the limit. It must be called before all other methods.
func (c *Catalog) SetReservedTopics(topics []string) { c.topics.limit.internalTopics = topics }

// isInternal reports whether the server keeps its own state, such as committed offsets, in the topic with this name.
func (l *partitionLimit) isInternal(name string) bool { return slices.Contains(l.internalTopics, name) }

// sparePartitions returns by how much a topic may exceed the cluster's partition limit: 0 unless the topic is internal.
func (l *partitionLimit) sparePartitions(name string) int {
	if l.isInternal(name) {
		return len(l.internalTopics)
	}
	return 0
}

// forgetChange discards the topic change that the leader has proposed but not yet added to the log. Partitions that the
// change would have deleted accept appends again.
func (t *topicTable) forgetChange() {
	if len(t.proposed.deleting) > 0 {
		t.mu.Lock()
		t.unmarkDeleted(t.proposed.deleting)
		t.mu.Unlock()
	}
	t.proposed.changeInFlight, t.proposed.deleting = false, nil
}

// markAllDeleted removes partitions from the latest state, which includes uncommitted changes. Readers still see the
// partitions until their deletion is committed.
func (t *topicTable) markAllDeleted(numbers []uint32) {
	if len(numbers) == 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, n := range numbers {
		t.get(n, inAnyView).exists &^= inLatest
	}
}

// addChange validates and applies e, a newly appended log entry that creates, deletes, grows or reconfigures topics.
// Later entries are validated against the result at once, but readers see it only when e is committed.
func (t *topicTable) addChange(e *entry) error {
	firstNew, changes, err := parseChanges(e.Body)
	if err != nil {
		return err
	}
	t.forgetChange() // if this node has proposed e, that proposal is no longer in flight
	onCommit := t.edits.push(e, topicEdit{})
	counters := t.counters.change(e)
	// Partitions are numbered consecutively across all topics. Only a catalog that is still loading can see a gap,
	// because it began in the middle of the log.
	if firstNew < counters.nextPartition || firstNew > counters.nextPartition && !e.catalogLoading {
		return fmt.Errorf("%w: new partition %d; the next one is %d", ErrMalformed, firstNew, counters.nextPartition)
	}
	counters.nextPartition = firstNew

	var created []Topic
	pending := sync.OnceValue(t.uncommitted) // the settings after earlier uncommitted entries
	for i := range changes {
		ch := &changes[i]
		newPartitions := counters.takePartitionNumbers(ch.Partitions)
		firstPartition, exists := t.find(ch.Name, inLatest)
		mustExist := ch.Op != Create
		if mustExist && !exists && e.catalogLoading {
			continue // the catalog will learn of the topic from the next metadata snapshot
		}
		if exists != mustExist {
			return fmt.Errorf("%w: operation %d of topic %q", ErrMalformed, ch.Op, ch.Name)
		}
		switch ch.Op {
		case Create:
			if err := t.createPartitions(counters, onCommit, newPartitions, nil); err != nil {
				return err
			}
			created = append(created, Topic{ch.Name, newPartitions})
			if ch.settings != (settings{}) {
				onCommit.assignSettings(newPartitions[0], newPartitions, ch.settings)
			}
		case Grow:
			if err := t.createPartitions(counters, onCommit, newPartitions, nil); err != nil {
				return err
			}
			t.mu.Lock()
			t.grow(firstPartition, newPartitions)
			t.mu.Unlock()
			onCommit.assignSettings(firstPartition, newPartitions, ch.settings)
		case Alter:
			counters.settingsIndex = e.Index
			old := pending().settings(firstPartition)
			change := t.clock.withCompactionToggles(e.Index, firstPartition, old, ch.settings)
			onCommit.assignSettings(firstPartition, t.partitionsOf(firstPartition, inLatest), change)
		case Delete:
			t.addDeletion(e, onCommit, Topic{ch.Name, t.partitionsOf(firstPartition, inLatest)})
		case opRename:
			if err := (renamer{t}).add(e, onCommit, firstPartition, ch); err != nil {
				return err
			}
		}
	}
	t.insertTopics(counters, created)
	return nil
}

// addDeletion records in edit that log entry e deletes a topic. Readers still see the topic until e is committed.
func (t *topicTable) addDeletion(e *entry, edit *topicEdit, topic Topic) {
	t.markAllDeleted(topic.Partitions)
	edit.deleted = append(edit.deleted, topic.Partitions...)
	edit.deletedTopics = append(edit.deletedTopics, topic.Partitions[0]) // the first partition identifies the topic
	// Tell the producer table. It keeps the sequence numbers under a hash of the name, in case the topic is recreated.
	if e.deletedPartitions == nil {
		e.deletedPartitions = map[uint32]uint32{}
	}
	for i, n := range topic.Partitions {
		e.deletedPartitions[n] = partitionNameHash(FormerName(topic.Name), i)
	}
	counters := t.counters.change(e)
	counters.topics--
	counters.partitions -= len(topic.Partitions)
	counters.countHidden(topic.Name, -len(topic.Partitions))
	if isHidden(topic.Name) && t.policies.policy(topic.Partitions[0]).Tiering.Enabled {
		counters.tieredPurges++
	}
}

// maxChangeBytes is an upper bound for the encoded size of one topic change: a name, and a value for each setting.
const maxChangeBytes = 4 << 10

// appendChange encodes the change of one topic for a log entry. dst must already contain the entry's header.
func appendChange(dst []byte, ch *loggedChange) []byte {
	dst = append(append(dst, byte(ch.Op), byte(len(ch.Name))), ch.Name...)
	dst = ch.settings.appendTo(binary.LittleEndian.AppendUint16(dst, uint16(ch.Partitions)))
	if ch.Op == opRename {
		dst = append(append(dst, byte(len(ch.newName))), ch.newName...)
	}
	return dst
}

// Deletes reports whether the control entry with this body deletes or hides a topic with this name, or any topic if the
// name is empty. The purge of a hidden topic does not count.
func Deletes(body []byte, topic string) bool {
	return slices.ContainsFunc(ChangesIn(body), func(ch Change) bool {
		return ch.Op == Delete && (ch.Name == topic || topic == "")
	})
}

// loggedChange is a change of one topic in the form in which the log stores it.
type loggedChange struct {
	Op         Op
	Name       string
	Partitions uint32 // number of new partitions
	settings   settings
	newName    string // of a rename
}

// valid reports whether the operation has the fields that it needs, and no others.
func (ch *loggedChange) valid() bool {
	altered := ch.settings != settings{}
	if isHidden(ch.Name) && ch.Op != Delete && ch.Op != opRename {
		return false
	}
	switch ch.Op {
	case opRename:
		return ch.Partitions == 0 && isHidden(ch.Name) != isHidden(ch.newName)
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
	nextPartition := uint64(first)
	previousName := ""
	for d.Len() > 0 {
		ch := loggedChange{Op(d.Byte()), readName(&d, d.Byte()), uint32(d.Uint16()), readSettings(&d), ""}
		if ch.Op == opRename {
			ch.newName = readName(&d, d.Byte())
		}
		if !ch.valid() || ch.Name <= previousName {
			d.Fail("invalid change")
		}
		nextPartition += uint64(ch.Partitions)
		previousName = ch.Name
		changes = append(changes, ch)
	}
	if d.Failed() || len(changes) == 0 || nextPartition > math.MaxUint32 {
		return 0, nil, fmt.Errorf("%w: changes of topics", ErrMalformed)
	}
	return first, changes, nil
}

// readName decodes a topic name of the given length, which may be hidden. The reader fails if the name is invalid.
func readName(d *field.Reader, length byte) string {
	name := string(d.Bytes(uint64(length)))
	if CheckName(FormerName(name)) != nil {
		d.Fail("invalid name")
	}
	return name
}
