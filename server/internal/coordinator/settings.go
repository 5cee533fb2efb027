package coordinator

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// Any node accepts these requests, and passes them to the leader.

var (
	groupSettings    = api.Op[string, []groups.Setting]{Name: "group.settings", OnLeader: true}
	configureGroup   = api.Op[SettingsChange, api.None]{Name: "group.configure", OnLeader: true}
	configuredGroups = api.Op[api.None, []string]{Name: "group.configured", OnLeader: true}
)

func (c *Coordinator) handleSettings() {
	broker.Handle(c.broker, groupSettings, c.settings)
	broker.Handle(c.broker, configureGroup, c.configure)
	broker.Handle(c.broker, configuredGroups, c.configured)
}

// Settings is [groups.Machine.Settings]. It needs the right describe-configs on the group, and a leader.
func (c *Coordinator) Settings(caller *broker.Caller, group string) ([]groups.Setting, error) {
	return broker.Call(caller, groupSettings, group)
}

func (c *Coordinator) settings(caller *broker.Caller, group string) (all []groups.Setting, err error) {
	err = c.read(caller, api.RightDescribeConfigs, group, func(m *txn.Machine, _ time.Time) error {
		all = m.Settings(group)
		return nil
	})
	return all, err
}

// SettingsChange changes settings of a group. Replace resets its other settings.
type SettingsChange struct {
	Group           string
	Settings        []groups.SettingChange
	Replace, DryRun bool
}

// Configure is [groups.Machine.Configure]. It needs the right alter-configs on the group, and a leader. A topic for dead letters
// needs the right write. The caller pays for the settings.
func (c *Coordinator) Configure(caller *broker.Caller, change SettingsChange) error {
	_, err := broker.Call(caller, configureGroup, change)
	return err
}

func (c *Coordinator) configure(caller *broker.Caller, s SettingsChange) (struct{}, error) {
	by := groups.Author{Owner: caller.Meter.Owner(), User: caller.User().Name, MayWrite: func(topic string) error {
		return caller.CheckTopic(api.RightWrite, topic)
	}}
	err := c.write(caller, api.RightAlterConfigs, s.Group, func(m *txn.Machine, _ time.Time) (statelog.Change, error) {
		change, err := m.Configure(s.Group, by, s.Settings, s.Replace)
		if s.DryRun {
			change = statelog.Change{}
		}
		return change, err
	})
	if err != nil || s.DryRun {
		return struct{}{}, err
	}
	var described []string
	for _, setting := range s.Settings {
		described = append(described, setting.Name+"="+*cmp.Or(setting.Value, new("default")))
	}
	c.broker.LogChange(caller.Origin(), nil, "group altered", "group", s.Group, "settings", fault.Shorten(strings.Join(described, " ")), "replace", s.Replace)
	return struct{}{}, nil
}

// Configured returns the sorted names of the groups that have set a setting. It needs the right describe-configs on the cluster, and a leader.
func (c *Coordinator) Configured(caller *broker.Caller) ([]string, error) {
	return broker.Call(caller, configuredGroups, struct{}{})
}

func (c *Coordinator) configured(caller *broker.Caller, _ struct{}) (names []string, err error) {
	if err := caller.CheckCluster(api.RightDescribeConfigs); err != nil {
		return nil, err
	}
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		names = m.Configured()
		return nil
	})
	slices.Sort(names)
	return names, c.fault(err)
}
