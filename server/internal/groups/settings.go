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

// Setting is a setting of a group.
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

// ownSettings has the settings that a group has set. As in Kafka, they belong to its name, and outlive it.
type ownSettings struct {
	owner  string // pays for them
	values map[*settingRule]string
	// writer is the user that last changed a setting for dead letters.
	writer string
}

func (s ownSettings) value(rule *settingRule) string {
	if value, own := s.values[rule]; own {
		return value
	}
	return rule.usual
}

// number returns the value of a setting of the type Number.
func (s ownSettings) number(rule *settingRule) int {
	n, _ := strconv.Atoi(s.value(rule)) // the rule has accepted it
	return n
}

func (s ownSettings) duration(rule *settingRule) time.Duration {
	return time.Duration(s.number(rule)) * time.Millisecond
}

// Settings returns all settings of a group, which need not exist. They are sorted by name.
func (m *Machine) Settings(group string) (all []Setting) {
	s := m.settings[group]
	for _, rule := range settingRules {
		_, own := s.values[rule]
		all = append(all, Setting{rule.name, s.value(rule), rule.usual, rule.doc, rule.kind, own})
	}
	return all
}

// Configured returns the names of the groups that have set a setting, in no order.
func (m *Machine) Configured() []string { return slices.Collect(maps.Keys(m.settings)) }

// Author is the client that changes settings.
type Author struct {
	// Owner pays for the settings.
	Owner string
	// User writes the group's dead letters, if the client sets or changes a setting for them. Then MayWrite must accept their topic.
	User     string
	MayWrite func(topic string) error
}

// Configure changes the settings of a group, all or none. replace resets the other settings. Members get the new values with their next
// heartbeats.
func (m *Machine) Configure(group string, by Author, changes []SettingChange, replace bool) (c statelog.Change, err error) {
	if !validName(group) {
		return c, errcode.InvalidGroup
	}
	old, exists := m.settings[group]
	next := ownSettings{by.Owner, map[*settingRule]string{}, old.writer}
	if !replace {
		maps.Copy(next.values, old.values)
	}
	for _, change := range changes {
		if err := next.change(change); err != nil {
			return c, err
		}
	}
	if err := cmp.Or(next.checkSession(sessionTimeout, heartbeatInterval), next.checkSession(shareSession, shareHeartbeat)); err != nil {
		return c, err
	}
	if topic := next.value(deadLetterTopic); topic != "" && slices.ContainsFunc(changes, concernsDeadLetters) {
		if err := by.MayWrite(topic); err != nil {
			return c, err
		}
		next.writer = by.User
	}
	switch {
	case len(next.values) == 0 && exists:
		m.putControl(controlKey(settingsKind, group, ""), nil)
	case len(next.values) == 0:
	case (!exists || old.owner != by.Owner) && !m.config.Offsets.HasFreeSpace(by.Owner, groupMemory(group)):
		return c, errcode.New(errcode.InvalidSetting, "the memory for offsets and settings of groups is used up: delete groups, or raise --max-memory")
	default:
		m.putControl(controlKey(settingsKind, group, ""), next.encode())
	}
	return m.takeChange(), nil
}

func concernsDeadLetters(c SettingChange) bool {
	return c.Value != nil && (c.Name == deadLetterTopic.name || c.Name == deadLetterCopy.name)
}

func (s ownSettings) checkSession(session, heartbeat *settingRule) error {
	if s.number(session) <= s.number(heartbeat) {
		return errcode.New(errcode.InvalidSetting, "%s=%s must be greater than %s=%s: change both", session.name, s.value(session), heartbeat.name, s.value(heartbeat))
	}
	return nil
}

// change makes a change. As in Kafka, it may reset a setting that does not exist.
func (s ownSettings) change(c SettingChange) error {
	i := slices.IndexFunc(settingRules, func(r *settingRule) bool { return r.name == c.Name })
	switch {
	case i < 0 && c.Value == nil:
		return nil
	case i < 0:
		return errcode.New(errcode.InvalidSetting, "unknown setting %q: zue-client group alter --help lists the settings of groups", c.Name)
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

func (s ownSettings) encode() []byte {
	b := kbin.AppendArrayLen(kbin.AppendString([]byte{controlVersion}, s.owner), len(s.values))
	for _, rule := range settingRules {
		if value, own := s.values[rule]; own {
			b = kbin.AppendString(kbin.AppendString(b, rule.name), value)
		}
	}
	return kbin.AppendString(b, s.writer)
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
	s := ownSettings{owner: b.String(), values: map[*settingRule]string{}}
	for range b.ArrayLen() {
		_ = s.change(SettingChange{b.String(), new(b.String())})
	}
	s.writer = b.String()
	m.settings[group] = s
	m.config.Offsets.Add(s.owner, groupMemory(group))
}
