package catalog

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/storage"
)

// Setting is a setting of a topic. It has Kafka's name and meaning.
type Setting uint8

// Settings, with Kafka's names. A topic without a setting has the server's default.
const (
	RetentionMillis        Setting = 1 // retention.ms; -1: no limit
	RetentionBytes         Setting = 2 // retention.bytes, of each partition; -1: no limit
	CleanupPolicy          Setting = 3 // cleanup.policy: PolicyDelete, PolicyCompact, or the sum of both
	DeleteRetentionMillis  Setting = 4 // delete.retention.ms
	MinCompactionLagMillis Setting = 5 // min.compaction.lag.ms
	MaxMessageBytes        Setting = 6 // max.message.bytes
)

// Values of [CleanupPolicy].
const (
	PolicyDelete  = 1
	PolicyCompact = 2
)

// Unset is the value of a [SettingValue] that removes the setting from a topic.
const Unset = math.MinInt64

// numSettings is the number of settings.
const numSettings = 6

var settingInfo = [numSettings + 1]struct {
	name     string
	min, max int64
}{
	RetentionMillis:        {"retention.ms", -1, math.MaxInt64},
	RetentionBytes:         {"retention.bytes", -1, math.MaxInt64},
	CleanupPolicy:          {"cleanup.policy", PolicyDelete, PolicyDelete + PolicyCompact},
	DeleteRetentionMillis:  {"delete.retention.ms", 0, math.MaxInt64},
	MinCompactionLagMillis: {"min.compaction.lag.ms", 0, math.MaxInt64},
	MaxMessageBytes:        {"max.message.bytes", 0, math.MaxInt32},
}

var cleanupPolicies = []string{
	PolicyDelete:                 "delete",
	PolicyCompact:                "compact",
	PolicyDelete + PolicyCompact: "compact,delete",
}

// valid reports whether the setting exists.
func (s Setting) valid() bool { return s >= 1 && s <= numSettings }

// String returns the name of the setting.
func (s Setting) String() string {
	if !s.valid() {
		return fmt.Sprintf("setting %d", uint8(s))
	}
	return settingInfo[s].name
}

// Format returns a value of the setting as text, which [ParseSetting] understands.
func (s Setting) Format(value int64) string {
	switch {
	case value == Unset:
		return ""
	case s == CleanupPolicy && value > 0 && value < int64(len(cleanupPolicies)):
		return cleanupPolicies[value]
	}
	return strconv.FormatInt(value, 10)
}

// allowed describes the values of the setting.
func (s Setting) allowed() string {
	info := &settingInfo[s]
	switch {
	case s == CleanupPolicy:
		return "delete, compact or compact,delete"
	case info.min < 0:
		return "a number from 0 on, or -1 for no limit"
	case info.max < math.MaxInt64:
		return fmt.Sprintf("a number from %d to %d", info.min, info.max)
	}
	return "a number from 0 on"
}

// SettingValue is a setting with its value.
type SettingValue struct {
	Setting Setting
	Value   int64 // in the unit of the setting: milliseconds or bytes. Unset removes the setting.
}

// settingError is an error about a setting. It wraps [ErrSetting].
type settingError string

func (e settingError) Error() string { return string(e) }
func (e settingError) Unwrap() error { return ErrSetting }

// check returns an error unless the setting and its value are valid.
func (v SettingValue) check() error {
	if !v.Setting.valid() {
		return settingError(fmt.Sprintf("unknown setting %d", v.Setting))
	}
	if info := &settingInfo[v.Setting]; v.Value != Unset && (v.Value < info.min || v.Value > info.max) {
		return settingError(fmt.Sprintf("%s=%d: must be %s", v.Setting, v.Value, v.Setting.allowed()))
	}
	return nil
}

// ParseSetting returns the setting with this name and value, which are Kafka's. An empty value means [Unset]. An error
// wraps [ErrInvalid], and says what is allowed.
func ParseSetting(name, value string) (SettingValue, error) {
	v := SettingValue{Value: Unset}
	var names []string
	for s := Setting(1); s <= numSettings; s++ {
		if s.String() == name {
			v.Setting = s
		}
		names = append(names, s.String())
	}
	if v.Setting == 0 {
		text := fmt.Sprintf("unknown setting %q: must be one of %s", name, strings.Join(names, ", "))
		return SettingValue{}, settingError(text)
	}
	if value == "" {
		return v, nil
	}
	var err error
	if v.Setting == CleanupPolicy {
		if value == "delete,compact" {
			value = "compact,delete"
		}
		v.Value = int64(slices.Index(cleanupPolicies, value))
	} else {
		v.Value, err = strconv.ParseInt(value, 10, 64)
	}
	if err != nil || v.Value == Unset || v.check() != nil {
		return SettingValue{}, settingError(fmt.Sprintf("%s=%s: must be %s", name, value, v.Setting.allowed()))
	}
	return v, nil
}

