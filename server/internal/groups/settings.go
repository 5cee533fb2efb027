package groups

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Setting describes a group setting (a group config in Kafka) and its current value.
type Setting struct {
	Name, Value, Default, Doc string
	Type                      string // Number, Boolean or Text
	// Overridden reports that the group has set Value.
	Overridden bool
}

// SettingChange sets a setting, or resets it to its default if Value is nil.
type SettingChange struct {
	Name  string
	Value *string
}

// overrides holds the settings that were set explicitly for a group. As in Kafka, they belong to the group's name, and
// remain when the group is deleted.
type overrides struct {
	quotaOwner string // whose memory quota the settings count against
	values     map[*settingRule]string
	// deadLetterUser is the user that last changed a dead-letter setting. Dead letters are written with its
	// permissions.
	deadLetterUser string
}

// value returns the group's value for a setting, or the default if the group has not set it.
func (s overrides) value(rule *settingRule) string {
	if value, own := s.values[rule]; own {
		return value
	}
	return rule.defaultValue
}

// number returns the value of a setting of the type Number.
func (s overrides) number(rule *settingRule) int {
	n, _ := strconv.Atoi(s.value(rule)) // the value was validated when it was set
	return n
}

// duration returns the value of a setting that is given in milliseconds.
func (s overrides) duration(rule *settingRule) time.Duration {
	return time.Duration(s.number(rule)) * time.Millisecond
}

// Settings returns all settings of a group, which need not exist. They are sorted by name.
func (m *Machine) Settings(group string) (all []Setting) {
	s := m.settings[group]
	for _, rule := range settingRules {
		all = append(all, m.setting(s, rule))
	}
	return all
}

// setting describes one setting of a group, with the default of the cluster's format level.
func (m *Machine) setting(s overrides, rule *settingRule) Setting {
	defaultValue := rule.defaultValue
	if rule == shareIsolation && !m.config.SafeDefaults() {
		defaultValue = "read_uncommitted" // what an older node applies when it leads
	}
	value, own := s.values[rule]
	if !own {
		value = defaultValue
	}
	return Setting{rule.name, value, defaultValue, rule.doc, rule.kind, own}
}

// Configured returns the names of the groups that override at least one setting, in no particular order.
func (m *Machine) Configured() []string { return slices.Collect(maps.Keys(m.settings)) }

// Author identifies the client that changes a group's settings.
type Author struct {
	// Owner is the user or client address whose memory quota the settings count against.
	Owner string
	// Delegate returns an error unless the client may write to a dead-letter topic. Otherwise it returns a text that
	// identifies the client, with whose permissions the group writes its dead letters from then on.
	Delegate func(topic string) (user string, err error)
}

// Configure changes the settings of a group atomically. If replace is true, all other settings return to their
// defaults. Members get the new values with their next heartbeats.
func (m *Machine) Configure(
	group string, by Author, changes []SettingChange, replace bool,
) (c statelog.Change, err error) {
	if !validName(group) {
		return c, errcode.InvalidGroup
	}
	old := m.settings[group]
	next := overrides{quotaOwner: by.Owner, values: map[*settingRule]string{}, deadLetterUser: old.deadLetterUser}
	if !replace {
		maps.Copy(next.values, old.values)
	}
	for _, change := range changes {
		if err := next.change(change); err != nil {
			return c, err
		}
	}
	// An older leader would ignore these settings, and could not load the state that they lead to.
	for _, rule := range []*settingRule{orderByKey, orderOnFailure} {
		if _, own := next.values[rule]; own && !m.config.SafeDefaults() {
			return c, errcode.New(errcode.InvalidSetting,
				`%s needs format level 4: see "zue-client cluster raise-level --help"`, rule.name)
		}
	}
	err = cmp.Or(next.checkSession(sessionTimeout, heartbeatInterval), next.checkSession(shareSession, shareHeartbeat))
	if err != nil {
		return c, err
	}
	// Dead letters are written with the permissions of the user who last configured them.
	if topic := next.value(deadLetterTopic); topic != "" && slices.ContainsFunc(changes, concernsDeadLetters) {
		if next.deadLetterUser, err = by.Delegate(topic); err != nil {
			return c, err
		}
	}
	return m.saveSettings(group, next)
}

