package broker

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/server/internal/errcode"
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
	User          catalog.UserHash `json:"user"`
	Transactional bool             `json:"transactional,omitempty"`
	Transaction   `json:"transaction,omitzero"`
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

// stubOrigin has what the leader must know about an [Append] of stubs.
type stubOrigin struct {
	user     catalog.UserHash
	deadline time.Time
}

// HandleStubs lets the node append the stubs of direct topics while it leads. appendTransactional must check that the
// batches belong to the transaction, and then call [Broker.AppendTransactional].
func (b *Broker) HandleStubs(appendTransactional func(*Caller, Transaction, *Append)) {
	Handle(b, appendStubs, func(c *Caller, in stubAppend) ([]stubResult, error) {
		done := make(chan struct{})
		a := &Append{
			Independent: true, Last: true, Done: func() { close(done) },
			charged: true, stubs: &stubOrigin{in.Sender.User, b.Scheduler.Now().Add(in.TimeLeft)},
		}
		for _, s := range in.Stubs {
			stub := Batch{To: Numbered(s.Partition), Body: s.Stub, Checksum: batch.Checksum(s.Stub)}
			_, stub.Err = c.ResolveOnLeader(api.PermissionWrite, &stub.To)
			// A node that lags would otherwise let records bypass a new rule, such as the validation of schemas.
			if stub.Err == nil && s.Settings != b.catalog.Objects().SettingsChecksum(s.Partition) {
				stub.Err = errSettingsChanged
			}
			a.Batches = append(a.Batches, stub)
		}
		if err := b.admitBundles(&in, a.Batches); err != nil {
			return nil, err
		}
		if in.Sender.Transactional {
			appendTransactional(c, in.Sender.Transaction, a)
		} else {
			c.Append(a)
		}
		<-done
		results := make([]stubResult, len(a.Batches))
		for i, appended := range a.Batches {
			results[i] = stubResult{First: appended.First, Duplicate: appended.Duplicate}
			if appended.Err != nil {
				results[i].Err = errcode.Of(appended.Err)
			}
		}
		return results, nil
	})
}

// admitBundles returns nil if the leader may rely on the bundles of those stubs that have no error yet. It waits for a
// new leader to take over the bucket, so that producers do not use up their retries.
func (b *Broker) admitBundles(in *stubAppend, stubs []Batch) error {
	var bundles []batch.BundleID
	for _, s := range stubs {
		if s.Err != nil {
			continue
		}
		stub, err := batch.ParseStub(s.Body)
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
	ctx, cancel := context.WithTimeout(b.Limits.Aborted, in.TimeLeft)
	defer cancel()
	began := b.Scheduler.Now()
	err := b.admitUntil(ctx, in.Process, bundles)
	for errors.Is(err, upload.ErrBucketNotReady) && b.Scheduler.Now().Sub(began) < leaderlessAfter {
		if b.Node.Term() == 0 || b.Scheduler.Sleep(ctx, leaderPoll) != nil {
			break
		}
		err = b.admitUntil(ctx, in.Process, bundles)
	}
	switch {
	case err == nil:
		return nil
	case b.Node.Term() == 0:
		return b.Cluster.NotLeader(0)
	case ctx.Err() != nil:
		b.noteFailure(errBucketSlow)
		return errBucketSlow
	}
	failure := b.bucketError(err)
	b.noteFailure(failure)
	return failure
}

// maxAdmissions limits the calls of Node.AdmitBundles that run at a time.
const maxAdmissions = 64

// admitUntil calls Node.AdmitBundles, but returns when ctx ends even if the call hangs, as it does with a stuck file
// system. Otherwise, such calls would take up all slots for forwarded requests.
func (b *Broker) admitUntil(ctx context.Context, process uint64, bundles []batch.BundleID) error {
	select {
	case b.admissionSlots <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	result := make(chan error, 1)
	b.admissions.Go(func() {
		result <- b.Node.AdmitBundles(ctx, process, bundles)
		<-b.admissionSlots
	})
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}
