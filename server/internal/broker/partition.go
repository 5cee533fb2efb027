package broker

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// PartitionRef identifies a partition in one of three ways: by topic name and index or by topic id and index, as in
// Kafka, or by its number, which is unique across all topics.
type PartitionRef struct {
	topic     string
	id        TopicID
	index     int32
	number    uint32
	hasName   bool // topic and index are set
	byID      bool // id and index are set; Resolve sets topic
	hasNumber bool // number is set
}

// Named returns a reference to a partition by topic name and index.
func Named(topic string, index int32) PartitionRef {
	return PartitionRef{topic: topic, index: index, hasName: true}
}

// Identified returns a reference to a partition by topic id and index.
func Identified(id TopicID, index int32) PartitionRef {
	return PartitionRef{id: id, index: index, byID: true}
}

// Numbered returns a reference to a partition by its number, which is unique across all topics. Fetches and searches by
// time also accept [wire.WholeLog], which stands for all partitions together.
func Numbered(number uint32) PartitionRef { return PartitionRef{number: number, hasNumber: true} }

// ID returns the topic id. It is set only if p was created by [Identified].
func (p *PartitionRef) ID() TopicID { return p.id }

// Topic returns the topic name. If p was created from a topic id, the name is set only once [Caller.Resolve] has found
// it.
func (p *PartitionRef) Topic() string { return p.topic }

// Index returns the partition's index within its topic. It is unset if p was created by [Numbered].
func (p *PartitionRef) Index() int32 { return p.index }

// Number returns the partition's cluster-wide number. Unless p was created by [Numbered], the number is set only after
// [Caller.Resolve].
func (p *PartitionRef) Number() uint32 { return p.number }

// isWholeLog reports whether p stands for the records of all partitions together instead of a single partition.
func (p *PartitionRef) isWholeLog() bool { return !p.hasName && p.number == wire.WholeLog }

// Resolve checks that the caller has a permission on a partition's topic, and returns the partition's cluster-wide
// number. Every method that takes a partition begins with this step. The number is cached in p, so p never switches to
// a new topic of the same name.
func (c *Caller) Resolve(permission api.Permission, p *PartitionRef) (uint32, error) {
	r := resolver{caller: c, permission: permission}
	return r.resolve(p)
}

// resolver looks up partitions and checks one permission on them, like [Caller.Resolve], but does the work only once
// for consecutive partitions of a topic. Permissions and topics can change, so each pass over a request needs a new
// resolver.
type resolver struct {
	caller     *Caller
	permission api.Permission

	topic Topic        // the last one that has passed the check
	key   PartitionRef // the topicKey for which it was checked
}

// topicKey returns p without its partition. References that name the same topic in the same way have equal keys.
func (p *PartitionRef) topicKey() PartitionRef {
	key := *p
	key.index, key.number = 0, 0
	return key
}

// resolve checks the permission on p's topic, and returns the partition's cluster-wide number, which it caches in p.
func (r *resolver) resolve(p *PartitionRef) (uint32, error) {
	c := r.caller
	if !p.hasName && !p.byID {
		// The client has given the number itself.
		c.Meter.Timer.NotePartition(p.number)
		return p.number, c.checkNumber(r.permission, p.number)
	}
	// Look up and authorize the topic only if it differs from that of the previous partition.
	if key := p.topicKey(); key != r.key {
		t, err := c.topicOf(r.permission, p)
		if err != nil {
			return p.number, err
		}
		r.topic, r.key = t, key
		c.Meter.Timer.NoteTopic(t.Name)
	}
	p.topic = r.topic.Name
	p.hasName = true
	switch {
	case p.hasNumber:
		return p.number, nil
	case p.index >= 0 && int(p.index) < len(r.topic.Partitions):
		p.number, p.hasNumber = r.topic.Partitions[p.index], true
		return p.number, nil
	case !c.broker.Catalog.FullyLoaded():
		// This node is still loading its metadata, so the partition may exist.
		return 0, c.broker.Error(catalog.ErrStillLoading)
	}
	return 0, errcode.New(errcode.UnknownTopic, "%v: partition %d of %q", errcode.UnknownTopic, p.index, p.topic)
}

