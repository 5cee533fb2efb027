package broker

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// Trim is a request to delete a partition's records before an offset, like Kafka's DeleteRecords, and its result.
type Trim struct {
	Partition PartitionRef // by name, for the audit line
	Before    uint64

	// Start is the new log start offset, unless Err is set. [Caller.Trim] sets both.
	Start uint64
	Err   error

	number uint32 // of the partition
}

// Trim advances the log start offsets of partitions, and stores the results in trims. It skips those whose Err is
// already set. It requires the delete permission. This node must be the leader, except for direct topics. The trims are
// committed together, because 100 separate commits would outlast a client's timeout on a slow disk.
func (c *Caller) Trim(trims ...*Trim) {
	var recorded, unrecorded, forwarded []*Trim
	for _, t := range trims {
		if direct, _ := c.lookUpDirect(&t.Partition); direct && t.Err == nil && !c.Leads() && !c.Forwarded() {
			forwarded = append(forwarded, t) // clients take this node for the partition's leader
			continue
		}
		if t.Err == nil {
			t.Err = c.checkTrim(t)
		}
		if t.Err != nil {
			continue
		}
		switch bounds, _ := c.broker.catalog.Usage(t.number); {
		case !c.Auditing(), t.Before <= bounds.Start: // a log start offset never falls, so this trim deletes nothing
			unrecorded = append(unrecorded, t)
		case strings.HasSuffix(t.Partition.topic, "-repartition"): // each thread of Kafka Streams trims twice a minute
			c.CountChange("partition trimmed", "topic="+t.Partition.topic)
			unrecorded = append(unrecorded, t)
		default:
			recorded = append(recorded, t)
		}
	}
	for part := range slices.Chunk(recorded, catalog.MaxStarts) {
		c.commitAuditedTrims(part)
	}
	for part := range slices.Chunk(unrecorded, catalog.MaxStarts) {
		c.commitTrims(part)
	}
	for part := range slices.Chunk(forwarded, maxForwardedStubs) {
		c.forwardTrims(part)
	}
}

// forwardTrims is the internal operation with which the home of direct partitions passes their trims to the leader.
var forwardTrims = api.Op[[]forwardedTrim, []forwardedTrim]{Name: "trim", OnLeader: true}

// forwardedTrim is a [Trim] between the nodes. In the result, Offset is the new log start offset.
type forwardedTrim struct {
	Topic     string         `json:"topic"`
	Partition int32          `json:"partition"`
	Offset    uint64         `json:"offset"`
	Err       *errcode.Error `json:"error,omitempty"`
}

// forwardTrims asks the leader for trims, and sets their results.
func (c *Caller) forwardTrims(trims []*Trim) {
	request := make([]forwardedTrim, len(trims))
	for i, t := range trims {
		request[i] = forwardedTrim{Topic: t.Partition.topic, Partition: t.Partition.index, Offset: t.Before}
	}
	results, err := Call(c, forwardTrims, request)
	for i, t := range trims {
		switch {
		case err != nil || len(results) != len(trims):
			t.Err = cmp.Or[error](err, errcode.IO)
		case results[i].Err != nil:
			t.Err = results[i].Err
		default:
			t.Start = results[i].Offset
		}
	}
}

// trimForwarded serves forwardTrims on the leader.
func (c *Caller) trimForwarded(request []forwardedTrim) ([]forwardedTrim, error) {
	trims := make([]*Trim, len(request))
	for i, in := range request {
		trims[i] = &Trim{Partition: Named(in.Topic, in.Partition), Before: in.Offset}
	}
	c.Trim(trims...)
	for i, t := range trims {
		request[i].Offset = t.Start
		if t.Err != nil {
			request[i].Err = errcode.Of(t.Err)
		}
	}
	return request, nil
}

// commitAuditedTrims commits trims after their audit records, and sets their results.
func (c *Caller) commitAuditedTrims(trims []*Trim) {
	events := make([]Event, len(trims))
	for i, t := range trims {
		attrs := []any{"topic", t.Partition.topic, "partition", t.Partition.index, "before", t.Before}
		events[i] = Event{name: "partition trimmed", attrs: attrs}
	}
	err := c.Audited(Cleanup, events, func() error {
		c.commitTrims(trims)
		for i, t := range trims {
			events[i].Err = t.Err
		}
		return nil
	})
	for _, t := range trims {
		t.Err = cmp.Or(t.Err, err)
	}
}

// checkTrim validates a request to delete a partition's oldest records, and stores the partition's number in t. The
// caller needs the delete permission. While the disks are full, it must also be an administrator.
func (c *Caller) checkTrim(t *Trim) (err error) {
	t.number, err = c.ResolveOnLeader(api.PermissionDelete, &t.Partition)
	if err != nil {
		return err
	}
	if wire.IsAuditTopic(t.Partition.topic) {
		// An offset beyond the end would become valid once this trim's own record is appended, and remove that record.
		if bounds, _ := c.broker.catalog.Usage(t.number); t.Before > bounds.End {
			return c.broker.Error(&storage.OffsetError{Offset: t.Before, First: bounds.Start, End: bounds.End})
		}
	}
	if c.Administrator() {
		return nil
	}
	return c.broker.checkFreeSpace()
}

// commitTrims commits new log start offsets as one log entry, and sets the result of each trim. One invalid trim fails
// the whole entry, in which case commitTrims retries each half separately.
func (c *Caller) commitTrims(trims []*Trim) {
	if err := c.Meter.Account.Err(); err != nil { // a request with many invalid trims may have taken too long
		for _, t := range trims {
			t.Err = err
		}
		return
	}
	b := c.broker
	starts := make([]catalog.Start, len(trims))
	for i, t := range trims {
		starts[i] = catalog.Start{Partition: t.number, Offset: t.Before}
	}
	c.committedReader().LocateRemovals(starts)
	const anySettingsVersion = 0 // the entry applies even if topic settings change in the meantime
	a := core.NewControl(catalog.AdvanceLogStarts(anySettingsVersion, starts...))
	err := b.Node.Append(b.Limits.Aborted, a)
	oneIsInvalid := errors.As(err, new(*storage.OffsetError)) || errors.Is(b.Error(err), errcode.UnknownTopic)
	if half := len(trims) / 2; oneIsInvalid && half > 0 { // the core has refused all of them
		c.commitTrims(trims[:half])
		c.commitTrims(trims[half:])
		return
	}
	offset := b.offsetOf(a, err)
	for _, t := range trims {
		b.logChangeAt(offset, c.Requester(), err, "partition trimmed",
			"topic", t.Partition.topic, "partition", t.Partition.index, "before", t.Before)
		bounds, usageErr := b.catalog.Usage(t.number)
		t.Start = bounds.Start
		t.Err = b.Error(cmp.Or(err, usageErr))
	}
}
