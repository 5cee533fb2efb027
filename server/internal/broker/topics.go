package broker

import (
	"cmp"
	"errors"
	"iter"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// MaxPartitions is the maximum number of a topic's partitions.
const MaxPartitions = catalog.MaxPartitions

// Topic is a topic's name and the cluster-wide numbers of its partitions. The caller must not modify the slice.
type Topic catalog.Topic

// Partition refers to one of the topic's partitions.
func (t Topic) Partition(index int) PartitionRef {
	return PartitionRef{topic: t.Name, index: int32(index), number: t.Partitions[index], hasName: true, hasNumber: true}
}

// Topic returns a topic as this node knows it. It requires the describe permission.
func (c *Caller) Topic(name string) (Topic, error) {
	if err := c.CheckTopic(api.PermissionDescribe, name); err != nil {
		return Topic{}, err
	}
	if t, exists := c.broker.Catalog.Lookup(name); exists {
		return Topic(t), nil
	}
	if err := c.CheckCatalog(); err != nil {
		return Topic{}, err
	}
	return Topic{}, ErrUnknownTopic
}

// VisibleTopic is like [Caller.Topic], for a topic that the client has not asked to describe. The audit log therefore
// does not record a missing permission.
func (c *Caller) VisibleTopic(name string) (Topic, error) {
	c.BeginFiltering()
	defer c.EndFiltering()
	return c.Topic(name)
}

// FindTopic is like [Caller.Topic], but catches up with the leader before it reports that a topic does not exist.
func (c *Caller) FindTopic(name string) (Topic, error) {
	t, err := c.Topic(name)
	if errors.Is(err, errcode.UnknownTopic) && c.CatchUp() {
		t, err = c.Topic(name)
	}
	switch {
	case !errors.Is(err, errcode.UnknownTopic):
		return t, err
	case !c.caughtUp:
		return t, errcode.New(errcode.Overloaded,
			"this node has no topic %q, but has not caught up with a leader: retry, or try another node", name)
	}
	return t, errcode.New(errcode.UnknownTopic, "there is no topic %q", name)
}

// ErrUnknownTopic reports that a topic does not exist. Its message does not name the topic.
var ErrUnknownTopic = errcode.New(errcode.UnknownTopic, "the topic does not exist")

// TopicID identifies a topic for ever. A topic that is created again, also in another cluster, has another id.
type TopicID = catalog.TopicID

// TopicID returns the id of a topic, or the zero id if t is the zero Topic or its id is not known yet.
func (c *Caller) TopicID(t Topic) TopicID {
	if len(t.Partitions) == 0 {
		return TopicID{}
	}
	// An id depends on the cluster that has created the topic. A node without a committed entry already has the
	// built-in topic "default", but does not know that cluster yet.
	if nothingCommitted := c.broker.Catalog.Term() == 0; nothingCommitted {
		return TopicID{}
	}
	return c.broker.Catalog.TopicID(catalog.Topic(t))
}

// TopicByID is like [Caller.Topic] for the topic with an id. An unknown id gives an error of kind UnknownTopicID.
func (c *Caller) TopicByID(id TopicID) (Topic, error) { return c.topicByID(api.PermissionDescribe, id) }

// topicByID finds a topic that the caller may describe, or on which it has the given permission. As in Kafka, an ACL
// that denies describe does not stop a client from reading or writing.
func (c *Caller) topicByID(permission api.Permission, id TopicID) (Topic, error) {
	t, exists := c.broker.Catalog.LookupID(id)
	switch {
	case !exists:
		return Topic{}, cmp.Or(c.CheckCatalog(), error(errUnknownTopicID))
	case !c.Allows(permission, t.Name) && !c.Allows(api.PermissionDescribe, t.Name):
		err := cmp.Or(c.Err, error(errHiddenTopic))
		return Topic{}, c.AuditCheck(err, permission, api.TopicResource, t.Name)
	}
	return Topic(t), nil
}

var (
	errUnknownTopicID = errcode.New(errcode.UnknownTopicID, "no topic has this id")
	// errHiddenTopic does not reveal the topic's name.
	errHiddenTopic = errcode.New(errcode.TopicForbidden, "the user is not allowed to describe the topic with this id")
)

// CheckName returns an error unless a topic can have this name.
func CheckName(name string) error {
	if err := catalog.CheckName(name); err != nil {
		return errcode.New(errcode.InvalidTopic, "%w", err)
	}
	return nil
}

// CheckCatalog returns an error while this node's topic metadata may be incomplete, because it is still copying the log
// from another node. It also returns the caller's authentication error, if any.
func (c *Caller) CheckCatalog() error {
	if c.Err != nil || c.broker.Catalog.FullyLoaded() {
		return c.Err
	}
	return c.broker.Error(catalog.ErrStillLoading)
}

// Topics returns the topics whose names sort after the given one and that the caller may describe, sorted by name. To
// visit many topics, the request must hold a slot from [limit.Meter.EnterScan].
func (c *Caller) Topics(after string) iter.Seq[Topic] {
	return func(yield func(Topic) bool) {
		for t := range catalog.AllTopics(c.broker.Catalog, after) {
			if c.Allows(api.PermissionDescribe, t.Name) && !yield(Topic(t)) {
				return
			}
		}
	}
}

// TopicCount returns the number of all topics, whatever the caller's permissions.
func (c *Caller) TopicCount() int {
	count, _ := c.broker.Catalog.Counts()
	return count
}
