package direct

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/storage/batch"
)

// appendStubs is the internal operation with which a node asks the leader to append stubs for the batches that it has
// uploaded. It has one result for each stub.
var appendStubs = api.Op[stubAppend, []stubResult]{Name: "append.stubs", OnLeader: true}

// stubAppend is the argument of appendStubs.
type stubAppend struct {
	// Process is a random number that the node has drawn at its start.
	Process uint64     `json:"process"`
	Sender  stubSender `json:"sender"`
	// TimeLeft is how much longer the stubs may be appended. After that, the client may have given up on them.
	TimeLeft time.Duration   `json:"time_left"`
	Stubs    []forwardedStub `json:"stubs"`
}

// stubSender says whose stubs they are.
type stubSender struct {
	// User owns the producer id. The leader cannot derive it, because a client with an admin key is forwarded without
	// an identity.
	User               catalog.UserHash `json:"user"`
	Transactional      bool             `json:"transactional,omitempty"`
	broker.Transaction `json:"transaction,omitzero"`
}

type forwardedStub struct {
	Partition uint32 `json:"partition"`
	// Settings is the checksum of the topic settings against which the node has validated the batch.
	Settings uint32 `json:"settings"`
	Stub     []byte `json:"stub"`
}

var errSettingsChanged = errcode.New(errcode.NotLeader,
	"the batch was validated against settings that its topic no longer has; nothing was appended: retry")

type stubResult struct {
	First     uint64         `json:"first"`
	Duplicate bool           `json:"duplicate,omitempty"`
	Err       *errcode.Error `json:"error,omitempty"`
}

// appendStubs appends, on the leader, the stubs of the batches that a node has uploaded.
func (s *Service) appendStubs(c *broker.Caller, in stubAppend) ([]stubResult, error) {
	b := s.broker
	deadline := b.Scheduler.Now().Add(in.TimeLeft)
	stubs := s.resolveStubs(c, in.Stubs)
	if err := s.admitBundles(&in, stubs); err != nil {
		return nil, err
	}
	var appends sync.WaitGroup
	for rest := stubs; len(rest) > 0; {
		n := countSharingEntry(rest)
		a := b.NewStubAppend(rest[:n], in.Sender.User, deadline)
		a.Last = n == len(rest)
		a.Done = appends.Done
		rest = rest[n:]
		appends.Add(1)
		if in.Sender.Transactional {
			s.appendTransactional(c, in.Sender.Transaction, a)
		} else {
			c.Append(a)
		}
	}
	appends.Wait()
	results := make([]stubResult, len(stubs))
	for i, appended := range stubs {
		results[i] = stubResult{First: appended.First, Duplicate: appended.Duplicate}
		if appended.Err != nil {
			results[i].Err = errcode.Of(appended.Err)
		}
	}
	return results, nil
}

// resolveStubs converts forwarded stubs to batches, and sets the error of those that the caller may not append. Once a
// stub is refused, so are the later ones of its partition.
func (s *Service) resolveStubs(c *broker.Caller, forwarded []forwardedStub) []broker.Batch {
	stubs, refused := make([]broker.Batch, len(forwarded)), map[uint32]error{}
	for i, in := range forwarded {
		stub := &stubs[i]
		*stub = broker.Batch{To: broker.Numbered(in.Partition), Body: in.Stub, Checksum: batch.Checksum(in.Stub)}
		_, err := c.ResolveOnLeader(api.PermissionWrite, &stub.To)
		// A node that lags would otherwise let records bypass a new rule, such as the validation of schemas.
		if err == nil && in.Settings != s.broker.Catalog.Objects().SettingsChecksum(in.Partition) {
			err = errSettingsChanged
		}
		stub.Err = cmp.Or(refused[in.Partition], err)
		refused[in.Partition] = stub.Err
	}
	return stubs
}

// countSharingEntry returns how many of the first stubs can share a log entry: at least one. An entry can have only one
// batch of an idempotent producer for each partition.
func countSharingEntry(stubs []broker.Batch) int {
	partitions := map[uint32]bool{}
	for i := range stubs {
		h, err := batch.ParseHeader(stubs[i].Body)
		if stubs[i].Err != nil || err != nil || h.ProducerID < 0 {
			continue
		}
		if partitions[stubs[i].To.Number()] {
			return i
		}
		partitions[stubs[i].To.Number()] = true
	}
	return len(stubs)
}

// admitBundles returns nil if the leader may rely on the bundles of those stubs that have no error yet. It waits for a
// new leader to take over the bucket, so that producers do not use up their retries.
func (s *Service) admitBundles(in *stubAppend, stubs []broker.Batch) error {
	var bundles []batch.BundleID
	for _, forwarded := range stubs {
		if forwarded.Err != nil {
			continue
		}
		stub, err := batch.ParseStub(forwarded.Body)
		if err != nil {
			return err
		}
		if !slices.Contains(bundles, stub.Bundle) {
			bundles = append(bundles, stub.Bundle)
		}
	}
	if len(bundles) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(s.broker.Limits.Aborted, in.TimeLeft)
	defer cancel()
	slow := time.AfterFunc(bundler.SlowAfter, func() { s.bucket.troubles.Add(1) })
	defer slow.Stop()
	admit := func(ctx context.Context) error { return s.node.AdmitBundles(ctx, in.Process, bundles) }
	began := s.broker.Scheduler.Now()
	err := s.bucket.call(ctx, admit)
	for errors.Is(err, upload.ErrBucketNotReady) && s.broker.Scheduler.Now().Sub(began) < outage.LeaderlessAfter {
		if s.node.Term() == 0 || s.broker.Scheduler.Sleep(ctx, broker.LeaderPoll) != nil {
			break
		}
		err = s.bucket.call(ctx, admit)
	}
	switch {
	case err == nil:
		return nil
	case s.node.Term() == 0:
		return s.cluster.NotLeader(0)
	case ctx.Err() != nil:
		s.broker.Outages.NoteFailure(errBucketSlow)
		return errBucketSlow
	}
	s.bucket.troubles.Add(1)
	failure := s.bucketError(err)
	s.broker.Outages.NoteFailure(failure)
	return failure
}