// topicOf looks up the topic of p, and checks the caller's permission on it. The result has no partitions if the topic
// does not exist, or if p is already resolved. If p has a topic id, topicOf stores the topic's name in p, even if the
// permission is missing.
func (c *Caller) topicOf(permission api.Permission, p *PartitionRef) (t Topic, err error) {
	switch {
	case p.hasNumber && c.broker.Catalog.Hidden().HasOtherName(p.number, p.topic):
		return Topic{}, c.broker.Error(catalog.ErrUnknown) // it was undeleted under another name
	case p.hasNumber: // only the permission can have changed
	case p.byID:
		if t, err = c.topicByID(permission, p.id); err != nil {
			return Topic{}, err
		}
		p.topic, p.hasName = t.Name, true
	default:
		found, _ := c.broker.Catalog.Lookup(p.topic)
		t.Partitions = found.Partitions
	}
	t.Name = p.topic
	return t, c.CheckTopic(permission, p.topic)
}

// checkNumber checks that a partition exists, and that the caller has a permission on its topic.
func (c *Caller) checkNumber(permission api.Permission, number uint32) error {
	b := c.broker
	// Only administrators may read all partitions at once (WholeLog). CheckAdministrator also returns c.Err, the
	// client's authentication error.
	if c.Err != nil || number == wire.WholeLog {
		return c.CheckAdministrator()
	}
	if _, err := b.Catalog.Usage(number); err != nil {
		return b.Error(err)
	}
	// An administrator may use every topic that is not reserved, so only the names of reserved topics need a lookup.
	if c.Administrator() {
		if name, reserved := b.topics.names.reserved(b.Catalog, number); reserved {
			return c.CheckTopic(permission, name)
		}
		return nil
	}
	name, exists := b.topics.names.lookup(b.Catalog, number)
	if !exists {
		return b.Error(catalog.ErrUnknown)
	}
	err := c.CheckTopic(permission, name)
	if err != nil && !c.Allows(api.PermissionDescribe, name) {
		// The refusal must not name the topic, or a client could list all topics by trying each number.
		return errcode.New(errcode.TopicForbidden,
			"user %q is not allowed to use partition number %d: that needs the %s permission on its topic",
			c.UserName(), number, permission)
	}
	return err
}

// ResolveOnLeader is like [Caller.Resolve], for requests that only the leader serves. Before it reports a partition as
// unknown, it confirms that this node leads and is up to date, because a new leader may not have applied all topic
// changes yet.
func (c *Caller) ResolveOnLeader(permission api.Permission, p *PartitionRef) (uint32, error) {
	number, err := c.Resolve(permission, p)
	if err == nil || c.caughtUp || !mayExist(err) {
		return number, err
	}
	if err := c.CheckLeader(); err != nil {
		return 0, err
	}
	defer TimeReadIndex(c).End()
	if _, err := c.broker.ReadIndex(c.broker.Limits.Aborted); err != nil {
		return 0, err
	}
	c.caughtUp = true
	c.refreshPermissions()
	return c.Resolve(permission, p)
}

// mayExist reports whether a failed partition lookup could be due to stale metadata on this node.
func mayExist(err error) bool {
	return errors.Is(err, errcode.UnknownTopic) ||
		errors.Is(err, errcode.UnknownTopicID) ||
		errors.Is(err, catalog.ErrStillLoading)
}

// Bounds is the readable range of a partition: its log start offset, last stable offset and end offset.
type Bounds = catalog.View

// Bounds returns a partition's log start, last stable and end offsets on this node. It requires the describe
// permission.
func (c *Caller) Bounds(p PartitionRef) (Bounds, error) { return c.bounds(api.PermissionDescribe, &p) }

