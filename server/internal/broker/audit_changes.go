package broker

import (
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/slow"
)

// Auditing reports whether the cluster keeps an audit log, as it does if clients must authenticate.
func (c *Caller) Auditing() bool {
	users := c.broker.Users // nil in the simulator
	return users != nil && users.AuthRequired()
}

// Audited commits an audit record for each event, calls change, and records the outcome. The client's permissions must
// have been checked. Except for a Rescue, this node must be the leader. The error is that of change, or else the reason
// why change was not called.
func (c *Caller) Audited(kind audit.ChangeKind, events []audit.Event, change func() error) error {
	defer c.Meter.Timer.Begin(slow.Commit).End()
	if len(events) == 0 || !c.Auditing() {
		return change()
	}
	return c.broker.AuditChange(c, kind, events, change)
}

// AuditChange is like [Caller.Audited], even in a cluster without users.
func (b *Broker) AuditChange(c *Caller, kind audit.ChangeKind, events []audit.Event, change func() error) error {
	defer c.Meter.Timer.Begin(slow.Commit).End()
	return b.Audit.Change(b.Limits.Aborted, c.AuditAuthor(), kind, events, change)
}

// AuditAuthor describes the client for the audit log.
func (c *Caller) AuditAuthor() audit.Author {
	by := c.Requester()
	return audit.Author{
		User: by.User, Token: c.id.TokenID(), Client: by.Address,
		Account: c.UsageKey(by.User), Administrator: c.Administrator(),
	}
}

// AuditLater is for a change whose record cannot be committed first, such as a promotion, which replaces this broker.
// It returns a function that logs the change and its outcome, and queues the audit record in the broker that runs then.
func (c *Caller) AuditLater(event string, attrs ...any) func(next *Broker, outcome error) {
	by, auditing := c.Requester(), c.Auditing()
	var records []audit.Record
	if auditing {
		records = c.broker.Audit.Announce(c.AuditAuthor(), audit.Events(event, attrs...))
	}
	return func(next *Broker, outcome error) {
		next.LogChange(by, outcome, event, attrs...)
		if auditing {
			next.Audit.Conclude(records[0], outcome)
		}
	}
}

// CountChange counts a routine change that gets no audit record of its own. It does not wait.
func (c *Caller) CountChange(event, resource string) {
	if c.Auditing() {
		c.broker.Audit.Count(c.AuditAuthor(), audit.RoutineChange, event, resource)
	}
}
