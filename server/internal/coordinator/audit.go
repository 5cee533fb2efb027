package coordinator

import (
	"cmp"
	"errors"
	"strings"
	"time"

	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// audited is like [broker.Caller.Audited]. If the audit record cannot be written, it returns an error that Kafka's
// clients expect from a coordinator, unless their retries would only hide the reason.
func (c *Coordinator) audited(
	caller *broker.Caller, kind audit.ChangeKind, events []audit.Event, change func() error,
) error {
	began := false
	err := caller.Audited(kind, events, func() error {
		began = true
		return change()
	})
	lasting := kind != audit.Routine && (errors.Is(err, errcode.QuotaExceeded) || errors.Is(err, errcode.DiskFull))
	if !began && !lasting {
		return c.groupError(err)
	}
	return err
}

// offsetsSet describes a reset to those of the offsets that are valid. It returns no event if none is.
func offsetsSet(group string, offsets []Offset) []audit.Event {
	byTopic := map[string]map[int32]int64{}
	for i := range offsets {
		o := &offsets[i]
		if o.Err != nil || o.Check() != nil {
			continue
		}
		if byTopic[o.Partition.Topic()] == nil {
			byTopic[o.Partition.Topic()] = map[int32]int64{}
		}
		byTopic[o.Partition.Topic()][o.Partition.Index()] = o.Next
	}
	if len(byTopic) == 0 {
		return nil
	}
	return audit.Events("offsets set", "group", group, "offsets", byTopic)
}

// membersRemoved describes the removal of those of the members that the group has. It returns no event if it has none.
func (c *Coordinator) membersRemoved(group string, members []groups.Sender) []audit.Event {
	name := func(id string, instance *string) string { return *cmp.Or(instance, &id) }
	named := map[string]bool{}
	for _, s := range members {
		named[name(s.ID, s.Instance)] = true
	}
	_ = c.runner.Load(c.limits.Stopping) // the removal tries again
	var found []string
	for _, m := range peek(c, func(m *txn.Machine, _ time.Time) []groups.Member { return m.Describe(group).Members }) {
		if named[m.ID] || named[name(m.ID, m.Instance)] {
			found = append(found, name(m.ID, m.Instance))
		}
	}
	if len(found) == 0 {
		return nil
	}
	return audit.Events("members removed",
		"group", group, "count", len(found), "members", errcode.Shorten(strings.Join(found, " ")))
}

// mayBeOpen reports whether a transactional id has an open transaction, or the coordinator cannot tell.
func (c *Coordinator) mayBeOpen(id string) bool {
	_ = c.runner.Load(c.limits.Stopping) // after a failure, tryPeek fails too
	open, err := tryPeek(c, func(m *txn.Machine, now time.Time) bool {
		d, _ := m.Transaction(now, id)
		return d.State == txn.Ongoing
	})
	return open || err != nil
}
