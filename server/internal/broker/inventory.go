package broker

import (
	"iter"
	"path/filepath"
	"sync"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// Inventory lists all topics and their disk usage on this node, for requests such as DescribeLogDirs that require a
// permission on the cluster instead of on each topic.
type Inventory struct {
	broker            *Broker
	meter             *limit.Meter
	tooLargeToMeasure func() bool // the log has more than maxMeasuredSegments segments; counting them can block
}

// Inventory returns a view of all topics and their disk usage, if the caller has the given permission on the cluster.
func (c *Caller) Inventory(permission api.Permission) (*Inventory, error) {
	if err := c.CheckCluster(permission); err != nil {
		return nil, err
	}
	// Exact sizes can require reading every segment's index, so the inventory only estimates them for a large log.
	tooLargeToMeasure := sync.OnceValue(func() bool { return c.broker.Log.Metrics().Segments > maxMeasuredSegments })
	return &Inventory{c.broker, c.Meter, tooLargeToMeasure}, c.CheckCatalog()
}

// Topic returns a topic, and whether it exists. It hides the internal topic that stores the users.
func (v *Inventory) Topic(name string) (Topic, bool) {
	if name == wire.UsersTopic {
		return Topic{}, false
	}
	t, exists := v.broker.catalog.Lookup(name)
	return Topic(t), exists
}

// Topics returns all topics, sorted by name. This is slow, so the request must hold a slot from
// [limit.Meter.EnterScan].
func (v *Inventory) Topics() iter.Seq[Topic] {
	return func(yield func(Topic) bool) {
		for t := range allTopics(v.broker.catalog, "") {
			if t.Name != wire.UsersTopic && !yield(Topic(t)) {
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
func (v *Inventory) Size(t Topic, index int) (bytes int64, err error) {
	b := v.broker
	number := t.Partitions[index]
	u, err := b.catalog.Usage(number)
	policy, _, _ := b.catalog.Policy(number)
	// Leave out the records that have moved to tiered storage.
	u.Start = min(max(u.Start, b.localLogStart(number)), u.End)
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
	bytes, _, err = b.measure(number, u)
	return bytes, b.Error(err)
}

// shouldGiveUp reports whether to stop measuring partitions, which can take minutes: the client has disconnected, other
// requests need this one's memory, or the server is stopping.
func (v *Inventory) shouldGiveUp() bool {
	return v.meter.Gone() || v.meter.Account.Err() != nil || v.broker.Limits.Stopping.Err() != nil
}

// measure computes the size and the number of a partition's batches from the segment indexes. A batch that straddles
// the log start offset counts in full.
func (b *Broker) measure(number uint32, u catalog.Usage) (bytes, batches int64, err error) {
	first, _, found, err := b.Log.Locate(number, u.Start)
	if !found || u.Start == u.End {
		return 0, 0, err
	}
	return b.Log.PartitionBytes(number, first, u.End)
}

// Disk returns the data directory, and the state of its machine.
func (v *Inventory) Disk() (dir string, host api.HostStatus, err error) {
	var st api.Status
	v.broker.Describe(&st)
	dir, err = filepath.Abs(v.broker.Dir)
	return dir, st.Host, v.broker.Error(err)
}

// Quorum is the replication state of all cluster members, which only the leader knows.
type Quorum struct {
	api.ClusterStatus
	// Committed and End are global offsets of the leader's log.
	Committed, End uint64
}

// describeQuorum is the internal operation that asks the leader for the replication state of all members.
var describeQuorum = api.Op[api.None, Quorum]{Name: "cluster.quorum", OnLeader: true}

// describeQuorum runs on the leader, and returns the replication state of all members.
func (c *Caller) describeQuorum(api.None) (Quorum, error) {
	if err := c.CheckCluster(api.PermissionDescribe); err != nil {
		return Quorum{}, err
	}
	b := c.broker
	var st api.Status
	// Log.EndOffset counts only committed records, while st.EndOffset includes uncommitted ones.
	committed := b.Log.EndOffset()
	b.Cluster.Describe(&st, b.Sync)
	return Quorum{*st.Cluster, committed, max(st.EndOffset, committed)}, nil
}

// Quorum asks the leader for the state of all members. It requires the describe permission on the cluster.
func (c *Caller) Quorum() (Quorum, error) {
	if err := c.CheckCluster(api.PermissionDescribe); err != nil {
		return Quorum{}, err
	}
	q, _, err := callOnce(c, describeQuorum, struct{}{})
	return q, err
}
