package admin

import (
	"fmt"
	"strings"

	"github.com/zue-log/zue/replication/catalog"
)

// topicEvents maps each kind of topic change to the message of its audit line.
var topicEvents = map[catalog.Op]string{
	catalog.Create: "topic created", catalog.Delete: "topic deleted", catalog.Grow: "partitions added",
	catalog.Alter: "settings changed", catalog.Replace: "settings replaced", catalog.Undelete: "topic undeleted",
}

// topicEvent returns the message of the audit line for a topic change.
func topicEvent(ch *catalog.Change) string {
	if ch.Op == catalog.Delete && ch.Hidden != 0 {
		return "topic purged"
	}
	return topicEvents[ch.Op]
}

// importSteps names, for audit lines, the step of a topic import that each kind of change performs.
var importSteps = map[catalog.Op]string{catalog.Create: "begun", catalog.Alter: "finished", catalog.Delete: "aborted"}

// settingOperators has the symbol with which the audit log shows each kind of config change, as in
// "cleanup.policy+=compact". A reset to the default appears as "=" without a value.
var settingOperators = map[SettingOp]string{
	SetSetting:     "=",
	UnsetSetting:   "=",
	AppendToList:   "+=",
	RemoveFromList: "-=",
}

// topicAttrs returns the slog attributes of the audit line for a topic change.
func topicAttrs(ch *catalog.Change) []any {
	attrs := []any{"topic", ch.Name}
	if ch.Partitions > 0 {
		attrs = append(attrs, "partitions", ch.Partitions)
	}
	if ch.ReplicationFactor > 0 {
		attrs = append(attrs, "replication_factor", ch.ReplicationFactor)
	}
	if ch.NewName != "" {
		attrs = append(attrs, "as", ch.NewName)
	}
	if ch.HideAt == purgeAtOnce {
		attrs = append(attrs, "purge", true)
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
