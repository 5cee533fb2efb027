package broker

import (
	"cmp"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
)

// The leader logs each change of a topic, a group, a user or a node. docs/guides/monitoring.md lists the lines.
// In a cluster with users, Caller.Audited also writes each change to the audit topic.

// Requester identifies, for the audit log, the client that requested a change. A follower forwards it with the change.
type Requester struct {
	User    string // "@anonymous" if unauthenticated; no user name begins with @
	Address string // host:port
}

// Anonymous is the Requester.User of a client that has not authenticated.
const Anonymous = "@anonymous"

// Requester returns the user and the address of the client, for the audit log. For a forwarded request, these belong to
// the original client. The server's own work appears as the user "@server".
func (c *Caller) Requester() Requester {
	if c.forwardedFor != nil {
		return *c.forwardedFor
	}
	if c.id == nil || c.Meter.Client == nil {
		return Requester{User: "@server"}
	}
	return Requester{cmp.Or(c.id.Name, Anonymous), c.Meter.Client.String()}
}

// LogChange writes an audit line for an administrative change that has just finished with err. It logs changes that
// succeeded or whose outcome is unknown, but not refused ones. The line includes the log's current end offset.
func (b *Broker) LogChange(by Requester, err error, event string, attrs ...any) {
	b.LogChangeAt(b.Log.EndOffset(), by, err, event, attrs...)
}

// LogChangeAt writes an audit line for an administrative change, whose position in the whole log is offset. A change
// that has failed with err is logged only if it may still have taken effect, for example after a timeout.
func (b *Broker) LogChangeAt(offset uint64, by Requester, err error, event string, attrs ...any) {
	attrs = append(attrs, "by", by.User, "client", by.Address, "global_offset", offset)
	if err == nil {
		b.Logger.Info(event, attrs...)
		return
	}
	switch errcode.Of(b.Error(err)).Kind {
	case errcode.IO, errcode.QuorumFailed, errcode.Timeout:
		b.Logger.Warn(event, append(attrs, "outcome", "unknown", "err", err)...)
	}
}

// OffsetOf returns where in the log a metadata change was appended, for the audit log. The result is the global offset
// (counted across all partitions) of the first record after the change. If the append has failed with err, or its
// position is unknown, OffsetOf returns the log's end offset.
func (b *Broker) OffsetOf(a *core.Append, err error) uint64 {
	if err == nil && a.Index > 0 { // after an error, the node may still use a
		if position, err := b.Log.PositionAfter(a.Index); err == nil {
			return position.Offset
		}
	}
	return b.Log.EndOffset()
}
