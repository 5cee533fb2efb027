package broker

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// MaxPartitions is the maximum number of a topic's partitions.
	MaxPartitions = catalog.MaxPartitions
	// listPage is the number of topics that are listed with one lock of the catalog.
	listPage = 1000
	// Approximate memory, in bytes, for a refused change, and for one of its settings.
	changeMemory  = limit.TextFactor * errcode.MaxMessage
	settingMemory = 200
)

// Topic is a topic with the numbers of its partitions, which the caller must not modify.
type Topic catalog.Topic

// Partition refers to one of the topic's partitions.
func (t Topic) Partition(index int) PartitionRef {
	return PartitionRef{topic: t.Name, index: int32(index), number: t.Partitions[index], named: true, numbered: true}
}

// Topic returns a topic as this node knows it. It needs the right describe.
func (c *Caller) Topic(name string) (Topic, error) {
	if err := c.CheckTopic(api.PermissionDescribe, name); err != nil {
		return Topic{}, err
	}
	if t, exists := c.broker.catalog.Lookup(name); exists {
		return Topic(t), nil
	}
	if err := c.CheckCatalog(); err != nil {
		return Topic{}, err
	}
	return Topic{}, errUnknownTopic
}

// FindTopic is like Topic, but says that a topic does not exist only after a barrier.
func (c *Caller) FindTopic(name string) (Topic, error) {
	t, err := c.Topic(name)
	if errors.Is(err, errcode.UnknownTopic) && c.CatchUp() {
		t, err = c.Topic(name)
	}
	switch {
	case !errors.Is(err, errcode.UnknownTopic):
		return t, err
	case !c.caughtUp:
		return t, errcode.New(errcode.Overloaded, "this node has no topic %q, but has not caught up with a leader: retry, or try another node", name)
	}
	return t, errcode.New(errcode.UnknownTopic, "there is no topic %q", name)
}

var errUnknownTopic = errcode.New(errcode.UnknownTopic, "the topic does not exist")

// TopicID identifies a topic for ever. A topic that is created again, also in another cluster, has another id.
type TopicID = catalog.TopicID

// TopicID returns the id of a topic. It returns the zero id, which no topic has, for the zero Topic and while the node has no
// committed entry. Such a node has the topic "default", but does not know yet which cluster has created it.
func (c *Caller) TopicID(t Topic) TopicID {
	if len(t.Partitions) == 0 || c.broker.catalog.Term() == 0 {
		return TopicID{}
	}
	return c.broker.catalog.TopicID(catalog.Topic(t))
}

// TopicByID is like [Caller.Topic] for the topic with an id. An unknown id gives a fault of kind UnknownTopicID.
func (c *Caller) TopicByID(id TopicID) (Topic, error) {
	t, exists := c.broker.catalog.LookupID(id)
	switch {
	case !exists:
		return Topic{}, cmp.Or(c.CheckCatalog(), error(errUnknownTopicID))
	case !c.Allows(api.PermissionDescribe, t.Name):
		return Topic{}, cmp.Or(c.Err, error(errHiddenTopic))
	}
	return Topic(t), nil
}

var (
	errUnknownTopicID = errcode.New(errcode.UnknownTopicID, "no topic has this id")
	errHiddenTopic    = errcode.New(errcode.TopicForbidden, "the user lacks the right describe on the topic with this id") // keeps its name secret
)

// CheckName returns a fault unless a topic can have this name.
func CheckName(name string) error {
	if err := catalog.CheckName(name); err != nil {
		return errcode.New(errcode.InvalidTopic, "%w", err)
	}
	return nil
}

// CheckCatalog returns a fault while the node may not know all topics, because it copies the log.
func (c *Caller) CheckCatalog() error {
	if c.Err != nil || c.broker.catalog.Complete() {
		return c.Err
	}
	return c.broker.Error(catalog.ErrIncomplete)
}

