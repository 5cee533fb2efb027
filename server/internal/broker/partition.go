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

// PartitionRef names a partition: by its topic's name or id and its index there, as Kafka does, or by its number in the log.
type PartitionRef struct {
	topic    string
	id       TopicID
	index    int32
	number   uint32
	named    bool // topic and index are set
	byID     bool // id and index are set; Resolve sets topic
	numbered bool // number is set
}

// Named refers to a partition of a topic.
func Named(topic string, index int32) PartitionRef {
	return PartitionRef{topic: topic, index: index, named: true}
}

// Identified refers to a partition of the topic with an id.
func Identified(id TopicID, index int32) PartitionRef {
	return PartitionRef{id: id, index: index, byID: true}
}

// Numbered refers to a partition by its number in the log. Fetches and searches by time also accept [wire.WholeLog].
func Numbered(number uint32) PartitionRef { return PartitionRef{number: number, numbered: true} }

// ID returns the id of a reference from [Identified].
func (p *PartitionRef) ID() TopicID { return p.id }

// Topic returns the topic of a reference from [Named], or of one from [Identified] whose topic [Caller.Resolve] has found.
func (p *PartitionRef) Topic() string { return p.topic }

// Index returns the index of a reference from [Named] or [Identified].
func (p *PartitionRef) Index() int32 { return p.index }

// Number returns the number of a reference from [Numbered], or of one that [Caller.Resolve] has resolved.
func (p *PartitionRef) Number() uint32 { return p.number }

func (p *PartitionRef) wholeLog() bool { return !p.named && p.number == wire.WholeLog }

// Resolve returns the number of a partition in the log, if the caller has a right on its topic. All methods for partitions
// begin with it. p remembers the number, so it never refers to a topic that is created again.
func (c *Caller) Resolve(right api.Permission, p *PartitionRef) (uint32, error) {
	r := resolver{caller: c, right: right}
	return r.resolve(p)
}

// resolver resolves partitions for one right. It looks up a topic and checks the right only once for consecutive partitions of
// that topic. Rights and topics can change, so each pass over a request needs a new resolver.
type resolver struct {
	caller *Caller
	right  api.Permission

	topic Topic        // the last one that has passed the check
	key   PartitionRef // the topicKey for which it was checked
}

// topicKey returns p without its partition. References that name the same topic in the same way have equal keys.
func (p *PartitionRef) topicKey() PartitionRef {
	key := *p
	key.index, key.number = 0, 0
	return key
}

func (r *resolver) resolve(p *PartitionRef) (uint32, error) {
	c := r.caller
	if !p.named && !p.byID {
		return p.number, c.checkNumber(r.right, p.number)
	}
	if key := p.topicKey(); key != r.key {
		t, err := c.topicOf(r.right, p)
		if err != nil {
			return p.number, err
		}
		r.topic, r.key = t, key
	}
	p.topic, p.named = r.topic.Name, true
	switch {
	case p.numbered:
		return p.number, nil
	case p.index >= 0 && int(p.index) < len(r.topic.Partitions):
		p.number, p.numbered = r.topic.Partitions[p.index], true
		return p.number, nil
	case !c.broker.catalog.Complete():
		return 0, c.broker.Error(catalog.ErrIncomplete)
	}
	return 0, errcode.New(errcode.UnknownTopic, "%v: partition %d of %q", errcode.UnknownTopic, p.index, p.topic)
}

// topicOf returns the topic of p, if the caller has a right on it. The result has no partitions if the topic does not exist, or
// p has its number already. If p has an id, topicOf adds the topic's name to p, even if the right is missing.
func (c *Caller) topicOf(right api.Permission, p *PartitionRef) (t Topic, err error) {
	switch {
	case p.numbered: // only the right can have changed
	case p.byID:
		if t, err = c.TopicByID(p.id); err != nil {
			return Topic{}, err
		}
		p.topic, p.named = t.Name, true
	default:
		found, _ := c.broker.catalog.Lookup(p.topic)
		t.Partitions = found.Partitions
	}
	t.Name = p.topic
	return t, c.CheckTopic(right, p.topic)
}

