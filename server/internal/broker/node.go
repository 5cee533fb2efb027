package broker

import (
	"context"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// Node is what the broker needs from the local replica of the log. [replication.Node] implements it and documents the
// methods; the simulator has its own implementation.
type Node interface {
	statelog.Replica
	// AppendRecords appends single records, and AppendShared batches that may share a log entry with other callers'.
	// next says when the caller will append again.
	AppendRecords(partition uint32, records []storage.Record, next gather.Next, done gather.Done)
	AppendShared(a *core.Append, next gather.Next, done func(*core.Append))
	// NewBundleID and UploadBundle write the batches of direct topics to the bucket, on any node. AdmitBundles decides
	// on the leader whether their stubs may be appended.
	NewBundleID(topic uint32) batch.BundleID
	UploadBundle(ctx context.Context, id batch.BundleID, batches [][]byte) error
	AdmitBundles(ctx context.Context, process uint64, bundles []batch.BundleID) error
	BackupStatus() replication.BackupStatus
	Downloads() partition.CacheStatus
	// ReportUnreadable tells the leader about batches that a node could not read, and AcceptLoss gives lost ones up.
	ReportUnreadable(ctx context.Context, stubs []batch.Stub)
	AcceptLoss(ctx context.Context, r upload.LossRequest) (*repository.Loss, error)
	// ClaimBucket makes this cluster the writer of the backup bucket. acceptLoss allows missing tiered objects.
	ClaimBucket(ctx context.Context, acceptLoss bool) error
	Damage() int              // number of corruptions that are being repaired
	Delay() replication.Delay // how overdue the erasure of deleted records is
	DiskTight() bool          // the disk is almost full
	Err() error
	HasBucket() bool
	// RaiseLevel raises the cluster's format level, which is like Kafka's metadata.version.
	RaiseLevel(ctx context.Context, l catalog.Level) error
	RefusalOfRecords() error // why the leader refuses all appends to users' topics, or nil
	RetentionDisputed() bool // expired data stays, because no majority has confirmed the leader's retention flags
	// Size estimates a partition's readable bytes on the local disk.
	Size(partition uint32, u catalog.Usage) uint64
	Status(ctx context.Context) (core.Status, error)
	Usage() (live, dead int64) // bytes of readable records, and of deleted ones that are still on disk
}

// Cluster is what the broker needs to know about and ask of the other nodes. [cluster.Cluster] implements it and
// documents the methods; the simulator has its own implementation.
type Cluster interface {
	Add(ctx context.Context, n core.Node, reached string) error
	Alone() bool
	Change(ctx context.Context, do func(context.Context) error) error
	CheckLeader() error
	CheckMember() error
	Describe(st *api.Status, sync storage.SyncPolicy)
	Forward(ctx context.Context, leader core.NodeID, request []byte) ([]byte, error)
	ID() uint64
	Leader() core.NodeID
	NotLeader(leader core.NodeID) *errcode.Error
	Observation() cluster.Observation
	ReadReplicas() []cluster.ReadReplica
	Remove(ctx context.Context, ids []core.NodeID) error
	Status() (core.Status, error)
	Switch(ctx context.Context, voters []core.NodeID) error
	Tick() time.Duration
	Transfer(ctx context.Context, to core.NodeID) (core.NodeID, error)
}
