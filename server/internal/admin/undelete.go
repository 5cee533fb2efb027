package admin

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/settings"
)

const (
	// purgeInterval is how often a node looks for hidden topics that must be purged.
	purgeInterval = time.Second
	// purgeAtOnce is the value of catalog.Change.HideAt with which a node asks the leader not to hide a topic.
	purgeAtOnce = -1
	// deletedTopicMemory is the memory, in bytes, for a deleted topic in a list.
	deletedTopicMemory = 1000
)

// deletedTopics hides, lists, undeletes and purges deleted topics. docs/internals/undelete.md has the design.
type deletedTopics struct{ topics *Topics }

func (d deletedTopics) register() {
	broker.Handle(d.topics.broker, api.ListDeletedTopics, d.list)
	broker.Handle(d.topics.broker, api.UndeleteTopic, d.undelete)
	broker.Handle(d.topics.broker, api.PurgeTopic, d.purge)
}

// wait returns how long a topic stays hidden.
func (d deletedTopics) wait(t catalog.Topic) time.Duration {
	return d.topics.broker.Catalog.Hidden().Wait(t, d.topics.opts.MinDeadline)
}

// diskIsFilling reports whether this node needs the space of deleted topics.
func (d deletedTopics) diskIsFilling() bool {
	var h api.HostStatus
	h.FreeBytes, h.DiskBytes = d.topics.broker.DiskSpace()
	return health.DiskAlmostFull(&h) || d.topics.broker.DiskTight()
}

// postpone returns the changes with those deletions that can be undone turned into ones that only hide their topics.
func (d deletedTopics) postpone(changes []catalog.Change) []catalog.Change {
	b := d.topics.broker
	if b.Catalog.Level() < catalog.SafeDefaultsLevel || d.diskIsFilling() {
		return changes
	}
	_, now := d.topics.opts.Node.Clocks(b.Limits.Stopping)
	now = cmp.Or(now, time.Now().UnixMilli())
	changes = slices.Clone(changes)
	for i, ch := range changes {
		if ch.Op != catalog.Delete || ch.Import || ch.Hidden != 0 || ch.HideAt == purgeAtOnce {
			continue
		}
		// A new leader may not have applied the topic's creation yet.
		if t, known := b.Catalog.Lookup(ch.Name); !known || d.wait(t) > 0 {
			changes[i].HideAt = now
		}
	}
	return changes
}

// describe converts a hidden topic for clients.
func (d deletedTopics) describe(c *broker.Caller, t catalog.HiddenTopic) api.DeletedTopic {
	deletedAt := time.UnixMilli(t.DeletedAt).UTC()
	out := api.DeletedTopic{
		Name: t.Name, ID: t.Partitions[0], Partitions: len(t.Partitions),
		DeletedAt: deletedAt, Until: deletedAt.Add(d.wait(t.Topic)),
		MayUndelete: c.Allows(api.PermissionRead, t.Name) && c.Allows(api.PermissionDelete, t.Name),
	}
	for _, number := range t.Partitions {
		u, _ := d.topics.opts.Node.Catalog().Usage(number) // it is empty if the topic was just purged
		out.Records += u.End - u.Start
	}
	return out
}

// undeletable returns the topics with a former name, or with any, that can be undeleted, the last deletion first.
func (d deletedTopics) undeletable(name string) []catalog.HiddenTopic {
	all := slices.DeleteFunc(d.topics.broker.Catalog.Hidden().List(name), func(t catalog.HiddenTopic) bool {
		return t.DeletedAt == 0 // its records may be incomplete
	})
	slices.SortStableFunc(all, func(a, b catalog.HiddenTopic) int { return cmp.Compare(b.DeletedAt, a.DeletedAt) })
	return all
}

func (d deletedTopics) list(c *broker.Caller, in api.DeletedQuery) (out api.DeletedTopics, err error) {
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return out, err
	}
	defer leave()
	c.CatchUp()
	if err := c.CheckCatalog(); err != nil {
		return out, err
	}
	all := slices.DeleteFunc(d.undeletable(in.Topic), func(t catalog.HiddenTopic) bool {
		return !c.Allows(api.PermissionDescribe, t.Name)
	})
	out = api.DeletedTopics{Count: len(all), Topics: []api.DeletedTopic{}}
	all = all[:min(len(all), in.Limit)]
	if err := c.Meter.Take(len(all) * deletedTopicMemory); err != nil {
		return out, err
	}
	for _, t := range all {
		out.Topics = append(out.Topics, d.describe(c, t))
	}
	return out, nil
}

// find returns the hidden topic that a client means, if it has all of the permissions on its former name.
func (d deletedTopics) find(c *broker.Caller, in api.DeletedName, needed ...api.Permission) (catalog.HiddenTopic, error) {
	if _, err := c.ReadIndex(0); err != nil {
		return catalog.HiddenTopic{}, err
	}
	for _, permission := range needed {
		if err := c.CheckTopic(permission, in.Topic); err != nil {
			return catalog.HiddenTopic{}, err
		}
	}
	found := slices.DeleteFunc(d.undeletable(in.Topic), func(t catalog.HiddenTopic) bool {
		return in.ID != 0 && t.Partitions[0] != in.ID
	})
	switch {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return catalog.HiddenTopic{}, errcode.New(errcode.Contradiction,
			"%d deleted topics had the name %q: choose one by its id in the list of deleted topics", len(found), in.Topic)
	case in.ID != 0:
		return catalog.HiddenTopic{}, errcode.New(errcode.UnknownTopic,
			"no deleted topic %q has the id %d: look at the list of deleted topics", in.Topic, in.ID)
	}
	if err := d.topics.broker.Catalog.Level().Require(catalog.SafeDefaultsLevel, "undoing a deletion"); err != nil {
		return catalog.HiddenTopic{}, errcode.New(errcode.ChangeRefused, "%w", err)
	}
	return catalog.HiddenTopic{}, errcode.New(errcode.UnknownTopic, "there is no deleted topic %q: "+
		"a deletion is final after an hour at most, a purge or a restore, and then only a backup has the records",
		in.Topic)
}