// checkNumber checks that a partition exists, and that the caller has a right on its topic.
func (c *Caller) checkNumber(right api.Permission, number uint32) error {
	b := c.broker
	if c.Err != nil || number == wire.WholeLog {
		return c.CheckAdministrator()
	}
	if _, err := b.catalog.Usage(number); err != nil {
		return b.Error(err)
	}
	if c.Administrator() { // has all rights on other topics, so their names do not matter
		if name, reserved := b.names.reserved(b.catalog, number); reserved {
			return c.CheckTopic(right, name)
		}
		return nil
	}
	name, exists := b.names.lookup(b.catalog, number)
	if !exists {
		return b.Error(catalog.ErrUnknown)
	}
	return c.CheckTopic(right, name)
}

// ResolveOnLeader is like Resolve, for requests that only the leader answers. It refuses an unknown partition only on the leader
// and after a barrier, because a new leader may not have applied all changes of topics yet.
func (c *Caller) ResolveOnLeader(right api.Permission, p *PartitionRef) (uint32, error) {
	number, err := c.Resolve(right, p)
	if err == nil || c.caughtUp || !mayExist(err) {
		return number, err
	}
	if err := c.CheckLeader(); err != nil {
		return 0, err
	}
	if _, err := c.broker.readIndex(c.broker.Limits.Aborted); err != nil {
		return 0, err
	}
	c.caughtUp = true
	c.refresh()
	return c.Resolve(right, p)
}

// mayExist reports whether an error of Resolve could be due to a node that lags.
func mayExist(err error) bool {
	return errors.Is(err, errcode.UnknownTopic) || errors.Is(err, errcode.UnknownTopicID) || errors.Is(err, catalog.ErrIncomplete)
}

// Bounds say which records of a partition readers see.
type Bounds = catalog.View

// Bounds returns the bounds of a partition on this node. It needs the right describe.
func (c *Caller) Bounds(p PartitionRef) (Bounds, error) { return c.bounds(api.PermissionDescribe, &p) }

func (c *Caller) bounds(right api.Permission, p *PartitionRef) (Bounds, error) {
	r := resolver{caller: c, right: right}
	return r.bounds(p)
}

func (r *resolver) bounds(p *PartitionRef) (Bounds, error) {
	c := r.caller
	number, err := r.resolve(p)
	switch {
	case err != nil:
		return Bounds{}, err
	case p.wholeLog():
		return c.broker.logBounds(), nil
	}
	bounds, err := c.broker.catalog.View(number)
	if p.byID && errors.Is(err, catalog.ErrUnknown) { // the topic was deleted after p was resolved
		return Bounds{}, errUnknownTopicID
	}
	return bounds, c.broker.Error(err)
}

// logBounds returns the bounds of the whole log, in global offsets. It begins after its last tiered record.
func (b *Broker) logBounds() Bounds {
	tiered, _ := b.catalog.Objects().End() // a read gets the error
	u := catalog.Usage{Start: max(b.Log.FirstOffset(), tiered), End: b.Log.EndOffset()}
	return Bounds{Usage: u, Stable: max(u.Start, min(u.End, b.catalog.LogView().FirstOpen))}
}

// LastStableOffset returns the global offset up to which fetches of the whole log get records. It needs no right.
func (c *Caller) LastStableOffset() uint64 { return c.broker.logBounds().Stable }

// PartitionName returns the topic of a partition and its index there, if it exists and the caller may describe it.
func (c *Caller) PartitionName(number uint32) (topic string, index int32, ok bool) {
	t, _ := c.broker.catalog.TopicOf(number)
	at, found := slices.BinarySearch(t.Partitions, number)
	return t.Name, int32(at), found && c.Allows(api.PermissionDescribe, t.Name)
}

