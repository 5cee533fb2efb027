package groups

import (
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/fault"
)

// settingRule describes a setting of groups. Its values are milliseconds.
type settingRule struct {
	name            string
	usual, min, max time.Duration
	doc             string
}

// The names and the defaults are Kafka's.
var (
	heartbeatInterval = &settingRule{
		"consumer.heartbeat.interval.ms", 5 * time.Second, 10 * time.Millisecond, maxSession,
		"The time between two heartbeats of a member with the consumer protocol.",
	}
	sessionTimeout = &settingRule{
		"consumer.session.timeout.ms", 45 * time.Second, minSession, maxSession,
		"A member with the consumer protocol is removed after this time without a heartbeat.",
	}
	settingRules = []*settingRule{heartbeatInterval, sessionTimeout} // sorted by name
)

// Setting is a setting of a group.
type Setting struct {
	Name, Value, Default, Doc string
	// Own reports that the group has set Value.
	Own bool
}

// SettingChange sets a setting, or resets it to its default if Value is nil.
type SettingChange struct {
	Name  string
	Value *string
}

// ownSettings has the settings that a group has set. As in Kafka, they belong to its name, and outlive it.
type ownSettings struct {
	owner  string // pays for them
	values map[*settingRule]time.Duration
}

func (s ownSettings) value(rule *settingRule) time.Duration {
	if value, own := s.values[rule]; own {
		return value
	}
	return rule.usual
}

func millis(d time.Duration) string { return strconv.FormatInt(d.Milliseconds(), 10) }

// Settings returns all settings of a group, which need not exist. They are sorted by name.
func (m *Machine) Settings(group string) (all []Setting) {
	s := m.settings[group]
	for _, rule := range settingRules {
		_, own := s.values[rule]
		all = append(all, Setting{rule.name, millis(s.value(rule)), millis(rule.usual), rule.doc, own})
	}
	return all
}

// Configured returns the names of the groups that have set a setting, in no order.
func (m *Machine) Configured() []string { return slices.Collect(maps.Keys(m.settings)) }

// Configure changes the settings of a group, all or none. replace resets the other settings. The owner pays for them. Members
// get the new values with their next heartbeats.
func (m *Machine) Configure(group, owner string, changes []SettingChange, replace bool) (c statelog.Change, err error) {
	if !validName(group) {
		return c, fault.InvalidGroup
	}
	old, exists := m.settings[group]
	next := ownSettings{owner, map[*settingRule]time.Duration{}}
	if !replace {
		maps.Copy(next.values, old.values)
	}
	for _, change := range changes {
		if err := next.change(change); err != nil {
			return c, err
		}
	}
	if session, heartbeat := next.value(sessionTimeout), next.value(heartbeatInterval); session <= heartbeat {
		return c, fault.New(fault.InvalidSetting, "%s=%s must be greater than %s=%s: change both",
			sessionTimeout.name, millis(session), heartbeatInterval.name, millis(heartbeat))
	}
	switch {
	case len(next.values) == 0 && exists:
		m.putControl(controlKey(settingsKind, group, ""), nil)
	case len(next.values) == 0:
	case (!exists || old.owner != owner) && !m.hasRoom(owner, groupMemory(group)):
		return c, fault.New(fault.InvalidSetting, "the memory for offsets and settings of groups is used up: delete groups, or raise --max-memory")
	default:
		m.putControl(controlKey(settingsKind, group, ""), next.encode())
	}
	return m.takeChange(), nil
}

// change makes a change. As in Kafka, it may reset a setting that does not exist.
func (s ownSettings) change(c SettingChange) error {
	i := slices.IndexFunc(settingRules, func(r *settingRule) bool { return r.name == c.Name })
	switch {
	case i < 0 && c.Value == nil:
		return nil
	case i < 0:
		return fault.New(fault.InvalidSetting, "unknown setting %q: groups have %s and %s", c.Name, heartbeatInterval.name, sessionTimeout.name)
	case c.Value == nil:
		delete(s.values, settingRules[i])
		return nil
	}
	rule := settingRules[i]
	n, err := strconv.ParseInt(strings.TrimSpace(*c.Value), 10, 32)
	value := time.Duration(n) * time.Millisecond
	if err != nil || value < rule.min || value > rule.max {
		return fault.New(fault.InvalidSetting, "%s=%s: must be from %s to %s milliseconds", c.Name, *c.Value, millis(rule.min), millis(rule.max))
	}
	s.values[rule] = value
	return nil
}

func (s ownSettings) encode() []byte {
	b := kbin.AppendArrayLen(kbin.AppendString([]byte{controlVersion}, s.owner), len(s.values))
	for _, rule := range settingRules {
		if value, own := s.values[rule]; own {
			b = kbin.AppendString(kbin.AppendString(b, rule.name), millis(value))
		}
	}
	return b
}

// applySettings applies the record of a group's settings. It leaves out invalid ones, so they get their defaults.
func (m *Machine) applySettings(group string, value []byte) {
	if old, exists := m.settings[group]; exists {
		m.config.Offsets.Add(old.owner, -groupMemory(group))
		delete(m.settings, group)
	}
	b := kbin.Reader{Src: value}
	if b.Int8() != controlVersion { // a tombstone, or a malformed value
		return
	}
	s := ownSettings{b.String(), map[*settingRule]time.Duration{}}
	for range b.ArrayLen() {
		_ = s.change(SettingChange{b.String(), new(b.String())})
	}
	m.settings[group] = s
	m.config.Offsets.Add(s.owner, groupMemory(group))
}
