package direct

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/storage/batch"
)

// This file finds out whether a node has lost the bucket, so that its partitions of direct topics move to other nodes,
// and so does the leadership. docs/internals/direct-topics.md has the design.

const (
	// probeInterval is the pause between two probes while the bucket gives reason for doubt.
	probeInterval = 500 * time.Millisecond
	// probeTimeout is the time after which a probe has failed. Together with bundler.SlowAfter it is shorter than the
	// limit for a write, so that a client whose write has timed out already learns of the new home.
	probeTimeout = 5 * time.Second
	// lossLasts is how long the leader believes a report of a loss, which the node repeats after each probe.
	lossLasts = 3 * probeTimeout
	// minHandOverPause is the time between two attempts to hand the leadership over. It doubles with each transfer, in
	// case the leadership itself is what overloads a node's link, and is reset after twice maxHandOverPause.
	minHandOverPause = 5 * time.Second
	maxHandOverPause = 10 * time.Minute
)

var (
	// reportBucket is the internal operation with which a node tells the others the result of a probe.
	reportBucket = api.Op[bucketReport, struct{}]{Name: "bucket.report", AboutNode: true}
	// probeBucket is the internal operation with which the leader asks a node for a probe.
	probeBucket = api.Op[struct{}, struct{}]{Name: "bucket.probe", AboutNode: true}
)

type bucketReport struct {
	Node core.NodeID `json:"node"`
	Lost bool        `json:"lost"`
}

// bucketAccess has what a node knows about its own access to the bucket and about that of the others.
type bucketAccess struct {
	troubles atomic.Uint64 // number of admissions of bundles that were slow or have failed
	lostAt   sync.Map      // the time.Time of the last report of each core.NodeID that has lost the bucket
	// loss points to the result of this node's last probe, if there has been one.
	loss atomic.Pointer[error]
	// outageAt is when the leader last found that no voter could use the bucket, or nil.
	outageAt atomic.Pointer[time.Time]
	loggedAt atomic.Int64 // when a failure was last logged, as Unix time in seconds

	calls sync.WaitGroup // the goroutines of call
	slots chan struct{}  // has a token for each of them
}

// record notes the report of a node.
func (a *bucketAccess) record(r bucketReport) {
	if r.Lost {
		a.lostAt.Store(r.Node, time.Now())
	} else {
		a.lostAt.Delete(r.Node)
	}
}

// isLost reports whether a node has recently said that it has lost the bucket.
func (a *bucketAccess) isLost(node uint16) bool {
	at, found := a.lostAt.Load(core.NodeID(node))
	return found && time.Since(at.(time.Time)) < lossLasts
}