// freeName returns a topic's former name or, if that is in use, a similar one that is not.
func (d deletedTopics) freeName(former string) string {
	topics := d.topics.broker.Catalog
	for n, name := 1, former; ; n++ {
		if _, exists := topics.Lookup(name); !exists && topics.CollidingTopic(name) == "" {
			return name
		}
		suffix := strings.TrimSuffix(fmt.Sprintf("-undeleted-%d", n), "-1")
		name = former[:min(len(former), catalog.MaxName-len(suffix))] + suffix
	}
}

func (d deletedTopics) undelete(c *broker.Caller, in api.Undelete) (api.Undeleted, error) {
	t, err := d.find(c, in.DeletedName, api.PermissionDelete, api.PermissionRead)
	if err != nil {
		return api.Undeleted{}, err
	}
	name := cmp.Or(in.As, d.freeName(t.Name))
	change := catalog.Change{
		Op: catalog.Undelete, Name: t.Name, Hidden: t.Partitions[0], NewName: name, Partitions: uint32(len(t.Partitions)),
	}
	if err := d.commit(c, validateOnly, change); err != nil {
		return api.Undeleted{}, err
	}
	if err := d.topics.checkCollision(name); err != nil {
		return api.Undeleted{}, err
	}
	// The groups need their positions from the moment at which their consumers can find the topic.
	if err := d.topics.opts.MoveOffsets(catalog.Topic{Name: name, Partitions: t.Partitions}); err != nil {
		return api.Undeleted{}, errcode.New(errcode.Overloaded,
			"the topic is still deleted, because the positions of its groups are not available: retry (%w)", err)
	}
	if err := d.commit(c, validateAndApply, change); err != nil {
		return api.Undeleted{}, err
	}
	// A commit in the meantime may have moved an offset away again.
	if err := d.topics.opts.MoveOffsets(catalog.Topic{Name: name, Partitions: t.Partitions}); err != nil {
		d.topics.broker.Logger.Warn("cannot check the offsets of an undeleted topic", "topic", name, "err", err)
	}
	return api.Undeleted{Name: name, Partitions: len(t.Partitions), Records: d.describe(c, t).Records}, nil
}

func (d deletedTopics) purge(c *broker.Caller, in api.DeletedName) (api.None, error) {
	t, err := d.find(c, in, api.PermissionDelete)
	if err != nil {
		return api.None{}, err
	}
	return api.None{}, d.commit(c, validateAndApply, purgeOf(t))
}

func purgeOf(t catalog.HiddenTopic) catalog.Change {
	return catalog.Change{Op: catalog.Delete, Name: t.Name, Hidden: t.Partitions[0]}
}

// commit has the leader make changes of hidden topics, and returns the first error.
func (d deletedTopics) commit(c *broker.Caller, dryRun bool, changes ...catalog.Change) error {
	request := topicChanges{Changes: changes, DryRun: dryRun, Administrator: c.Administrator()}
	refused, err := d.topics.changeWithinLimits(c, request)
	if first := cmp.Or(refused...); err == nil && first != nil {
		return first
	}
	return err
}

// due returns the hidden topics that this node wants to have purged now, and why.
func (d deletedTopics) due() (due []catalog.HiddenTopic, reason string) {
	b := d.topics.broker
	all := b.Catalog.Hidden().List("")
	switch {
	case len(all) == 0:
		return nil, ""
	case d.diskIsFilling():
		return all, fmt.Sprintf("the disk of node %d is almost full", b.Self)
	case b.Node.Term() == 0:
		return nil, ""
	}
	earliest, latest := d.topics.opts.Node.Clocks(b.Limits.Stopping)
	slices.SortStableFunc(all, func(x, y catalog.HiddenTopic) int { return cmp.Compare(y.DeletedAt, x.DeletedAt) })
	room := b.Settings.Get(settings.MaxPartitions)
	for _, t := range all {
		isOver := t.DeletedAt == 0 || earliest >= t.DeletedAt+d.wait(t.Topic).Milliseconds()
		hasWrongTime := latest != 0 && t.DeletedAt > latest+catalog.MaxUndoWait.Milliseconds()
		if isOver || hasWrongTime {
			due = append(due, t)
		} else if room -= int64(len(t.Partitions)); room < 0 {
			due, reason = append(due, t), "the deleted topics have more partitions than max-partitions"
		}
	}
	return due, reason
}

// purgeRegularly makes deletions final, until the server stops.
func (d deletedTopics) purgeRegularly() {
	b := d.topics.broker
	for limit.Sleep(b.Limits.Stopping, purgeInterval) == nil {
		due, reason := d.due()
		for part := range slices.Chunk(due, api.MaxTopics/10) {
			changes := make([]catalog.Change, len(part))
			for i, t := range part {
				changes[i] = purgeOf(t)
			}
			system := b.System()
			err := d.commit(&system, validateAndApply, changes...) // after an error, the next round tries again
			system.Meter.Close()
			if err == nil && reason != "" {
				b.Logger.Warn("purged "+units.Count(len(part), "deleted topic")+" early", "reason", reason)
			}
		}
	}
}
