package admin

import (
	"cmp"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// bindSchedule makes the caller the author of a change that binds a schedule topic to its target. The leader then writes to
// the target with the caller's permissions.
func bindSchedule(c *broker.Caller, ch *catalog.Change) (err error) {
	target := ch.ScheduleTarget()
	if target == "" {
		return nil
	}
	if err := c.CheckTopic(api.PermissionWrite, target); err != nil {
		return err
	}
	ch.ScheduleAuthor, err = c.DelegateWrites(target)
	return err
}

// checkScheduleName refuses to create an ordinary topic that looks like a schedule topic, unless the change says that this
// is meant. Its producers would wait forever for their records to fire.
func checkScheduleName(ch *catalog.Change) error {
	isChosen := slices.ContainsFunc(ch.Settings, func(v catalog.SettingValue) bool { return v.Setting == catalog.ScheduleEnable })
	if isChosen || ch.Import || !strings.HasSuffix(ch.Name, api.ScheduleSuffix) {
		return nil
	}
	return errcode.New(errcode.InvalidSetting, "%q is the name of a schedule topic: create it with %s=true, "+
		"or with %[2]s=false for a copy whose records must not be appended", ch.Name, api.ScheduleSetting)
}

// CreateSchedule creates a schedule topic.
func CreateSchedule(tp *Topics, c *broker.Caller, name string) error {
	enable := []SettingChange{{Name: api.ScheduleSetting, Value: "true"}}
	changes := []Change{{Op: api.CreateTopic, Name: name, Partitions: 1, Settings: enable}}
	err := tp.Change(c, changes, false)
	return cmp.Or(err, changes[0].Err)
}