// bounds returns a partition's log start, last stable and end offsets, if the caller has the given permission.
func (c *Caller) bounds(permission api.Permission, p *PartitionRef) (Bounds, error) {
	r := resolver{caller: c, permission: permission}
	return r.bounds(p)
}

// bounds resolves p, and returns the partition's log start, last stable and end offsets.
func (r *resolver) bounds(p *PartitionRef) (Bounds, error) {
	c := r.caller
	number, err := r.resolve(p)
	switch {
	case err != nil:
		return Bounds{}, err
	case p.isWholeLog():
		return c.broker.logBounds(), nil
	}
	bounds, err := c.broker.Catalog.View(number)
	if p.byID && errors.Is(err, catalog.ErrUnknown) { // the topic was deleted after p was resolved
		return Bounds{}, errUnknownTopicID
	}
	return bounds, c.broker.Error(err)
}

// logBounds returns the readable range of the whole log in global offsets, which count the records of all partitions.
// The range begins after the last record that was moved to tiered storage.
func (b *Broker) logBounds() Bounds {
	tieredEnd, _ := b.Catalog.Objects().GlobalEndOffset() // a read gets the error
	start := max(b.Log.FirstOffset(), tieredEnd)
	end := b.Log.EndOffset()
	oldestOpenTransaction := b.Catalog.LogView().FirstOpenGlobalOffset
	return Bounds{
		Usage:            catalog.Usage{Start: start, End: end},
		LastStableOffset: max(start, min(end, oldestOpenTransaction)),
	}
}

// LastStableOffset returns the last stable offset of the whole log, counted across all partitions. Fetches of the whole
// log stop there. It requires no permission.
func (c *Caller) LastStableOffset() uint64 { return c.broker.logBounds().LastStableOffset }

// PartitionName returns the topic of a partition and its index there, if it exists and the caller may describe it.
func (c *Caller) PartitionName(number uint32) (topic string, index int32, ok bool) {
	t, _ := c.broker.Catalog.TopicOf(number)
	at, found := slices.BinarySearch(t.Partitions, number)
	return t.Name, int32(at), found && c.Allows(api.PermissionDescribe, t.Name)
}

// Stored returns the number of readable offsets in a topic, and their approximate size in bytes. It is cheap. The
// caller must have checked the describe permission.
func (c *Caller) Stored(topic string) (records, bytes uint64) {
	t, _ := c.broker.Catalog.Lookup(topic)
	for _, number := range t.Partitions {
		u, _ := c.broker.Catalog.View(number) // it is empty if the topic was just deleted
		records += u.LastStableOffset - u.Start
		bytes += c.Size(number, u)
	}
	return records, bytes
}

// Size returns a cheap estimate of a partition's readable bytes, including tiered storage. b holds the partition's
// current offsets.
func (c *Caller) Size(number uint32, b Bounds) uint64 {
	return c.broker.Node.Size(number, b.Usage) + c.TieredSize(number)
}

// HasBucket reports whether the server is configured with object storage, which tiered topics require.
func (c *Caller) HasBucket() bool { return c.broker.Node.HasBucket() }

// TieredSize returns how many bytes of a partition are in tiered storage.
func (c *Caller) TieredSize(number uint32) uint64 {
	objects, _ := c.broker.Catalog.Objects().Live(number) // an estimate can do without them
	return uint64(objects.Bytes())
}

// LocalLogStartOffset returns the offset before which the records of a partition are in the bucket, or 0 if none is. It
// requires the describe permission.
func (c *Caller) LocalLogStartOffset(p PartitionRef) (uint64, error) {
	number, err := c.Resolve(api.PermissionDescribe, &p)
	if err != nil {
		return 0, err
	}
	objects, err := c.broker.Catalog.Objects().Live(number)
	return objects.End(), c.broker.Error(err)
}

// topicNames maps cluster-wide partition numbers to topic names. Numbers ascend and are never reused, so a cached name
// becomes wrong only if its topic is undeleted under another one.
type topicNames struct {
	all      atomic.Pointer[map[uint32]string]
	building sync.Mutex
	internal atomic.Pointer[reservedNames]
}

