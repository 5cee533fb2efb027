package broker

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage/batch"
)

// This file makes requests wait for their byte rates. docs/internals/quotas.md has the design.

const (
	// A request that waits for its quota tries again after at most quotaPoll, plus a random part of quotaJitter, which
	// gives each of a client's connections the same chance.
	quotaPoll   = time.Second
	quotaJitter = 50 * time.Millisecond
	// ThrottlePause is how long to delay a read that gets no records because of its quota, so that it is not repeated
	// in a tight loop.
	ThrottlePause = 250 * time.Millisecond
)

// isUser reports whether the caller is subject to byte rates, unlike admin keys and the server itself.
func (c *Caller) isUser() bool { return c.id != nil && c.id.IsUser() }

// Rates returns the caller's byte rates as they are now.
func (c *Caller) Rates() quota.Rates {
	if !c.isUser() {
		return quota.Rates{}
	}
	return c.broker.Traffic.Rates(c.broker.Users.Quotas(), c.id.Name, c.UsageKey(""), c.Meter.ClientID)
}

// awaitQuota waits until it can charge n bytes. It also returns nil when the server stops, which then responds to all
// requests that have arrived.
func (c *Caller) awaitQuota(name api.QuotaName, n int) error {
	delay := c.Rates().Take(name, n)
	if delay > 0 {
		c.Rates().CountThrottled()
	}
	for delay > 0 && c.broker.Limits.Stopping.Err() == nil {
		began := time.Now()
		c.Meter.WasThrottled = true
		if err := cmp.Or(c.Pause(min(delay, quotaPoll)), c.CheckAbandoned()); err != nil {
			return err
		}
		c.Meter.ExtendAuth(time.Since(began))
		delay = c.Rates().Take(name, n)
	}
	return nil
}

// CheckAbandoned fails if a connection that has waited for its quota is closed. The client may have retried on another
// connection, so its old appends would land out of order. With acks=0, however, it may disconnect right after sending.
func (c *Caller) CheckAbandoned() error {
	if m := c.Meter; m.WasThrottled && (m.HungUp.Load() || !m.NoResponse && m.Gone()) {
		return errcode.New(errcode.Throttled, "the connection was closed while the client was over its quota")
	}
	return nil
}

// Pause delays a throttled request for about d. It fails if other requests need the request's memory, or if the
// client's authentication has ended in the meantime.
func (c *Caller) Pause(d time.Duration) error {
	if err := c.Meter.BeforeWait(); err != nil {
		return err
	}
	defer c.Meter.Timer.Begin(slow.Quota).End()
	memory := c.Meter.Account
	ctx, cancel := context.WithCancelCause(c.broker.Limits.Stopping)
	defer cancel(nil)
	memory.AwaitClient(func() { cancel(limit.ErrExhausted) })
	_ = limit.Sleep(ctx, d+rand.N(quotaJitter)) // the cause is checked below
	memory.Resume(0)
	if errors.Is(context.Cause(ctx), limit.ErrExhausted) {
		return limit.ErrExhausted
	}
	c.refreshPermissions()
	return c.Err
}

// PrepayAppend waits until the caller's rate allows the connection's next append, which has at most n bytes. A protocol
// calls it before it reads a large request, which would otherwise occupy memory while it waits. Further calls for the
// same append do nothing.
func (c *Caller) PrepayAppend(n int) error {
	if err := c.CheckAbandoned(); err != nil || n <= c.Meter.PrepaidBytes {
		return err
	}
	if err := c.awaitQuota(api.ProducerByteRate, n-c.Meter.PrepaidBytes); err != nil {
		return err
	}
	c.Meter.PrepaidBytes = n
	return nil
}

// RefundAppend undoes [Caller.PrepayAppend] for an append that will not happen.
func (c *Caller) RefundAppend() {
	if c.isUser() && c.Meter.PrepaidBytes > 0 {
		c.Rates().Take(api.ProducerByteRate, -c.Meter.PrepaidBytes)
		c.Meter.PrepaidBytes = 0
	}
}

