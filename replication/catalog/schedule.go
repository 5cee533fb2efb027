package catalog

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// A schedule topic holds records that the server appends to another topic, its target, when they are due. The catalog
// only binds the two, and keeps pending records from being removed: see docs/internals/scheduled-records.md.

const (
	// ScheduleSuffix is what the name of a schedule topic adds to the name of its target.
	ScheduleSuffix = ".zue-schedule"
	// maxAuthor is the maximum length of [Change.ScheduleAuthor], in bytes.
	maxAuthor = 1024
	// scheduleTombstoneMillis is the delete.retention.ms of a new schedule topic.
	scheduleTombstoneMillis = 10 * 60 * 1000
)

// Schedule describes a schedule topic.
type Schedule struct {
	// Target is the number of the target's first partition. The target may have been deleted.
	Target uint32
	// Author is the [Change.ScheduleAuthor] of the change that chose the target.
	Author string
	// Paused is set by [PauseSchedules] and in an imported topic, until the topic is bound again.
	Paused bool
}

func (s settings) schedule() Schedule {
	return Schedule{uint32(s.number(scheduleTarget)), s.value(scheduleAuthor), s.value(schedulePaused) == "true"}
}

// PauseSchedules marks all schedule topics as paused. It is for the catalog of a log that is being restored or
// salvaged, before its first checkpoint is written.
func PauseSchedules(c *Catalog) {
	c.mu.Lock()
	defer c.mu.Unlock()
	pause := settingTable{schedulePaused: {Setting: schedulePaused, Value: "true"}}
	for _, n := range slices.Sorted(maps.Keys(c.topics.policies.schedules)) {
		c.topics.policies.alter(&alteration{n, []uint32{n}, pause.settings()})
	}
}

// ScheduleTarget returns the name of the topic to which the change binds a schedule topic, or "" if it binds none.
// Creating a schedule topic binds it, and so does an Alter that sets [ScheduleEnable] again.
func (ch *Change) ScheduleTarget() string {
	enables := slices.ContainsFunc(ch.Settings, func(v SettingValue) bool {
		return v.Setting == ScheduleEnable && v.Op == Set && strings.EqualFold(trim(v.Value), "true")
	})
	if target, found := strings.CutSuffix(ch.Name, ScheduleSuffix); found && enables && (ch.Op == Create || ch.Op == Alter) {
		return target
	}
	return ""
}

// ScheduleOf returns the description of a partition's topic, if that is a schedule topic.
func ScheduleOf(r *Reader, partition uint32) (Schedule, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	s, found := r.topics.policies.schedules[partition]
	return s, found && partitionFor(r, partition) != nil
}

// Schedules returns the partitions of all schedule topics, in ascending order.
func Schedules(r *Reader) []uint32 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	all := slices.Sorted(maps.Keys(r.topics.policies.schedules))
	return slices.DeleteFunc(all, func(n uint32) bool { return partitionFor(r, n) == nil })
}

// isSchedule reports whether these are the settings of a schedule topic.
func (s settings) isSchedule() bool { return s.value(ScheduleEnable) == "true" }

// scheduleError is the error for a change that a schedule topic does not allow.
func scheduleError(kind error, topic, reason string) error {
	return fmt.Errorf("%w: %q is a schedule topic, which %s", kind, topic, reason)
}

// planSchedule validates the settings of a schedule topic, and adds its binding and its defaults to the plan.
func (s planner) planSchedule(ch *Change, view views, plan *changePlan) error {
	result := plan.oldSettings.with(plan.settingsChange)
	switch is := result.isSchedule(); {
	case ch.Op != Create && is != plan.oldSettings.isSchedule():
		return settingError(fmt.Sprintf("%s: it can be chosen only when a topic is created", ScheduleEnable))
	case !is:
		return nil
	case ch.Op == Create && ch.Partitions != 1:
		return scheduleError(ErrCount, ch.Name, "must have one partition")
	case result.value(Storage) == directStorage, result.tiering().Enabled:
		return scheduleError(ErrSetting, ch.Name, "must keep its records on the disks of the nodes")
	case result.value(CleanupPolicy) != "" && result.value(CleanupPolicy) != "compact":
		return scheduleError(ErrSetting, ch.Name, "must have cleanup.policy=compact, so that no pending record is removed")
	}
	change := plan.settingsChange.table()
	if result.value(CleanupPolicy) == "" {
		change[CleanupPolicy] = SettingValue{Setting: CleanupPolicy, Value: "compact"}
	}
	if result.value(DeleteRetentionMillis) == "" {
		change[DeleteRetentionMillis] = DeleteRetentionMillis.withNumber(scheduleTombstoneMillis)
	}
	if ch.Op == Create || ch.ScheduleTarget() != "" {
		target, err := s.findTarget(ch, view)
		if err != nil {
			return err
		}
		change[schedulePaused] = SettingValue{Setting: schedulePaused, Op: Unset}
		if ch.Import && ch.Op == Create { // the original may still be appending the same records
			change[schedulePaused] = SettingValue{Setting: schedulePaused, Value: "true"}
		}
		change[scheduleTarget] = scheduleTarget.withNumber(uint64(target))
		change[scheduleAuthor], err = SettingValue{Setting: scheduleAuthor, Value: ch.ScheduleAuthor}.Normalize()
		if err != nil {
			return err
		}
	}
	plan.settingsChange = change.settings()
	return nil
}

// findTarget returns the first partition of the topic to which ch binds a schedule topic.
func (s planner) findTarget(ch *Change, view views) (uint32, error) {
	name := ch.ScheduleTarget()
	switch {
	case name == "":
		return 0, settingError(fmt.Sprintf("%s=true: the name of a schedule topic must be that of its target, followed by %q",
			ScheduleEnable, ScheduleSuffix))
	case s.topics.limit.isInternal(name), strings.HasSuffix(name, ScheduleSuffix):
		return 0, settingError(fmt.Sprintf("%s=true: records cannot be scheduled for %q", ScheduleEnable, name))
	}
	first, exists := s.created[name]
	if !exists {
		first, exists = s.topics.find(name, view)
	}
	if !exists {
		return 0, settingError(fmt.Sprintf("%s=true: there is no topic %q: create it first", ScheduleEnable, name))
	}
	return first, nil
}