// reservedNames maps the partitions of reserved (internal) topics to their topic names. It is complete for partition
// numbers up to highest.
type reservedNames struct {
	names   map[uint32]string
	highest uint32
}

func (r *reservedNames) add(t catalog.Topic) {
	for _, number := range t.Partitions {
		r.names[number] = t.Name
	}
}

// addAll adds the partitions of all reserved (internal) topics.
func (r *reservedNames) addAll(topics *catalog.Reader) {
	offsets, _ := topics.Lookup(wire.OffsetsTopic) // the only internal topic without the reserved prefix
	r.add(offsets)
	// List returns the next topic in name order, so this visits the topics whose names have the prefix.
	next := topics.List(wire.ReservedPrefix, 1)
	for len(next) > 0 && wire.ReservedTopic(next[0].Name) {
		r.add(next[0])
		next = topics.List(next[0].Name, 1)
	}
}

// reserved reports whether an existing partition belongs to a reserved (internal) topic, and if so, returns its name.
func (n *topicNames) reserved(topics *catalog.Reader, number uint32) (name string, reserved bool) {
	known := n.internal.Load()
	if known == nil || number > known.highest {
		// The cache does not cover this partition yet, so rebuild it. Store the result only if the node's metadata was
		// complete all the while.
		wasLoaded := topics.FullyLoaded()
		known = &reservedNames{names: map[uint32]string{}, highest: number}
		known.addAll(topics)
		if wasLoaded && topics.FullyLoaded() {
			n.internal.Store(known)
		}
	}
	name, reserved = known.names[number]
	return name, reserved
}

// lookup returns the name of a partition's topic. On a cache miss, it rebuilds the cache from all topics.
func (n *topicNames) lookup(topics *catalog.Reader, number uint32) (name string, exists bool) {
	if name, ok := n.cached(topics, number); ok {
		return name, true
	}
	n.building.Lock()
	defer n.building.Unlock()
	if name, ok := n.cached(topics, number); ok { // another goroutine has just rebuilt the cache
		return name, true
	}
	names := map[uint32]string{}
	for t := range catalog.AllTopics(topics, "") {
		for _, p := range t.Partitions {
			names[p] = t.Name
		}
	}
	n.all.Store(&names)
	return n.cached(topics, number)
}

// cached returns the name of a partition's topic, if it is in the cache.
func (n *topicNames) cached(topics *catalog.Reader, number uint32) (name string, ok bool) {
	if names := n.all.Load(); names != nil {
		name, ok = (*names)[number]
	}
	return name, ok && !topics.Hidden().HasOtherName(number, name)
}

// IsDirect reports whether a resolved partition belongs to a direct topic.
func (c *Caller) IsDirect(partition uint32) bool {
	_, direct := c.broker.Catalog.Objects().DirectTopicOf(partition)
	return direct
}

// HasDirectTopics reports whether any direct topic exists, as far as this node knows.
func (c *Caller) HasDirectTopics() bool { return c.broker.Catalog.Objects().HasDirectTopics() }

// LookUpDirect reports whether the partition of a name or an id exists, and whether it belongs to a direct topic. It
// checks no permission.
func (b *Broker) LookUpDirect(p *PartitionRef) (direct, exists bool) {
	number, exists := b.LookUpNumber(p)
	_, direct = b.Catalog.Objects().DirectTopicOf(number)
	return exists && direct, exists
}

// LookUpNumber returns the number of the partition of a name or an id. It checks no permission.
func (b *Broker) LookUpNumber(p *PartitionRef) (number uint32, exists bool) {
	t, _ := b.Catalog.Lookup(p.topic)
	if p.byID {
		t, _ = b.Catalog.LookupID(p.id)
	}
	if p.index < 0 || int(p.index) >= len(t.Partitions) {
		return 0, false
	}
	return t.Partitions[p.index], true
}