// PayForState waits until the caller's rate for appends allows it to write n bytes of a group's state.
func (c *Caller) PayForState(n int) error {
	if !c.isUser() {
		return nil
	}
	// Use whichever is available first, because the user's producers may keep its rate in debt.
	for c.Rates().FreeStateBytes() == 0 && c.broker.Limits.Stopping.Err() == nil {
		if c.Rates().Take(api.ProducerByteRate, n) == 0 {
			return nil
		}
		c.Rates().CountThrottled()
		if err := c.Pause(quotaJitter); err != nil {
			return err
		}
	}
	free := c.Rates().TakeFreeState(n)
	if n == free {
		return nil
	}
	return c.awaitQuota(api.ProducerByteRate, n-free)
}

// PayForAppend waits until the caller's rate allows an append of n bytes, and counts them.
func (c *Caller) PayForAppend(n int) error {
	if !c.isUser() {
		return nil
	}
	if err := c.PrepayAppend(n); err != nil {
		return err
	}
	c.Meter.PrepaidBytes = 0
	c.broker.Traffic.Users.Of(c.id.Name).BytesIn.Add(int64(n))
	return nil
}

func BodyBytes(batches []Batch) (n int) {
	for i := range batches {
		n += len(batches[i].Body)
	}
	return n
}

// ChargeRead charges and counts a read of n bytes from a partition without waiting, or returns a Throttled error.
func (c *Caller) ChargeRead(p PartitionRef, n int) error {
	if err := c.Rates().Try(api.ConsumerByteRate, n); err != nil {
		return err
	}
	c.countRead(&p, n)
	return nil
}

// countRead counts n bytes for the caller's user and for the topic of a resolved partition.
func (c *Caller) countRead(p *PartitionRef, n int) {
	if n == 0 {
		return
	}
	b := c.broker
	b.Traffic.ReadBytes.Add(uint64(n))
	if c.isUser() {
		b.Traffic.Users.Of(c.id.Name).BytesOut.Add(int64(n))
	}
	if topic := b.TopicName(p); topic != "" {
		b.Traffic.Topics.Of(topic).BytesOut.Add(int64(n))
	}
}

// TopicName returns the topic of a resolved partition, or "" if it has none.
func (b *Broker) TopicName(p *PartitionRef) string {
	if p.hasName || p.isWholeLog() {
		return p.topic
	}
	if name, ok := b.topics.names.cached(b.Catalog, p.number); ok {
		return name
	}
	t, _ := b.Catalog.TopicOf(p.number)
	return t.Name
}

// recordCost returns the bytes that reading a single record is charged. It is sent without compression.
func recordCost(rec *batch.Record) int { return batch.Size([]batch.Record{*rec}, 0) - batch.HeaderSize }

// throttle runs before a fetch reads. It fits the size of the response to the caller's rate, and waits while the caller
// is over that rate.
func (f *Fetch) throttle() error {
	c, o := &f.caller, &f.options
	f.withholdsRecords = false
	rate := c.Rates().Limit(api.ConsumerByteRate)
	if rate == 0 || o.chargedByRecord {
		return nil
	}
	o.MaxBytes = int(min(int64(o.MaxBytes), rate/2+1))
	o.MinBytes = min(o.MinBytes, o.MaxBytes)
	if !o.AllPartitions {
		// In Zue's protocol, a response without records would make the client skip them.
		return c.awaitQuota(api.ConsumerByteRate, 0)
	}
	if delay := c.Rates().Take(api.ConsumerByteRate, 0); delay > 0 {
		interrupted := c.Pause(min(delay, ThrottlePause)) != nil // the response reports an ended authentication
		f.withholdsRecords = interrupted || c.Rates().Take(api.ConsumerByteRate, 0) > 0
	}
	return nil
}

// charge charges and counts the records of the response. If another connection has used up the rate since they were
// read, it builds the response again.
func (f *Fetch) charge() error {
	c := &f.caller
	if f.options.chargedByRecord {
		return nil
	}
	for f.recordBytes > 0 && c.Rates().Take(api.ConsumerByteRate, f.recordBytes) > 0 {
		if c.broker.Limits.Stopping.Err() != nil {
			break // Read would not wait
		}
		f.dropResult()
		f.basicMemoryReserved = false
		c.Meter.Keep(f.waitingMemory())
		if err := f.Read(); err != nil {
			return err
		}
		if err := f.reserveForResponse(); err != nil {
			return err
		}
	}
	for i := range f.Response {
		c.countRead(&f.Response[i].Ref, f.Response[i].Bytes)
	}
	return nil
}
