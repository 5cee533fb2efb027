package admin

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage"
)

// maxForwardedTrims limits the trims in one forwarded request, so that it and its response fit into a frame.
const maxForwardedTrims = 1024

// Trim is a request to delete a partition's records before an offset, like Kafka's DeleteRecords, and its result.
type Trim struct {
	Partition broker.PartitionRef // by name, for the audit line
	Before    uint64

	// Start is the new log start offset, unless Err is set. [Topics.Trim] sets both.
	Start uint64
	Err   error

	number uint32 // of the partition
}

// Trim advances the log start offsets of partitions, and stores the results in trims. It skips those whose Err is
// already set. It requires the delete permission. This node must be the leader, except for direct topics. The trims are
// committed together, because 100 separate commits would outlast a client's timeout on a slow disk.
func (tp *Topics) Trim(c *broker.Caller, trims ...*Trim) {
	var recorded, unrecorded, forwarded []*Trim
	for _, t := range trims {
		if direct, _ := tp.broker.LookUpDirect(&t.Partition); direct && t.Err == nil && !c.Leads() && !c.Forwarded() {
			forwarded = append(forwarded, t) // clients take this node for the partition's leader
			continue
		}
		if t.Err == nil {
			t.Err = tp.checkTrim(c, t)
		}
		if t.Err != nil {
			continue
		}
		switch bounds, _ := tp.broker.Catalog.Usage(t.number); {
		case !c.Auditing(), t.Before <= bounds.Start: // a log start offset never falls, so this trim deletes nothing
			unrecorded = append(unrecorded, t)
		case strings.HasSuffix(t.Partition.Topic(), "-repartition"):
			// Each thread of Kafka Streams trims twice a minute.
			c.CountChange("partition trimmed", "topic="+t.Partition.Topic())
			unrecorded = append(unrecorded, t)
		default:
			recorded = append(recorded, t)
		}
	}
	for part := range slices.Chunk(recorded, catalog.MaxStarts) {
		tp.commitAuditedTrims(c, part)
	}
	for part := range slices.Chunk(unrecorded, catalog.MaxStarts) {
		tp.commitTrims(c, part)
	}
	for part := range slices.Chunk(forwarded, maxForwardedTrims) {
		tp.forwardTrims(c, part)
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
func (tp *Topics) forwardTrims(c *broker.Caller, trims []*Trim) {
	request := make([]forwardedTrim, len(trims))
	for i, t := range trims {
		request[i] = forwardedTrim{Topic: t.Partition.Topic(), Partition: t.Partition.Index(), Offset: t.Before}
	}
	results, err := broker.Call(c, forwardTrims, request)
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
func (tp *Topics) trimForwarded(c *broker.Caller, request []forwardedTrim) ([]forwardedTrim, error) {
	trims := make([]*Trim, len(request))
	for i, in := range request {
		trims[i] = &Trim{Partition: broker.Named(in.Topic, in.Partition), Before: in.Offset}
	}
	tp.Trim(c, trims...)
	for i, t := range trims {
		request[i].Offset = t.Start
		if t.Err != nil {
			request[i].Err = errcode.Of(t.Err)
		}
	}
	return request, nil
}

// commitAuditedTrims commits trims after their audit records, and sets their results.
func (tp *Topics) commitAuditedTrims(c *broker.Caller, trims []*Trim) {
	events := make([]audit.Event, len(trims))
	for i, t := range trims {
		attrs := []any{"topic", t.Partition.Topic(), "partition", t.Partition.Index(), "before", t.Before}
		events[i] = audit.Event{Name: "partition trimmed", Attrs: attrs}
	}
	err := c.Audited(audit.Cleanup, events, func() error {
		tp.commitTrims(c, trims)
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
func (tp *Topics) checkTrim(c *broker.Caller, t *Trim) (err error) {
	t.number, err = c.ResolveOnLeader(api.PermissionDelete, &t.Partition)
	if err != nil {
		return err
	}
	if wire.IsAuditTopic(t.Partition.Topic()) {
		// An offset beyond the end would become valid once this trim's own record is appended, and remove that record.
		if bounds, _ := tp.broker.Catalog.Usage(t.number); t.Before > bounds.End {
			return tp.broker.Error(&storage.OffsetError{Offset: t.Before, First: bounds.Start, End: bounds.End})
		}
	}
	if c.Administrator() {
		return nil
	}
	return tp.checkFreeSpace()
}

// commitTrims commits new log start offsets as one log entry, and sets the result of each trim. One invalid trim fails
// the whole entry, in which case commitTrims retries each half separately.
func (tp *Topics) commitTrims(c *broker.Caller, trims []*Trim) {
	if err := c.Meter.Account.Err(); err != nil { // a request with many invalid trims may have taken too long
		for _, t := range trims {
			t.Err = err
		}
		return
	}
	b := tp.broker
	starts := make([]catalog.Start, len(trims))
	for i, t := range trims {
		starts[i] = catalog.Start{Partition: t.number, Offset: t.Before}
	}
	b.LocateRemovals(c, starts)
	const anySettingsVersion = 0 // the entry applies even if topic settings change in the meantime
	a := core.NewControl(catalog.AdvanceLogStarts(anySettingsVersion, starts...))
	defer c.Meter.Timer.Begin(slow.Commit).End()
	err := b.Node.Append(b.Limits.Aborted, a)
	oneIsInvalid := errors.As(err, new(*storage.OffsetError)) || errors.Is(b.Error(err), errcode.UnknownTopic) ||
		errors.Is(err, catalog.ErrProtected)
	if half := len(trims) / 2; oneIsInvalid && half > 0 { // the core has refused all of them
		tp.commitTrims(c, trims[:half])
		tp.commitTrims(c, trims[half:])
		return
	}
	offset := b.OffsetOf(a, err)
	for _, t := range trims {
		b.LogChangeAt(offset, c.Requester(), err, "partition trimmed",
			"topic", t.Partition.Topic(), "partition", t.Partition.Index(), "before", t.Before)
		bounds, usageErr := b.Catalog.Usage(t.number)
		t.Start = bounds.Start
		t.Err = b.Error(cmp.Or(err, usageErr))
	}
}

// OnlyCompacted reports whether a partition's cleanup.policy does not include "delete". It returns false if the caller
// does not have the delete permission.
func (tp *Topics) OnlyCompacted(c *broker.Caller, p broker.PartitionRef) bool {
	number, err := c.Resolve(api.PermissionDelete, &p)
	policy, _, exists := tp.broker.Catalog.Policy(number)
	return err == nil && exists && !policy.Delete
}