// Policy says how long the records of a partition are kept.
type Policy struct {
	// RetentionMillis and RetentionBytes are -1 if there is no limit, and always without Delete.
	RetentionMillis, RetentionBytes int64
	Delete, Compact                 bool
	DeleteRetentionMillis           int64 // how long compaction keeps tombstones
	MinCompactionLagMillis          int64 // how long compaction keeps all records
	MaxMessageBytes                 int64 // maximum length of a batch
}

// DefaultPolicy keeps all records forever.
var DefaultPolicy = Policy{
	RetentionMillis:       -1,
	RetentionBytes:        -1,
	Delete:                true,
	DeleteRetentionMillis: 86_400_000,
	MaxMessageBytes:       storage.MaxEntryBytes,
}

// settings are the settings of a topic. The zero value has none.
type settings struct {
	has    uint8              // bit s-1 is set if the topic has setting s
	values [numSettings]int64 // 0 if the topic does not have the setting
}

// newSettings returns valid settings, some of which may be Unset. Each may occur once.
func newSettings(values []SettingValue) (s settings, err error) {
	for _, v := range values {
		if err := v.check(); err != nil {
			return s, err
		}
		bit := uint8(1) << (v.Setting - 1)
		if s.has&bit != 0 {
			return s, settingError(fmt.Sprintf("%s occurs twice", v.Setting))
		}
		s.has |= bit
		s.values[v.Setting-1] = v.Value
	}
	return s, nil
}

// with returns the settings after a change, whose values may be Unset.
func (s settings) with(change settings) settings {
	for i, v := range change.values {
		if bit := uint8(1) << i; change.has&bit != 0 {
			if s.has, s.values[i] = s.has|bit, v; v == Unset {
				s.has, s.values[i] = s.has&^bit, 0
			}
		}
	}
	return s
}

// list returns the settings in ascending order.
func (s settings) list() (values []SettingValue) {
	for i, v := range s.values {
		if s.has&(1<<i) != 0 {
			values = append(values, SettingValue{Setting(i + 1), v})
		}
	}
	return values
}

// appendTo appends the settings to the body of a control entry.
func (s settings) appendTo(dst []byte) []byte {
	values := s.list()
	dst = append(dst, byte(len(values)))
	for _, v := range values {
		dst = append(dst, byte(v.Setting))
		if v.Value == Unset {
			v.Value = -2
		}
		dst = binary.AppendUvarint(dst, uint64(v.Value)+2)
	}
	return dst
}

// settings decodes settings.
func (d *decoder) settings() (s settings) {
	last := Setting(0)
	for n := d.byte(); n > 0 && !d.failed; n-- {
		v := SettingValue{Setting(d.byte()), int64(d.uvarint(math.MaxInt64+2) - 2)}
		if v.Value == -2 {
			v.Value = Unset
		}
		if v.Setting <= last || v.check() != nil {
			d.failed = true
			break
		}
		last = v.Setting
		s.has |= 1 << (v.Setting - 1)
		s.values[v.Setting-1] = v.Value
	}
	return s
}

// compacts reports whether a change with these settings makes a topic compacted, which it may have been before.
func (s settings) compacts() bool {
	return s.values[CleanupPolicy-1] > 0 && s.values[CleanupPolicy-1]&PolicyCompact != 0
}

// unsets reports whether a value is Unset.
func (s settings) unsets() bool { return slices.Contains(s.values[:], Unset) }

// policy returns the policy of a topic with these settings.
func (s settings) policy(defaults Policy) Policy {
	p := defaults
	for _, v := range s.list() {
		switch v.Setting {
		case RetentionMillis:
			p.RetentionMillis = v.Value
		case RetentionBytes:
			p.RetentionBytes = v.Value
		case CleanupPolicy:
			p.Delete, p.Compact = v.Value&PolicyDelete != 0, v.Value&PolicyCompact != 0
		case DeleteRetentionMillis:
			p.DeleteRetentionMillis = v.Value
		case MinCompactionLagMillis:
			p.MinCompactionLagMillis = v.Value
		case MaxMessageBytes:
			p.MaxMessageBytes = v.Value
		}
	}
	if !p.Delete {
		p.RetentionMillis, p.RetentionBytes = -1, -1
	}
	return p
}
