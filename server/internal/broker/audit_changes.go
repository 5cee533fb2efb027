package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/errcode"
)

// ChangeKind decides what happens to a change whose audit record is hard to write. docs/internals/audit-log.md has the
// reasons.
type ChangeKind string

// The kinds of changes.
const (
	// Ordinary changes are refused unless their records are committed.
	Ordinary ChangeKind = "ordinary"
	// Cleanup may free disk space, so an administrator's records may use the last of the reserve.
	Cleanup ChangeKind = "cleanup"
	// Rescue must work in a cluster that accepts no appends, so its records are written later if necessary.
	Rescue ChangeKind = "rescue"
	// Routine changes cannot be told from the normal work of applications, which must not fail for lack of a record.
	// Beyond the user's budget, and on a full disk, they are only counted.
	Routine ChangeKind = "routine"
)

// Event describes an administrative change for the audit log.
type Event struct {
	name  string
	attrs []any
	// Err is why this change has failed, although others of the same request may have succeeded.
	Err error
}

// Events returns a list of one event. attrs alternate between names and values, as for slog, and must have no secrets.
// The first attribute names what is changed.
func Events(name string, attrs ...any) []Event { return []Event{{name: name, attrs: attrs}} }

// describeAttrs formats slog attributes as "name=value name=value".
func describeAttrs(attrs []any) string {
	var pairs []string
	for pair := range slices.Chunk(attrs, 2) {
		pairs = append(pairs, fmt.Sprint(pair[0], "=", pair[1]))
	}
	return strings.Join(pairs, " ")
}

// Auditing reports whether the cluster keeps an audit log, as it does if clients must authenticate.
func (c *Caller) Auditing() bool {
	users := c.broker.Users // nil in the simulator
	return users != nil && users.AuthRequired()
}

// Audited commits an audit record for each event, calls change, and records the outcome. The client's permissions must
// have been checked. Except for a Rescue, this node must be the leader. The error is that of change, or else the reason
// why change was not called.
func (c *Caller) Audited(kind ChangeKind, events []Event, change func() error) error {
	if len(events) == 0 || !c.Auditing() {
		return change()
	}
	return c.recordChange(kind, events, change)
}

// AuditLater is for a change that replaces this broker, as a promotion does. It returns a function that logs the change
// and its outcome, and writes the audit record, with the next broker.
func (c *Caller) AuditLater(event string, attrs ...any) func(next *Broker, outcome error) {
	by, auditing := c.Requester(), c.Auditing()
	var records []audit.Record
	if auditing {
		records = c.requestRecords(Events(event, attrs...))
	}
	return func(next *Broker, outcome error) {
		next.LogChange(by, outcome, event, attrs...)
		if auditing {
			setOutcome(&records[0], outcome)
			next.postponeAudit(records)
		}
	}
}

// CountChange counts a routine change that gets no audit record of its own. It does not wait.
func (c *Caller) CountChange(event, resource string) {
	if c.Auditing() {
		c.countAccess(audit.RoutineChange, event, resource)
	}
}

// auditTooLarge reports whether the records of changes take more than a tenth of the disk.
func (b *Broker) auditTooLarge() bool {
	system := b.System()
	_, stored := system.Stored(wire.AuditTopic)
	_, disk := b.DiskSpace()
	return disk > 0 && int64(stored) > disk/10
}

var errAuditRate = errcode.New(errcode.QuotaExceeded,
	"this user has made more changes than the audit log accepts: retry later, or ask an administrator")

// recordChange is like Audited, even in a cluster without users.
func (c *Caller) recordChange(kind ChangeKind, events []Event, change func() error) error {
	b := c.broker
	budget := b.audit.budget
	diskFull := b.diskFull()
	if diskFull || b.auditTooLarge() {
		budget = b.audit.reserveBudget
	}
	account := string(kind) + " " + c.UsageKey(c.Requester().User)
	switch {
	case kind == Routine && (diskFull || !budget.Allows(account)):
		c.CountChange(events[0].name, describeAttrs(events[0].attrs[:2]))
		return change()
	case !c.Administrator() && !budget.Allows(account):
		b.audit.refusedChanges.Add(1)
		if diskFull {
			return b.Error(fmt.Errorf("only an administrator may make further changes now: %w", core.ErrDiskFull))
		}
		return errAuditRate
	}
	records := c.requestRecords(events)
	size, err := c.commitRecords(kind, records)
	budget.Add(account, size)
	if err != nil {
		// A disk can be too full even for essential records, for example if the audit topic must be created first.
		freesDisk := kind == Cleanup && c.Administrator() && errors.Is(err, errcode.DiskFull)
		if kind != Rescue && !freesDisk {
			return err
		}
		b.postponeAudit(records)
	}
	clusterResponds := err == nil
	changeErr := change()
	for i := range records {
		setOutcome(&records[i], b.Error(cmp.Or(changeErr, events[i].Err)))
	}
	if clusterResponds && records[0].Outcome != audit.Unknown {
		size, err = c.commitRecords(kind, records)
		budget.Add(account, size)
		if err == nil {
			return changeErr
		}
	}
	b.postponeAudit(records)
	return changeErr
}

// requestRecords returns the records that announce changes.
func (c *Caller) requestRecords(events []Event) []audit.Record {
	by := c.Requester()
	records := make([]audit.Record, len(events))
	for i, e := range events {
		details := map[string]any{}
		for pair := range slices.Chunk(e.attrs, 2) {
			details[pair[0].(string)] = pair[1]
		}
		if group, ok := details["group"].(string); ok { // Kafka's protocol allows 32 KiB
			details["group"] = errcode.Shorten(group)
		}
		records[i] = audit.Record{
			Time: audit.Now(), Event: e.name, Outcome: audit.Requested, Details: details,
			User: by.User, Token: c.id.TokenID(), Client: by.Address, Node: uint16(c.broker.Self),
		}
	}
	audit.AssignIDs(records)
	return records
}

// setOutcome turns the record that has announced a change into that of its result.
func setOutcome(r *audit.Record, err error) {
	r.Time = audit.Now()
	if err == nil {
		r.Outcome = audit.Succeeded
		return
	}
	r.Error = err.Error()
	switch errcode.Of(err).Kind {
	case errcode.IO, errcode.QuorumFailed, errcode.Timeout, errcode.NotCoordinator, errcode.CoordinatorUnavailable:
		r.Outcome = audit.Unknown
	default:
		r.Outcome = audit.Failed
	}
}

// commitRecords appends the records of a change, and returns the number of bytes that were committed.
func (c *Caller) commitRecords(kind ChangeKind, records []audit.Record) (size int, err error) {
	b := c.broker
	ctx := b.Limits.Aborted
	commit := b.appendAudit
	if kind == Rescue {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, auditTimeout)
		defer cancel()
		commit = b.sendAudit
	}
	for _, batch := range audit.Batches(wire.AuditTopic, records) {
		batch.Essential = c.Administrator() && (kind == Cleanup || kind == Rescue)
		if err := commit(ctx, batch); err != nil {
			return size, err
		}
		size += len(batch.Body)
	}
	return size, nil
}