// Stored returns the number of offsets that readers of a topic see, and about the length of their batches. It is cheap. The caller
// has checked the right to describe the topic.
func (c *Caller) Stored(topic string) (records, bytes uint64) {
	t, _ := c.broker.catalog.Lookup(topic)
	for _, number := range t.Partitions {
		u, _ := c.broker.catalog.View(number) // it is empty if the topic was just deleted
		records, bytes = records+u.Stable-u.Start, bytes+c.Size(number, u)
	}
	return records, bytes
}

// Size returns about the length of the batches that readers see of the partition with this number and these bounds. It is cheap.
func (c *Caller) Size(number uint32, b Bounds) uint64 {
	return c.broker.Node.Size(number, b.Usage) + c.TieredSize(number)
}

// HasBucket reports whether topics can be tiered.
func (c *Caller) HasBucket() bool { return c.broker.Node.HasBucket() }

// TieredSize returns the part of [Caller.Size] that is in the bucket.
func (c *Caller) TieredSize(number uint32) uint64 {
	objects, _ := c.broker.catalog.Objects().Live(number) // an estimate can do without them
	return uint64(objects.Bytes())
}

// LocalLogStartOffset returns the offset before which the records of a partition are in the bucket, or 0 if none is. It needs the right describe.
func (c *Caller) LocalLogStartOffset(p PartitionRef) (uint64, error) {
	number, err := c.Resolve(api.PermissionDescribe, &p)
	if err != nil {
		return 0, err
	}
	objects, err := c.broker.catalog.Objects().Live(number)
	return objects.End(), c.broker.Error(err)
}

// localStart is like [Caller.LocalLogStartOffset], and returns 0 if the node cannot tell.
func (b *Broker) localStart(number uint32) uint64 {
	objects, _ := b.catalog.Objects().Live(number)
	return objects.End()
}

// topicNames caches the topics of partitions. Numbers ascend, and are never used again, so the names never become wrong.
type topicNames struct {
	all      atomic.Pointer[map[uint32]string]
	building sync.Mutex
	internal atomic.Pointer[reservedNames]
}

// reservedNames has all partitions of reserved topics whose numbers are at most highest.
type reservedNames struct {
	names   map[uint32]string
	highest uint32
}

func (r *reservedNames) add(t catalog.Topic) {
	for _, number := range t.Partitions {
		r.names[number] = t.Name
	}
}

// reserved returns the topic of a partition that exists, if the topic is reserved.
func (n *topicNames) reserved(topics *catalog.Reader, number uint32) (name string, reserved bool) {
	known := n.internal.Load()
	if known == nil || number > known.highest {
		complete := topics.Complete() // otherwise, partitions with lower numbers may still be missing
		known = &reservedNames{map[uint32]string{}, number}
		offsets, _ := topics.Lookup(wire.OffsetsTopic) // the only internal topic without the prefix
		known.add(offsets)
		for next := topics.List(wire.ReservedPrefix, 1); len(next) > 0 && wire.ReservedTopic(next[0].Name); {
			known.add(next[0])
			next = topics.List(next[0].Name, 1)
		}
		if complete && topics.Complete() {
			n.internal.Store(known)
		}
	}
	name, reserved = known.names[number]
	return name, reserved
}

// lookup returns the topic of a partition. If the cache lacks the partition, lookup reads the whole catalog.
func (n *topicNames) lookup(topics *catalog.Reader, number uint32) (name string, exists bool) {
	cached := func() bool {
		if names := n.all.Load(); names != nil {
			name, exists = (*names)[number]
		}
		return exists
	}
	if cached() {
		return name, true
	}
	n.building.Lock()
	defer n.building.Unlock()
	if !cached() {
		names := map[uint32]string{}
		for t := range allTopics(topics, "") {
			for _, p := range t.Partitions {
				names[p] = t.Name
			}
		}
		n.all.Store(&names)
		cached()
	}
	return name, exists
}
