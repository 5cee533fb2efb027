package broker

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
)

// The leader logs each change of a topic, a group, a user or a node. docs/guides/monitoring.md lists the lines.

// Origin is the client that has asked for a change. A follower forwards it with the change.
type Origin struct {
	User    string // "@anonymous" without a login; no user's name begins with @
	Address string // host:port
}

// Origin returns the user and the address of the caller.
func (c *Caller) Origin() Origin {
	if c.origin != nil {
		return *c.origin
	}
	if c.id == nil || c.Meter.Client == nil {
		return Origin{User: "@server"}
	}
	return Origin{cmp.Or(c.id.Name, "@anonymous"), c.Meter.Client.String()}
}

// LogChange logs a change that has just ended with err, unless it was refused. Its global offset is the end of the log.
func (b *Broker) LogChange(origin Origin, err error, event string, attrs ...any) {
	b.logChangeAt(b.Log.EndOffset(), origin, err, event, attrs...)
}

// logChangeAt is like LogChange for a change whose global offset is known.
func (b *Broker) logChangeAt(offset uint64, origin Origin, err error, event string, attrs ...any) {
	attrs = append(attrs, "by", origin.User, "client", origin.Address, "global_offset", offset)
	if err == nil {
		b.Logger.Info(event, attrs...)
		return
	}
	switch errcode.Of(b.Error(err)).Kind {
	case errcode.IO, errcode.QuorumFailed, errcode.Timeout:
		b.Logger.Warn(event, append(attrs, "outcome", "unknown", "err", err)...)
	}
}

// offsetOf returns the global offset of the first record after a control entry, whose append has ended with err. If that is
// unknown, it returns the end of the log.
func (b *Broker) offsetOf(a *core.Append, err error) uint64 {
	if err == nil && a.Index > 0 { // after an error, the node may still use a
		if place, err := b.Log.PositionAfter(a.Index); err == nil {
			return place.Offset
		}
	}
	return b.Log.EndOffset()
}

var topicEvents = map[catalog.Op]string{
	catalog.Create: "topic created", catalog.Delete: "topic deleted", catalog.Grow: "partitions added",
	catalog.Alter: "settings changed", catalog.Replace: "settings replaced",
}

var importSteps = map[catalog.Op]string{catalog.Create: "begun", catalog.Alter: "finished", catalog.Delete: "aborted"}

var settingOperators = map[SettingOp]string{SetSetting: "=", UnsetSetting: "=", AppendToList: "+=", RemoveFromList: "-="}

// topicAttrs describes a change for the log.
func topicAttrs(ch *catalog.Change) []any {
	attrs := []any{"topic", ch.Name}
	if ch.Partitions > 0 {
		attrs = append(attrs, "partitions", ch.Partitions)
	}
	if ch.Import {
		attrs = append(attrs, "import", importSteps[ch.Op])
	}
	var settings []string
	for _, v := range ch.Settings {
		settings = append(settings, fmt.Sprintf("%s%s%s", v.Setting, settingOperators[v.Op], v.Value))
	}
	if len(settings) > 0 {
		attrs = append(attrs, "settings", strings.Join(settings, " "))
	}
	return attrs
}
