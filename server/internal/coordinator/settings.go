package coordinator

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/txn"
)

// configuredGroups is the internal operation that asks the leader for the groups that override a setting.
var configuredGroups = api.Op[api.None, []string]{Name: "group.configured", OnLeader: true}

// handleSettings registers the admin operations for group settings, which Kafka calls group configs.
func (c *Coordinator) handleSettings() {
	broker.Handle(c.broker, api.DescribeGroupSettings, c.settings)
	broker.Handle(c.broker, api.AlterGroup, c.configure)
	broker.Handle(c.broker, configuredGroups, c.configured)
	broker.Handle(c.broker, api.ListConfiguredGroups, func(by *broker.Caller, in api.NamePage) (api.GroupNames, error) {
		return listConfigured(c, by, in.After)
	})
}

// settings returns all settings of a group, including defaults. It requires describe-configs permission on the group.
func (c *Coordinator) settings(caller *broker.Caller, g api.GroupName) (all api.GroupSettings, err error) {
	err = c.read(caller, api.PermissionDescribeConfigs, g.Group, func(m *txn.Machine, _ time.Time) error {
		for _, s := range m.Settings(g.Group) {
			all.Settings = append(all.Settings, api.GroupSetting{
				Name: s.Name, Value: s.Value, Default: s.Default, Doc: s.Doc, Type: s.Type, Overridden: s.Overridden,
				Unit: catalog.UnitOf(s.Name),
			})
		}
		return nil
	})
	return all, err
}

// configure changes the settings of a group atomically. It requires alter-configs permission on the group, and write
// permission on its dead-letter topic, both before and after the change.
func (c *Coordinator) configure(caller *broker.Caller, s api.GroupChange) (struct{}, error) {
	var changes []groups.SettingChange
	for _, name := range slices.Sorted(maps.Keys(s.Settings)) {
		changes = append(changes, groups.SettingChange{Name: name, Value: s.Settings[name]})
	}
	by := groups.Author{Owner: caller.Meter.Owner(), Delegate: func(topic string) (string, error) {
		if err := caller.CheckTopic(api.PermissionWrite, topic); err != nil {
			return "", err
		}
		return caller.DelegateWrites(topic)
	}}
	alter := func(m *txn.Machine, _ time.Time) (statelog.Change, error) {
		// With one delivery and a lock of 100 ms, for example, every job would end up in the dead-letter topic.
		if topic := m.Shares.Settings(s.Group).DeadLetters.Topic; topic != "" {
			if err := caller.CheckTopic(api.PermissionWrite, topic); err != nil {
				return statelog.Change{}, err
			}
		}
		change, err := m.Configure(s.Group, by, changes, s.Replace)
		if s.DryRun {
			change = statelog.Change{}
		}
		return change, err
	}
	write := func() error { return c.write(caller, api.PermissionAlterConfigs, s.Group, alter) }
	if s.DryRun {
		return struct{}{}, write()
	}
	if err := caller.CheckGroup(api.PermissionAlterConfigs, s.Group); err != nil {
		return struct{}{}, err
	}
	var described []string
	for _, setting := range changes {
		if groups.IsSetting(setting.Name) { // a request may have any number of others, which change nothing
			value := strings.TrimSpace(*cmp.Or(setting.Value, new("default")))
			described = append(described, errcode.Shorten(setting.Name+"="+value))
		}
	}
	attrs := []any{"group", s.Group, "settings", strings.Join(described, " "), "replace", s.Replace}
	if err := c.audited(caller, audit.Ordinary, audit.Events("group altered", attrs...), write); err != nil {
		return struct{}{}, err
	}
	c.broker.LogChange(caller.Requester(), nil, "group altered", attrs...)
	return struct{}{}, nil
}

// Configured returns the sorted names of the groups that override at least one setting. It requires describe-configs
// permission on the cluster. A follower forwards the call to the leader.
func (c *Coordinator) Configured(caller *broker.Caller) ([]string, error) {
	return broker.Call(caller, configuredGroups, struct{}{})
}

// configured runs on the leader, and returns the sorted names of the groups that override at least one setting.
func (c *Coordinator) configured(caller *broker.Caller, _ struct{}) (names []string, err error) {
	if err := caller.CheckCluster(api.PermissionDescribeConfigs); err != nil {
		return nil, err
	}
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		names = m.Configured()
		return nil
	})
	slices.Sort(names)
	return names, c.groupError(err)
}

// configuredPage is the number of groups in a page of [api.ListConfiguredGroups].
const configuredPage = 1000

// listConfigured returns a page of the groups that override a setting, as far as the caller may see their settings.
func listConfigured(c *Coordinator, caller *broker.Caller, after string) (page api.GroupNames, err error) {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return page, err
	}
	defer leave()
	var names []string
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		names = m.Configured()
		return nil
	})
	if err != nil {
		return page, c.groupError(err)
	}
	names = slices.DeleteFunc(names, func(name string) bool {
		return name <= after || !caller.MayUseGroup(api.PermissionDescribeConfigs, name)
	})
	slices.Sort(names)
	page.Groups = append([]string{}, names[:min(len(names), configuredPage)]...)
	if len(names) > configuredPage {
		page.Next = names[configuredPage-1]
	}
	return page, caller.Meter.Take(len(page.Groups) * limit.ShownMemory)
}
