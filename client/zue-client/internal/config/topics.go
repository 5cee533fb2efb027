package config

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const (
	// defaultTopic always exists, and cannot be deleted.
	defaultTopic = "default"
	// protectionSetting stays on until a file turns it off by name, and storageSetting can never change. So neither is
	// reset by --prune.
	protectionSetting = "deletion.protection"
	storageSetting    = "storage"
)

// scheduleDefaults are the settings that the server gives a schedule topic by itself, also after a reset.
var scheduleDefaults = map[string]string{"cleanup.policy": "compact", "delete.retention.ms": "600000"}

func planTopics(p *plan) error {
	all, err := p.cluster.topics()
	if err != nil {
		return err
	}
	omitted := map[string]api.Topic{}
	partitions := map[string]int{} // afterwards
	for _, t := range all {
		omitted[t.Name] = t
		partitions[t.Name] = len(t.Partitions)
	}
	deleted, err := call(p.cluster, api.ListDeletedTopics, api.DeletedQuery{Limit: api.MaxTopics})
	if err != nil {
		return err
	}
	for _, t := range deleted.Topics {
		_, isWanted := p.want.declared["topic "+t.Name]
		if _, exists := omitted[t.Name]; isWanted && !exists {
			p.cluster.warn(`topic %s was deleted recently, and a new one is empty: "zue-client topic undelete %[1]s" `+
				"brings its records back", t.Name)
		}
	}
	for _, want := range targetsFirst(p.want.Topics) {
		have, exists := omitted[want.Name]
		delete(omitted, want.Name)
		partitions[want.Name] = max(int(want.Partitions), len(have.Partitions), 1)
		if !exists {
			planCreation(p, want)
			warnOfOldSchedule(p, want.Name, all)
		} else if err := planAlteration(p, want, have); err != nil {
			return err
		}
	}
	for _, t := range all {
		_, isOmitted := omitted[t.Name]
		// A producer creates a schedule topic by scheduling a record, so files need not list it. It stays as long as its
		// target, which precedes it in this loop.
		_, targetStays := partitions[strings.TrimSuffix(t.Name, api.ScheduleSuffix)]
		if targetStays && isSchedule(overrides(t)) {
			continue
		}
		if !isOmitted || wire.ReservedTopic(t.Name) || t.Name == defaultTopic ||
			!p.prunes(topicsSection, t.Name, "topic "+t.Name) {
			continue
		}
		delete(partitions, t.Name)
		if overrides(t)[protectionSetting] == "true" {
			p.problems.add(place{}.errorf("topic %s would be pruned, but has %s=true: list it, or first apply "+
				"a file that sets %[2]s to false", t.Name, protectionSetting))
			continue
		}
		p.add(step{
			Change: "delete topic " + t.Name, Deletes: contents(t),
			phase: deleteTopics, topic: &api.TopicChange{Op: api.DeleteTopic, Name: t.Name},
		})
	}
	checkPartitionQuotas(p, partitions)
	return nil
}

func isSchedule(own map[string]string) bool { return own[api.ScheduleSetting] == "true" }

// targetsFirst returns the topics in their order, except that each schedule topic follows its target, without which it
// cannot be created.
func targetsFirst(topics []topic) []topic {
	positions := map[string]int{}
	for i, t := range topics {
		positions[t.Name] = 2 * i
	}
	for _, t := range topics {
		if _, listed := positions[t.Name+api.ScheduleSuffix]; listed {
			positions[t.Name+api.ScheduleSuffix] = positions[t.Name] + 1
		}
	}
	return slices.SortedFunc(slices.Values(topics), func(a, b topic) int {
		return cmp.Compare(positions[a.Name], positions[b.Name])
	})
}

// warnOfOldSchedule warns if a new topic has the name of a deleted one, whose schedule topic is among all topics.
func warnOfOldSchedule(p *plan, name string, all []api.Topic) {
	schedule := name + api.ScheduleSuffix
	i, found := slices.BinarySearchFunc(all, schedule, func(t api.Topic, name string) int { return cmp.Compare(t.Name, name) })
	if found && isSchedule(overrides(all[i])) {
		p.cluster.warn(`%s belongs to an earlier topic %s: delete it, or give its records to the new topic with `+
			`"zue-client topic alter %[1]s %[3]s=true"`, schedule, name, api.ScheduleSetting)
	}
}

