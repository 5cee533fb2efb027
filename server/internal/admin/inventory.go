package admin

import (
	"iter"
	"path/filepath"
	"sync"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// Inventory lists all topics and their disk usage on this node, for requests such as DescribeLogDirs that require a
// permission on the cluster instead of on each topic.
type Inventory struct {
	topics            *Topics
	meter             *limit.Meter
	tooLargeToMeasure func() bool // the log has more than maxMeasuredSegments segments; counting them can block
}

// Inventory returns a view of all topics and their disk usage, if the caller has the given permission on the cluster.
func (tp *Topics) Inventory(c *broker.Caller, permission api.Permission) (*Inventory, error) {
	if err := c.CheckCluster(permission); err != nil {
		return nil, err
	}
	// Exact sizes can require reading every segment's index, so the inventory only estimates them for a large log.
	tooLargeToMeasure := sync.OnceValue(func() bool { return tp.broker.Log.Metrics().Segments > maxMeasuredSegments })
	return &Inventory{tp, c.Meter, tooLargeToMeasure}, c.CheckCatalog()
}

// Topic returns a topic, and whether it exists. It hides the internal topic that stores the users.
func (v *Inventory) Topic(name string) (broker.Topic, bool) {
	if name == wire.UsersTopic {
		return broker.Topic{}, false
	}
	t, exists := v.topics.broker.Catalog.Lookup(name)
	return broker.Topic(t), exists
}

// Topics returns all topics, sorted by name. This is slow, so the request must hold a slot from
// [limit.Meter.EnterScan].
func (v *Inventory) Topics() iter.Seq[broker.Topic] {
	return func(yield func(broker.Topic) bool) {
		for t := range catalog.AllTopics(v.topics.broker.Catalog, "") {
			if t.Name != wire.UsersTopic && !yield(broker.Topic(t)) {
				return
			}
		}
	}
}

// maxMeasuredSegments is the largest number of segments for which [Inventory.Size] is exact rather than estimated. An
// exact size can require reading the index of every segment, for each partition.
const maxMeasuredSegments = 1024

// Size returns the size, in bytes, of a partition's readable batches on the local disk. In a large log it may be an
// estimate. This is slow, so the request must hold a slot from [limit.Meter.EnterScan].
func (v *Inventory) Size(t broker.Topic, index int) (bytes int64, err error) {
	b := v.topics.broker
	number := t.Partitions[index]
	u, err := b.Catalog.Usage(number)
	policy, _, _ := b.Catalog.Policy(number)
	// Leave out the records that have moved to tiered storage.
	u.Start = min(max(u.Start, b.Catalog.Objects().LocalLogStart(number)), u.End)
	switch {
	case err != nil:
		return 0, b.Error(err)
	case u.Start == 0 && !policy.Compact:
		// Nothing has been removed, so the total of all appended bytes is exact.
		return int64(u.Bytes), nil
	case v.tooLargeToMeasure():
		return int64(b.Node.Size(number, u)), nil // an estimate
	case v.shouldGiveUp():
		return 0, errcode.New(errcode.Overloaded, "the server has stopped measuring partitions: retry with fewer ones")
	}
	bytes, _, err = b.Storage.Measure(number, u)
	return bytes, b.Error(err)
}

// shouldGiveUp reports whether to stop measuring partitions, which can take minutes: the client has disconnected, other
// requests need this one's memory, or the server is stopping.
func (v *Inventory) shouldGiveUp() bool {
	return v.meter.Gone() || v.meter.Account.Err() != nil || v.topics.broker.Limits.Stopping.Err() != nil
}

// Disk returns the data directory, and the state of its machine.
func (v *Inventory) Disk() (dir string, host api.HostStatus, err error) {
	var st api.Status
	v.topics.opts.Describe(&st)
	dir, err = filepath.Abs(v.topics.opts.Dir)
	return dir, st.Host, v.topics.broker.Error(err)
}
