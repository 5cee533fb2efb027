package admin

import (
	"cmp"
	"maps"
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/outage"
)

// addTopic creates a topic. It drops settings with a null value, because a new topic has the defaults anyway.
func (tp *Topics) addTopic(c *broker.Caller, in api.NewTopic) (api.None, error) {
	isNull := func(s SettingChange) bool { return s.Op == UnsetSetting }
	overrides := slices.DeleteFunc(settingChanges(in.Settings), isNull)
	change := Change{Op: api.CreateTopic, Name: in.Name, Partitions: in.Partitions, Settings: overrides}
	return api.None{}, tp.changeTopic(c, change, validateAndApply)
}

// settingChanges converts a map of topic settings to changes, sorted by name. A nil value resets a setting to its
// default.
func settingChanges(values map[string]*string) (changes []SettingChange) {
	for _, name := range slices.Sorted(maps.Keys(values)) {
		change := SettingChange{Name: name, Op: UnsetSetting}
		if value := values[name]; value != nil {
			change.Op, change.Value = SetSetting, *value
		}
		changes = append(changes, change)
	}
	return changes
}

// updateTopic adds partitions to a topic, changes its settings, or both. The two changes cannot be committed
// atomically, so it validates both before it applies either.
func (tp *Topics) updateTopic(c *broker.Caller, in api.TopicUpdate) (done api.None, err error) {
	t, err := c.FindTopic(in.Topic)
	if err != nil {
		return done, err
	}
	var changes []Change
	if n := in.Partitions; n != 0 && int(n) != len(t.Partitions) {
		changes = append(changes, Change{Op: api.GrowTopic, Name: t.Name, Partitions: n})
	}
	if len(in.Settings) > 0 {
		changes = append(changes, Change{Op: api.AlterTopic, Name: t.Name, Settings: settingChanges(in.Settings)})
	}
	for _, change := range changes {
		if err := tp.changeTopic(c, change, validateOnly); err != nil {
			return done, err
		}
	}
	for i, change := range changes {
		err := tp.changeTopic(c, change, validateAndApply)
		if err != nil && i > 0 {
			// Use an error kind that does not promise that nothing was changed.
			return done, errcode.New(errcode.QuorumFailed,
				"the partitions were added, but the change of the settings has failed: %w", err)
		}
		if err != nil {
			return done, err
		}
	}
	return done, nil
}

func (tp *Topics) removeTopic(c *broker.Caller, in api.TopicName) (api.None, error) {
	return api.None{}, tp.changeTopic(c, Change{Op: api.DeleteTopic, Name: in.Topic}, validateAndApply)
}

// Values for the dryRun argument of a topic change.
const (
	validateOnly     = true
	validateAndApply = false
)

// changeTopic applies one change to a topic. With dryRun, it only validates the change.
func (tp *Topics) changeTopic(c *broker.Caller, change Change, dryRun bool) error {
	changes := []Change{change}
	err := tp.Change(c, changes, dryRun)
	return cmp.Or(err, changes[0].Err)
}

// changeTopics applies several independent topic changes, and returns those that were refused.
func (tp *Topics) changeTopics(c *broker.Caller, in api.TopicChanges) (out api.RefusedChanges, err error) {
	// Reserve memory for an error message for each change, and for its copy in the JSON.
	if err := c.Meter.Take(len(in.Changes) * 2 * errcode.MaxMessage); err != nil {
		return out, err
	}
	changes := make([]Change, len(in.Changes))
	for i := range changes {
		changes[i] = changeOf(&in.Changes[i])
		if err := cmp.Or(checkUnusedFields(&in.Changes[i]), checkPermission(c, &changes[i])); err != nil {
			return out, err
		}
	}
	if err := tp.Change(c, changes, in.DryRun); err != nil {
		return out, err
	}
	out.Refused = []api.RefusedChange{}
	for i := range changes {
		if err := changes[i].Err; err != nil {
			f := errcode.Of(err)
			out.Refused = append(out.Refused, api.RefusedChange{Index: i, Code: f.Kind.Code(), Message: f.Message})
		}
	}
	return out, nil
}

// checkUnusedFields returns an error if a topic change sets a field that its operation would ignore, such as the number
// of partitions in a deletion.
func checkUnusedFields(ch *api.TopicChange) error {
	var member string
	switch {
	case ch.Import && ch.Op == api.GrowTopic:
		member = "import"
	case ch.Partitions != 0 && (ch.Op == api.DeleteTopic || ch.Op == api.AlterTopic):
		member = "partitions"
	case len(ch.Settings) > 0 && (ch.Op == api.DeleteTopic || ch.Op == api.GrowTopic):
		member = "settings"
	case ch.Purge && ch.Op != api.DeleteTopic:
		member = "purge"
	case ch.Source != "" && (!ch.Import || ch.Op != api.CreateTopic):
		member = "source"
	case ch.First != 0 && (!ch.Import || ch.Op == api.CreateTopic):
		member = "first_partition"
	default:
		return nil
	}
	return errcode.New(errcode.Contradiction, "%s topic %.250q: this change cannot have the member %s",
		ch.Op, ch.Name, member)
}

// changeOf converts a topic change from its API form. An empty value resets a setting to its default.
func changeOf(in *api.TopicChange) Change {
	change := Change{
		Op:         in.Op,
		Name:       in.Name,
		Partitions: in.Partitions,
		Import:     in.Import,
		Source:     in.Source,
		First:      in.First,
		Purge:      in.Purge,
	}
	for _, s := range in.Settings {
		setting := SettingChange{Name: s.Name, Value: s.Value}
		if s.Value == "" {
			setting.Op = UnsetSetting
		}
		change.Settings = append(change.Settings, setting)
	}
	return change
}

// trimPartition deletes a partition's records before an offset, like Kafka's DeleteRecords.
func (tp *Topics) trimPartition(c *broker.Caller, in api.Trim) (api.Trimmed, error) {
	t := Trim{Partition: broker.Named(in.Topic, in.Partition), Before: in.Before}
	// Wait until all committed topic changes are applied. On a new leader, the name could still mean a deleted topic.
	if _, err := c.ReadIndex(outage.LeaderlessAfter); err != nil {
		return api.Trimmed{}, err
	}
	number, err := c.Resolve(api.PermissionDelete, &t.Partition)
	if err != nil {
		return api.Trimmed{}, err
	}
	// The client may send the partition's cluster-wide number, which differs if the topic was recreated.
	if in.Number != nil && *in.Number != number {
		return api.Trimmed{}, errcode.New(errcode.UnknownTopic,
			"topic %q was deleted and created again: look it up again", in.Topic)
	}
	tp.Trim(c, &t)
	return api.Trimmed{LogStartOffset: t.Start}, t.Err
}