// Topics returns the topics that the caller may describe, and whose names are greater than after, in order. To visit many, the
// request must have entered [limit.Meter.EnterScan].
func (c *Caller) Topics(after string) iter.Seq[Topic] {
	return func(yield func(Topic) bool) {
		for t := range allTopics(c.broker.catalog, after) {
			if c.Allows(api.PermissionDescribe, t.Name) && !yield(Topic(t)) {
				return
			}
		}
	}
}

func allTopics(topics *catalog.Reader, after string) iter.Seq[catalog.Topic] {
	return func(yield func(catalog.Topic) bool) {
		for page := topics.List(after, listPage); len(page) > 0; page = topics.List(page[len(page)-1].Name, listPage) {
			for _, t := range page {
				if !yield(t) {
					return
				}
			}
		}
	}
}

// TopicCount returns the number of all topics, whatever the caller's rights.
func (c *Caller) TopicCount() int {
	count, _ := c.broker.catalog.Counts()
	return count
}

// Load says how much is appended to a topic.
type Load = catalog.Load

// Busiest returns the n topics with the highest rates, whatever the caller's rights: they are a part of the server's state.
func (c *Caller) Busiest(n int) []Load {
	return slices.DeleteFunc(c.broker.catalog.Busiest(n, time.Now()), func(l Load) bool { return l.Name == wire.UsersTopic })
}

// Change is a change of one topic, and its outcome.
type Change struct {
	Op         api.TopicOp
	Name       string
	ID         TopicID // unless it is zero, the topic must have this id
	Partitions uint32  // that the topic will have, if it is created or grows
	Settings   []SettingChange
	// Replace makes [api.AlterTopic] remove all other settings.
	Replace bool
	// Import makes the change begin an import from Source, finish that of the topic with partition First, or abort one: see [api.TopicChange].
	Import bool
	Source string
	First  uint32
	// Objection is a reason of the protocol to refuse the change. As in Kafka, reasons in the name and the settings come first.
	Objection error

	// Err is why the change was refused, or why its outcome is unknown. If the caller sets it, the broker skips the change.
	Err error
}

var (
	errManyChanges   = errcode.New(errcode.InvalidRequest, "a request can change at most %d topics", api.MaxTopics)
	errPartitionRate = errcode.New(errcode.InvalidTopic,
		"this user has created too many partitions, and may create only %d per second: retry later", limit.PartitionsPerSecond)
)

var catalogOps = map[api.TopicOp]catalog.Op{
	api.CreateTopic: catalog.Create, api.DeleteTopic: catalog.Delete, api.GrowTopic: catalog.Grow, api.AlterTopic: catalog.Alter,
}

// changePermissions has the right that each kind of change needs.
var changePermissions = map[catalog.Op]api.Permission{
	catalog.Create: api.PermissionCreate, catalog.Delete: api.PermissionDelete, catalog.Grow: api.PermissionAlter,
	catalog.Alter: api.PermissionAlterConfigs, catalog.Replace: api.PermissionAlterConfigs,
}

// CheckTopicChange checks that the caller has the right for a change.
func (c *Caller) CheckTopicChange(ch *Change) error {
	return c.authorizeChange(&catalog.Change{Op: catalogOps[ch.Op], Name: ch.Name, Import: ch.Import})
}

func (c *Caller) authorizeChange(ch *catalog.Change) error {
	if ch.Import && !c.Administrator() {
		return c.CheckAdministrator()
	}
	return c.CheckTopic(cmp.Or(changePermissions[ch.Op], api.PermissionAdmin), ch.Name)
}

