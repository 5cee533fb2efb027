package audit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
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
	Name  string
	Attrs []any
	// Err is why this change has failed, although others of the same request may have succeeded.
	Err error
}

// Events returns a list of one event. attrs alternate between names and values, as for slog, and must have no secrets.
// The first attribute names what is changed.
func Events(name string, attrs ...any) []Event { return []Event{{Name: name, Attrs: attrs}} }

// DescribeAttrs formats slog attributes as "name=value name=value".
func DescribeAttrs(attrs []any) string {
	var pairs []string
	for pair := range slices.Chunk(attrs, 2) {
		pairs = append(pairs, fmt.Sprint(pair[0], "=", pair[1]))
	}
	return strings.Join(pairs, " ")
}

var errAuditRate = errcode.New(errcode.QuotaExceeded,
	"this user has made more changes than the audit log accepts: retry later, or ask an administrator")

// setOutcome turns the record that has announced a change into that of its result.
func setOutcome(r *Record, err error) {
	r.Time = Now()
	if err == nil {
		r.Outcome = Succeeded
		return
	}
	r.Error = err.Error()
	switch errcode.Of(err).Kind {
	case errcode.IO, errcode.QuorumFailed, errcode.Timeout, errcode.NotCoordinator, errcode.CoordinatorUnavailable:
		r.Outcome = Unknown
	default:
		r.Outcome = Failed
	}
}

// Author is the client on whose behalf something is recorded.
type Author struct {
	User, Token, Client string
	// Account is the key of the user's budgets.
	Account       string
	Administrator bool
}

// Count adds an authentication, a refusal or a routine change to the tally. It does not wait.
func (l *Log) Count(by Author, class Class, operation, resource string) {
	l.Tally.Add(Access{
		Class: class, User: by.User, Token: by.Token, Client: by.Client, Operation: operation, Resource: resource,
	})
}

// Change commits a record for each event, calls change, and records the outcome. Except for a Rescue, this node must be
// the leader. The error is that of change, or else the reason why change was not called.
func (l *Log) Change(ctx context.Context, by Author, kind ChangeKind, events []Event, change func() error) error {
	budget := l.budget
	diskFull := l.store.DiskFull()
	if diskFull || l.store.TooLarge() {
		budget = l.reserveBudget
	}
	account := string(kind) + " " + by.Account
	switch {
	case kind == Routine && (diskFull || !budget.Allows(account)):
		l.Count(by, RoutineChange, events[0].Name, DescribeAttrs(events[0].Attrs[:2]))
		return change()
	case !by.Administrator && !budget.Allows(account):
		l.refusedChanges.Add(1)
		if diskFull {
			return l.store.Error(fmt.Errorf("only an administrator may make further changes now: %w", core.ErrDiskFull))
		}
		return errAuditRate
	}
	records := l.Announce(by, events)
	size, err := l.commit(ctx, by, kind, records)
	budget.Add(account, size)
	if err != nil {
		// A disk can be too full even for essential records, for example if the audit topic must be created first.
		freesDisk := kind == Cleanup && by.Administrator && errors.Is(err, errcode.DiskFull)
		if kind != Rescue && !freesDisk {
			return err
		}
		l.postpone(records)
	}
	clusterResponds := err == nil
	changeErr := change()
	for i := range records {
		setOutcome(&records[i], l.store.Error(cmp.Or(changeErr, events[i].Err)))
	}
	if clusterResponds && records[0].Outcome != Unknown {
		size, err = l.commit(ctx, by, kind, records)
		budget.Add(account, size)
		if err == nil {
			return changeErr
		}
	}
	l.postpone(records)
	return changeErr
}

// Announce returns the records that announce changes.
func (l *Log) Announce(by Author, events []Event) []Record {
	records := make([]Record, len(events))
	for i, e := range events {
		details := map[string]any{}
		for pair := range slices.Chunk(e.Attrs, 2) {
			details[pair[0].(string)] = pair[1]
		}
		if group, ok := details["group"].(string); ok { // Kafka's protocol allows 32 KiB
			details["group"] = errcode.Shorten(group)
		}
		records[i] = Record{
			Time: Now(), Event: e.Name, Outcome: Requested, Details: details,
			User: by.User, Token: by.Token, Client: by.Client, Node: l.node,
		}
	}
	AssignIDs(records)
	return records
}

// Conclude queues the outcome of a change for which [Log.Announce] has returned a record.
func (l *Log) Conclude(announced Record, outcome error) {
	setOutcome(&announced, outcome)
	l.postpone([]Record{announced})
}

// commit appends the records of a change, and returns the number of bytes that were committed.
func (l *Log) commit(ctx context.Context, by Author, kind ChangeKind, records []Record) (size int, err error) {
	commit := l.store.Append
	if kind == Rescue {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, commitTimeout)
		defer cancel()
		commit = l.store.Send
	}
	for _, batch := range Batches(wire.AuditTopic, records) {
		batch.Essential = by.Administrator && (kind == Cleanup || kind == Rescue)
		if err := commit(ctx, batch); err != nil {
			return size, err
		}
		size += len(batch.Body)
	}
	return size, nil
}
