package broker

import (
	"context"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// Node is what the broker needs from the local replica of the log. [replication.Node] implements it and documents the
// methods; the simulator has its own implementation.
type Node interface {
	statelog.Replica
	// AppendRecords appends single records, and AppendShared batches that may share a log entry with other callers'.
	// next says when the caller will append again.
	AppendRecords(partition uint32, records []storage.Record, next gather.Next, done gather.Done)
	AppendShared(a *core.Append, next gather.Next, done func(*core.Append))
	Damage() int // number of corruptions that are being repaired
	Err() error
	HasBucket() bool
	RefusalOfRecords() error // why the leader refuses all appends to users' topics, or nil
	// Size estimates a partition's readable bytes on the local disk.
	Size(partition uint32, u catalog.Usage) uint64
}

// Cluster is what the broker needs to know about and ask of the other nodes. [cluster.Cluster] implements it and
// documents the methods; the simulator has its own implementation.
type Cluster interface {
	Alone() bool
	CheckLeader() error
	CheckMember() error
	Describe(st *api.Status, sync storage.SyncPolicy)
	Forward(ctx context.Context, leader core.NodeID, request []byte) ([]byte, error)
	ID() uint64
	Leader() core.NodeID
	NotLeader(leader core.NodeID) *errcode.Error
	Observation() cluster.Observation
	ReadReplicas() []cluster.ReadReplica
	Status() (core.Status, error)
	Tick() time.Duration
}