// ChangeTopics creates, deletes and changes topics, as far as the caller has the rights. The changes are independent of each
// other, but share one entry. Any node may be asked, and has the changes afterwards. A dry run only checks them.
//
// If the request as a whole has failed, ChangeTopics also returns the error.
func (c *Caller) ChangeTopics(changes []Change, dryRun bool) error {
	request := topicChanges{DryRun: dryRun, Administrator: c.Administrator()}
	var pending []*Change
	for i := range changes {
		ch := &changes[i]
		if ch.Err != nil {
			continue
		}
		if len(pending) == api.MaxTopics {
			ch.Err = errManyChanges
			continue
		}
		var checked catalog.Change
		checked, ch.Err = c.checkChange(ch)
		if ch.Err == nil {
			pending = append(pending, ch)
			request.Changes = append(request.Changes, checked)
		}
	}
	if len(pending) == 0 {
		return c.Err
	}
	refused, err := c.changeWithinLimits(request)
	for i, ch := range pending {
		ch.Err = err
		if err == nil && refused[i] != nil {
			ch.Err = refused[i]
		}
	}
	return err
}

// checkChange checks what this node can, so that only short and valid changes go to the leader.
func (c *Caller) checkChange(ch *Change) (checked catalog.Change, err error) {
	if err := cmp.Or(c.CheckTopicChange(ch), CheckName(ch.Name)); err != nil {
		return checked, err
	}
	checked = catalog.Change{Op: catalogOps[ch.Op], Name: ch.Name, ID: ch.ID, Partitions: ch.Partitions, Import: ch.Import, Source: ch.Source}
	if ch.Replace {
		checked.Op = catalog.Replace
	}
	if ch.Import && (ch.Op == api.AlterTopic || ch.First != 0) {
		checked.ID = c.broker.catalog.TopicID(catalog.Topic{Partitions: []uint32{ch.First}})
	}
	settings, unkept, err := c.parseSettings(ch.Settings)
	checked.Settings = settings
	_, exists := c.broker.catalog.Lookup(ch.Name)
	if unkept != nil && ch.Op == api.AlterTopic && !exists {
		unkept = c.missingTopic(ch.Name) // as Kafka answers
	}
	err = cmp.Or(err, unkept, ch.Objection)
	switch {
	case ch.Op != api.CreateTopic:
		return checked, err
	case exists && err != nil: // many programs create their topics at each start, and ignore only this error
		return checked, c.broker.Error(fmt.Errorf("%w: %q", catalog.ErrExists, ch.Name))
	case exists:
		return checked, nil // the leader decides
	}
	if c.broker.catalog.Namesake(ch.Name) != "" {
		return checked, errcode.New(errcode.InvalidTopic, "name %q: a topic has the same name, except for '.' and '_', which Kafka forbids", ch.Name)
	}
	return checked, err
}

// CreateOffsetsTopic creates [wire.OffsetsTopic] unless it exists, which otherwise the first request of a group does. It needs
// the right describe on that topic.
func (c *Caller) CreateOffsetsTopic() error {
	if _, err := c.Topic(wire.OffsetsTopic); !errors.Is(err, errcode.UnknownTopic) {
		return err
	}
	refused, err := c.changeWithinLimits(topicChanges{Administrator: true, Changes: []catalog.Change{statelog.Creation(wire.OffsetsTopic)}})
	if err == nil && refused[0] != nil && refused[0].Kind != errcode.TopicExists {
		return refused[0]
	}
	return err
}

// changeWithinLimits applies the limits of the caller's user, on the node that the client has asked. They spare administrators,
// which can delete all topics anyway.
func (c *Caller) changeWithinLimits(request topicChanges) (refused []*errcode.Error, err error) {
	limits, owner, size := c.broker.Limits, c.Meter.Owner(), 0
	for i := range request.Changes {
		size += changeMemory + len(request.Changes[i].Settings)*settingMemory
	}
	if err := c.Meter.Take(size); err != nil {
		return nil, err
	}
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return nil, err
	}
	defer leave()
	creates := slices.ContainsFunc(request.Changes, func(ch catalog.Change) bool { return ch.Partitions > 0 })
	if creates && !request.Administrator && !limits.Created.Allows(owner) {
		limits.Reached.Partitions.Add()
		return nil, errPartitionRate
	}
	refused, forwarded, err := attempt(c, commitTopics, request)
	if err == nil && len(refused) != len(request.Changes) {
		err = errcode.New(errcode.IO, "the leader has answered %d of %s", len(refused), units.Count(len(request.Changes), "change"))
	}
	if err != nil || request.DryRun {
		return refused, err
	}
	for i := range refused {
		if refused[i] == nil && !request.Administrator {
			limits.Created.Add(owner, int(request.Changes[i].Partitions)) // includes existing ones: a follower cannot tell them apart
		}
	}
	if forwarded {
		_, _ = c.broker.readIndex(limits.Stopping) // the changes are committed even if this fails
	}
	return refused, nil
}