// call runs a request to the bucket, but returns when ctx ends even if the request hangs, as it does with a stuck file
// system. Otherwise, such requests would take up all slots for forwarded requests.
func (a *bucketAccess) call(ctx context.Context, request func(context.Context) error) error {
	select {
	case a.slots <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	result := make(chan error, 1)
	a.calls.Go(func() {
		result <- request(ctx)
		<-a.slots
	})
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// serveReport notes another node's report.
func (s *Service) serveReport(c *broker.Caller, r bucketReport) (none struct{}, err error) {
	if err := c.CheckAdministrator(); err != nil {
		return none, err
	}
	s.bucket.record(r)
	return none, nil
}

// serveProbe probes the bucket for the leader.
func (s *Service) serveProbe(c *broker.Caller, none struct{}) (struct{}, error) {
	if err := c.CheckAdministrator(); err != nil {
		return none, err
	}
	return none, s.probe()
}

// probe returns nil if this node can upload a bundle now. It succeeds if no client would ask the node for that.
func (s *Service) probe() error {
	direct := s.broker.Catalog.Objects().DirectTopics()
	if len(direct.Topics) == 0 || s.cluster.Observation().Role == core.RoleStandby {
		return nil
	}
	// With a fixed name, each probe replaces the previous one's object.
	id := batch.BundleID{Topic: direct.Topics[0].Partitions[0], Generation: direct.Generation.Current}
	binary.BigEndian.PutUint16(id.Name[len(id.Name)-2:], uint16(s.broker.Self))
	ctx, cancel := context.WithTimeout(s.broker.Limits.Stopping, probeTimeout)
	defer cancel()
	before := s.bundler.Stats().Bundles
	err := s.bucket.call(ctx, func(ctx context.Context) error { return s.node.UploadBundle(ctx, id, nil) })
	if s.bundler.Stats().Bundles > before {
		return nil // the link may only be busy
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("no response within %v", probeTimeout)
	}
	return err
}

// countBucketTroubles returns a number that grows whenever a request to the bucket is slow or fails.
func (s *Service) countBucketTroubles() uint64 {
	uploads := s.bundler.Stats()
	return uploads.Failures + uploads.Slow + s.bucket.troubles.Load() + s.node.BackupStatus().Failures
}

// watchBucket probes the bucket after any trouble with it, and acts on the result. It runs until the server stops.
func (s *Service) watchBucket() {
	var troubles uint64
	var handOvers handOverPace
	episode := outage.Episode{Began: "cannot upload to direct topics", Ended: "can upload to direct topics again"}
	for limit.Sleep(s.broker.Limits.Stopping, probeInterval) == nil {
		before := troubles
		troubles = s.countBucketTroubles()
		wasLost := s.BucketLoss() != nil
		if troubles == before && !wasLost {
			episode.Log(s.broker.Logger, "")
			continue
		}
		err := s.probe()
		if s.broker.Limits.Stopping.Err() != nil {
			return
		}
		s.bucket.loss.Store(&err)
		lost := err != nil
		if lost || wasLost {
			s.report(bucketReport{Node: s.broker.Self, Lost: lost})
		}
		if !lost {
			continue
		}
		episode.Log(s.broker.Logger, err.Error())
		if s.node.Term() != 0 && handOvers.isDue() {
			handOvers.record(s.handOver())
		}
	}
}

// handOverPace spaces out a node's attempts to hand the leadership over. The zero value is due.
type handOverPace struct {
	triedAt time.Time
	pause   time.Duration
}

func (p *handOverPace) isDue() bool { return time.Since(p.triedAt) > p.pause }

// record notes an attempt that has just ended.
func (p *handOverPace) record(transferred bool) {
	if time.Since(p.triedAt) > 2*maxHandOverPause {
		p.pause = minHandOverPause
	} else if transferred {
		p.pause = min(2*p.pause, maxHandOverPause)
	}
	p.triedAt = time.Now()
}

// report tells the result of a probe to all voters, because each may be the next leader. A report that gets lost is
// repeated, or no longer needed.
func (s *Service) report(r bucketReport) {
	s.bucket.record(r)
	var reports sync.WaitGroup
	for _, voter := range s.voters(!needsBucket) {
		if node := core.NodeID(voter.Node); node != s.broker.Self {
			reports.Go(func() { _ = s.askNode(node, time.Second, reportBucket.Name, r) })
		}
	}
	reports.Wait()
}

// BucketLoss returns the error of the last probe while this node has lost the bucket, and otherwise nil.
func (s *Service) BucketLoss() error {
	if err := s.bucket.loss.Load(); err != nil {
		return *err
	}
	return nil
}

// checkStillHome returns an error if this node has lost the bucket, and its partitions have moved. A client that has
// reconnected before it learned of the move would otherwise wait for another timeout.
func (s *Service) checkStillHome() error {
	err := s.BucketLoss()
	isFit := func(h broker.Home) bool { return h.Fit && h.Node == uint16(s.broker.Self) }
	if err == nil || slices.ContainsFunc(s.Homes(), isFit) {
		return nil
	}
	failure := s.bucketError(err)
	s.broker.Outages.NoteFailure(failure)
	return failure
}

// askNode runs an operation without a result on another node, as the server itself.
func (s *Service) askNode(node core.NodeID, timeout time.Duration, operation string, argument any) error {
	ctx, cancel := context.WithTimeout(s.broker.Limits.Stopping, timeout)
	defer cancel()
	return s.broker.Ask(ctx, node, operation, argument, &struct{}{})
}

// handOver transfers the leadership to a node that has just uploaded, if this leader has lost the bucket while a
// majority of the voters has not. One success would prove too little, because that node may have a copy of the bucket.
func (s *Service) handOver() (transferred bool) {
	voters := s.voters(needsBucket)
	self := uint16(s.broker.Self)
	others := slices.DeleteFunc(slices.Clone(voters), func(h broker.Home) bool { return !h.Fit || h.Node == self })
	errs := make([]error, len(others))
	var probes sync.WaitGroup
	for i, h := range others {
		probes.Go(func() { errs[i] = s.askNode(core.NodeID(h.Node), probeTimeout, probeBucket.Name, struct{}{}) })
	}
	probes.Wait()
	var uploaders []core.NodeID
	for i, h := range others {
		if errs[i] == nil {
			uploaders = append(uploaders, core.NodeID(h.Node))
		}
	}
	// The bucket may have come back for all nodes since this one's last probe.
	if len(uploaders) <= len(voters)/2 || s.probe() == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(s.broker.Limits.Stopping, probeTimeout)
	defer cancel()
	to, err := s.cluster.Transfer(ctx, uploaders[0])
	if err != nil {
		s.broker.Logger.Warn("only the leader has lost the bucket, but it cannot transfer the leadership", "err", err)
		return false
	}
	s.broker.Logger.Warn("transferred the leadership, because only this node has lost the bucket", "to", to)
	return true
}