// overrides returns the settings that a topic has of its own.
func overrides(t api.Topic) map[string]string {
	own := map[string]string{}
	for _, s := range t.Settings {
		if s.Overridden {
			own[s.Name] = s.Value
		}
	}
	return own
}

func planCreation(p *plan, want topic) {
	partitions := max(want.Partitions, 1)
	changes := p.diffSettings(want.Settings, nil, nil)
	text := "create topic " + want.Name + " with " + units.Count(partitions, "partition")
	if len(changes) > 0 {
		text += ": " + changes.describe(nil)
	}
	p.add(step{
		Change: text, phase: createTopics, at: want.place, settings: want.Settings,
		unit:  strings.TrimSuffix(want.Name, api.ScheduleSuffix), // the dry run of a schedule topic must see its target
		topic: &api.TopicChange{Op: api.CreateTopic, Name: want.Name, Partitions: uint32(partitions), Settings: changes.list()},
	})
}

func planAlteration(p *plan, want topic, have api.Topic) error {
	switch count := int32(len(have.Partitions)); {
	case want.Partitions > count:
		p.add(step{
			Change: "grow topic " + want.Name + " to " + units.Count(want.Partitions, "partition") +
				", which moves most keys to other partitions",
			phase: growTopics, at: want.place,
			topic: &api.TopicChange{Op: api.GrowTopic, Name: want.Name, Partitions: uint32(want.Partitions)},
		})
	case want.Partitions != 0 && want.Partitions < count:
		p.problems.add(want.errorf("topic %s has %s, and partitions cannot be removed: write %d, "+
			`or copy it with "zue-client topic copy"`, want.Name, units.Count(count, "partition"), count))
	}
	own := overrides(have)
	changes := p.diffSettings(want.Settings, own, func(name string) bool {
		isKept := name == storageSetting || name == protectionSetting && own[name] == "true" ||
			name == api.ScheduleSetting || isSchedule(own) && own[name] == scheduleDefaults[name]
		return !isKept && !wire.ReservedTopic(want.Name) && p.prunes(topicsSection, want.Name, name+" of topic "+want.Name)
	})
	if storage := changes[storageSetting]; storage != nil && *storage == "local" && own[storageSetting] == "" {
		delete(changes, storageSetting) // it is local already
	}
	if len(changes) == 0 {
		return nil
	}
	deletes, err := loss(p, have, changes)
	s := step{
		Change: "change topic " + want.Name + ": " + changes.describe(own), Deletes: deletes,
		phase: alterTopics, at: want.place, settings: want.Settings,
		topic: &api.TopicChange{Op: api.AlterTopic, Name: want.Name, Settings: changes.list()},
	}
	if changes.resetsRetention() {
		s.phase = resetRetentions
	}
	p.add(s)
	return err
}

// list returns the changes as a request for a topic needs them.
func (c settingChanges) list() (list []api.SettingChange) {
	for _, name := range slices.Sorted(maps.Keys(c)) {
		list = append(list, api.SettingChange{Name: name})
		if c[name] != nil {
			list[len(list)-1].Value = *c[name]
		}
	}
	return list
}

func (c settingChanges) resetsRetention() bool {
	for name, v := range c {
		if v == nil && slices.Contains(retentionSettings, name) {
			return true
		}
	}
	return false
}

// checkPartitionQuotas checks the topics that get partitions against the quotas that will apply by then.
func checkPartitionQuotas(p *plan, partitions map[string]int) {
	for _, q := range p.quotas {
		if q.Name != api.PartitionCount || q.Value == 0 {
			continue
		}
		var total int64
		for name, count := range partitions {
			if strings.HasPrefix(name, q.Prefix) && !wire.ReservedTopic(name) {
				total += int64(count)
			}
		}
		i := slices.IndexFunc(p.steps, func(s *step) bool {
			return s.topic != nil && s.topic.Partitions > 0 && strings.HasPrefix(s.topic.Name, q.Prefix)
		})
		if total > q.Value && i >= 0 {
			p.problems.add(p.steps[i].at.errorf("the topics with the prefix %q would have %s, but their quota is %d",
				q.Prefix, units.Count(total, "partition"), q.Value))
		}
	}
}