// topicChanges is the argument of commitTopics.
type topicChanges struct {
	Changes               []catalog.Change
	DryRun, Administrator bool
}

// authorizeChanges checks the permissions on the leader, because a follower may have outdated users.
func authorizeChanges(c *Caller, request topicChanges) error {
	for _, ch := range request.Changes {
		if ch.Op == catalog.Create && ch.Name == wire.OffsetsTopic {
			continue // the server's own change: see CreateOffsetsTopic
		}
		if err := c.authorizeChange(&ch); err != nil {
			return err
		}
	}
	return nil
}

var commitTopics = api.Op[topicChanges, []*errcode.Error]{Name: "topic.commit", OnLeader: true}

// commitTopics returns nil or a fault for each change.
func (c *Caller) commitTopics(request topicChanges) (refused []*errcode.Error, err error) {
	if err := authorizeChanges(c, request); err != nil {
		return nil, err
	}
	b := c.broker
	grows := slices.ContainsFunc(request.Changes, func(ch catalog.Change) bool { return ch.Partitions > 0 })
	if !request.Administrator || request.DryRun && grows { // the node itself refuses new partitions
		if err := b.checkFreeSpace(); err != nil {
			return nil, err
		}
	}
	var errs []error
	if !request.DryRun {
		errs, err = b.appendChanges(c.Origin(), request.Changes)
	} else if _, err = b.readIndex(b.Limits.Stopping); err == nil {
		errs = b.catalog.Check(request.Changes)
	}
	refused = make([]*errcode.Error, len(errs))
	for i, e := range errs {
		if errors.Is(e, catalog.ErrPartitions) && !request.DryRun {
			b.Limits.Reached.Partitions.Add()
		}
		if e != nil {
			refused[i] = errcode.Of(b.Error(e))
		}
	}
	return refused, err
}

// appendChanges is like [replication.Node.ChangeTopics], and logs the changes.
func (b *Broker) appendChanges(origin Origin, changes []catalog.Change) (refused []error, err error) {
	if slices.ContainsFunc(changes, func(ch catalog.Change) bool { return ch.Op == catalog.Delete }) {
		b.deleting.Lock()
		defer b.deleting.Unlock()
	}
	a := core.NewChanges(changes...)
	err = b.Node.Append(b.Limits.Aborted, a)
	offset := b.offsetOf(a, err)
	if err == nil {
		refused = a.ChangeErrors
	}
	for i := range changes {
		if err != nil || refused[i] == nil {
			b.logChangeAt(offset, origin, err, topicEvents[changes[i].Op], topicAttrs(&changes[i])...)
		}
	}
	return refused, err
}

// checkFreeSpace returns a fault if the disks have room only for removing records. The node accepts trims and settings even then,
// and enough of them would fill the disks and stop all nodes. So only administrators may make them.
func (b *Broker) checkFreeSpace() error {
	st, err := b.Cluster.Status()
	if err == nil && st.Full {
		return b.Error(fmt.Errorf("only an administrator may change topics now, and none may add partitions: %w", core.ErrDiskFull))
	}
	return err
}

// OnlyCompacted reports whether a partition's cleanup.policy lacks "delete", and the caller may trim it.
func (c *Caller) OnlyCompacted(p PartitionRef) bool {
	number, err := c.Resolve(api.PermissionDelete, &p)
	policy, _, exists := c.broker.catalog.Policy(number)
	return err == nil && exists && !policy.Delete
}
