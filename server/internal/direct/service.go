// Package direct serves the writes to direct topics, whose batches go to the bucket instead of the log. Any node checks
// the batches and has its [bundler.Bundler] upload them, and the leader then appends a stub for each. The package also
// watches the node's access to the bucket, and chooses the nodes to which clients are sent.
// docs/internals/direct-topics.md has the design.
package direct

import (
	"math/rand/v2"
	"sync"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/cluster"
	"golang.org/x/sync/semaphore"
)

// Service is a node's state of direct topics. Its methods may be called concurrently.
type Service struct {
	broker              *broker.Broker
	node                *replication.Node
	cluster             *cluster.Cluster
	appendTransactional func(*broker.Caller, broker.Transaction, *broker.Append)

	bundler *bundler.Bundler
	process uint64 // random, so that the leader can tell when this node has restarted, perhaps with another bucket
	homes   homesCache
	bucket  bucketAccess

	stubsAtLeader *semaphore.Weighted // see maxStubsAtLeader
	slowProducers slowProducers
	tasks         sync.WaitGroup
}

// Options holds the dependencies of a [Service]. All fields are required.
type Options struct {
	Node    *replication.Node
	Cluster *cluster.Cluster
	// AppendTransactional must check that the batches belong to the transaction, and then call
	// [broker.Broker.AppendTransactional].
	AppendTransactional func(*broker.Caller, broker.Transaction, *broker.Append)
}

// New registers the operations of direct topics, and starts the goroutines that watch the bucket. The caller must call
// Wait and WaitForBucket.
func New(b *broker.Broker, o Options) *Service {
	s := &Service{
		broker: b, node: o.Node, cluster: o.Cluster, appendTransactional: o.AppendTransactional,
		process:       rand.Uint64(),
		stubsAtLeader: semaphore.NewWeighted(maxStubsAtLeader),
		bundler: bundler.New(bundler.Options{
			NewID: o.Node.NewBundleID, Upload: o.Node.UploadBundle, Limits: b.Limits, Scheduler: b.Scheduler,
		}),
	}
	s.bucket.slots = make(chan struct{}, b.Limits.Plan.Uploads)
	broker.Handle(b, appendStubs, s.appendStubs)
	broker.Handle(b, listHomes, func(*broker.Caller, struct{}) (broker.Homes, error) { return s.currentHomes(), nil })
	broker.Handle(b, reportBucket, s.serveReport)
	broker.Handle(b, probeBucket, s.serveProbe)
	broker.Handle(b, reportUnreadable, s.serveUnreadable)
	broker.Handle(b, api.AcceptLoss, s.acceptLoss)
	if unreadable := o.Node.Partitions().Cache.Unreadable(); unreadable != nil {
		s.tasks.Go(func() { s.reportUnreadable(unreadable) })
	}
	if b.Limits.Plan.Direct > 0 && o.Node.HasBucket() {
		s.tasks.Go(s.watchBucket)
	}
	return s
}

// Wait waits for the service's goroutines, which end when the server stops.
func (s *Service) Wait() { s.tasks.Wait() }

// WaitForBucket waits for the requests to the bucket, after Wait. It hangs while a directory that serves as the bucket
// does, so it should come last.
func (s *Service) WaitForBucket() {
	s.bundler.Wait()
	s.bucket.calls.Wait()
}

// Bundles returns how many bundles this node has uploaded.
func (s *Service) Bundles() bundler.Stats { return s.bundler.Stats() }