// saveSettings returns the record that stores a group's new settings, or a tombstone if they all have their defaults
// again. It fails if the settings do not fit into the memory quota.
func (m *Machine) saveSettings(group string, next overrides) (statelog.Change, error) {
	old, exists := m.settings[group]
	key := controlKey(settingsKind, group, "")
	if len(next.values) == 0 {
		if exists {
			m.putControl(key, nil)
		}
		return m.takeChange(), nil
	}
	alreadyCharged := exists && old.quotaOwner == next.quotaOwner
	if !alreadyCharged && !m.config.Offsets.CanTake(next.quotaOwner, groupMemory(group)) {
		return statelog.Change{}, errcode.New(errcode.InvalidSetting,
			"the memory for offsets and settings of groups is used up: delete groups, or raise --max-memory")
	}
	m.putControl(key, next.encode())
	return m.takeChange(), nil
}

// concernsDeadLetters reports whether c sets one of the errors.deadletterqueue.* settings.
func concernsDeadLetters(c SettingChange) bool {
	return c.Value != nil && (c.Name == deadLetterTopic.name || c.Name == deadLetterCopy.name)
}

// checkSession returns an error unless the session timeout is longer than the heartbeat interval.
func (s overrides) checkSession(session, heartbeat *settingRule) error {
	if s.number(session) <= s.number(heartbeat) {
		return errcode.New(errcode.InvalidSetting, "%s=%s must be greater than %s=%s: change both",
			session.name, s.value(session), heartbeat.name, s.value(heartbeat))
	}
	return nil
}

// change validates and applies the change of one setting. As in Kafka, resetting an unknown setting is not an error.
func (s overrides) change(c SettingChange) error {
	i := slices.IndexFunc(settingRules, func(r *settingRule) bool { return r.name == c.Name })
	switch {
	case i < 0 && c.Value == nil:
		return nil
	case i < 0:
		return errcode.New(errcode.InvalidSetting,
			"unknown setting %q: zue-client group alter --help lists the settings of groups", c.Name)
	case c.Value == nil:
		delete(s.values, settingRules[i])
		return nil
	}
	rule := settingRules[i]
	value, valid := rule.parse(strings.TrimSpace(*c.Value))
	if !valid {
		return errcode.New(errcode.InvalidSetting, "%s=%s: must be %s", c.Name, *c.Value, rule.want)
	}
	s.values[rule] = value
	return nil
}

// encode returns the value of the record that stores a group's settings.
func (s overrides) encode() []byte {
	b := kbin.AppendArrayLen(kbin.AppendString([]byte{controlVersion}, s.quotaOwner), len(s.values))
	for _, rule := range settingRules {
		if value, own := s.values[rule]; own {
			b = kbin.AppendString(kbin.AppendString(b, rule.name), value)
		}
	}
	return kbin.AppendString(b, s.deadLetterUser)
}

// applySettings applies the record of a group's settings. It leaves out invalid ones, so they get their defaults.
func (m *Machine) applySettings(group string, value []byte) {
	if old, exists := m.settings[group]; exists {
		m.config.Offsets.Add(old.quotaOwner, -groupMemory(group))
		delete(m.settings, group)
	}
	b := kbin.Reader{Src: value}
	if b.Int8() != controlVersion { // a tombstone, or a malformed value
		return
	}
	s := overrides{quotaOwner: b.String(), values: map[*settingRule]string{}}
	for range b.ArrayLen() {
		_ = s.change(SettingChange{b.String(), new(b.String())})
	}
	s.deadLetterUser = b.String()
	m.settings[group] = s
	m.config.Offsets.Add(s.quotaOwner, groupMemory(group))
}
