package catalog

import (
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Setting identifies a topic config. Names and allowed values are those of Kafka 4.4. The numbers are stored in the
// log, so they must never change.
type Setting uint8

// The topic settings that the code refers to. Kafka's other settings, which fill the gaps in the numbering, are stored
// but have no effect. All of the following except MinInSyncReplicas are parsed into a [Policy].
const (
	RetentionMillis Setting = iota + 1
	RetentionBytes
	CleanupPolicy
	DeleteRetentionMillis
	MinCompactionLagMillis
	MaxMessageBytes
	TimestampType
	TimestampBeforeMillis
	TimestampAfterMillis
	MaxDecompressedMessageBytes
	MinInSyncReplicas
	MaxCompactionLagMillis
	RemoteStorage
	SegmentBytes          Setting = 18
	SegmentMillis         Setting = 19
	LocalRetentionMillis  Setting = 31
	LocalRetentionBytes   Setting = 32
	RemoteCopyDisable     Setting = 33
	RemoteDeleteOnDisable Setting = 34
)

// NumSettings is the number of Kafka's topic settings. They are numbered from 1.
const NumSettings = 37

// Hidden settings, which clients can neither see nor set. They store the state of a topic's import from Kafka, and when
// its compaction was turned on and off.
const (
	// importSource says where the topic is or was imported from.
	importSource Setting = NumSettings + 1 + iota
	// importEnd is the offset, counted across all partitions, at which the import was finished.
	importEnd
	// compactedSince is the index of the log entry that last turned compaction on.
	compactedSince
	// frozenTombstones is the entry index up to which tombstones could be removed when compaction was turned off.
	frozenTombstones
)

// Confluent's settings, with which a topic demands that keys or values carry the id of a schema.
const (
	KeySchemaValidation Setting = frozenTombstones + 1 + iota
	ValueSchemaValidation
)

// Storage is Zue's setting for where a topic's batches are written: to the log, or directly to the bucket.
const Storage Setting = ValueSchemaValidation + 1

// replicationFactor is a hidden setting, which only [Change.ReplicationFactor] sets. It needs [SafeDefaultsLevel].
const replicationFactor Setting = Storage + 1

// DeletionProtection is Zue's setting that keeps clients from deleting or trimming a topic. It needs
// [SafeDefaultsLevel].
const DeletionProtection Setting = replicationFactor + 1

// Hidden settings of topics that were deleted so that they can be undeleted. They need [SafeDefaultsLevel].
const (
	// hiddenAt is the time of the deletion, in milliseconds since 1970. Only hidden topics have it.
	hiddenAt Setting = DeletionProtection + 1 + iota
	// renames counts how often the topic was undeleted under another name.
	renames
)

// The settings of schedule topics, which need [SafeDefaultsLevel]. Only the first one is not hidden.
const (
	// ScheduleEnable makes a new topic a schedule topic.
	ScheduleEnable Setting = renames + 1 + iota
	// These store the fields of a [Schedule].
	scheduleTarget
	scheduleAuthor
	schedulePaused
)

// MaxValue is the maximum length of a value that clients can set, in bytes. Only lists of replicas can reach it.
const MaxValue = 100

// ValueType is the type of a setting's values.
type ValueType uint8

// Types of values.
const (
	Boolean ValueType = iota + 1
	Word              // one of a few words
	Int32
	Int64
	Ratio // from 0 to 1
	List  // with commas between its elements
)

const (
	logAppendTime  = "LogAppendTime"   // a value of message.timestamp.type
	maxRecordBytes = math.MaxInt32 - 8 // Kafka's upper limit for max.decompressed.message.bytes
)

// FindSetting returns the setting with a name. The error wraps [ErrSetting].
func FindSetting(name string) (Setting, error) {
	for s := range lastSetting + 1 {
		if s.public() && settingInfos[s].name == name {
			return s, nil
		}
	}
	return 0, settingError(fmt.Sprintf(
		"unknown setting %.100q: topics have the settings of Kafka 4.4, such as retention.ms and cleanup.policy", name))
}

// valid reports whether the setting exists.
func (s Setting) valid() bool { return s >= 1 && s <= lastSetting }

// public reports whether the setting exists, and is not hidden from clients.
func (s Setting) public() bool { return s.valid() && !settingInfos[s].hidden }

// withNumber returns a change that sets the setting to n.
func (s Setting) withNumber(n uint64) SettingValue {
	return SettingValue{Setting: s, Value: strconv.FormatUint(n, 10)}
}

// String returns the name of the setting.
func (s Setting) String() string {
	if !s.valid() {
		return fmt.Sprintf("setting %d", uint8(s))
	}
	return settingInfos[s].name
}

// Type returns the type of the setting, which must exist.
func (s Setting) Type() ValueType { return settingInfos[s].values.kind }

// KafkaDefault returns Kafka's default for the setting, which must exist. [Policy.Default] returns Zue's.
func (s Setting) KafkaDefault() string { return settingInfos[s].kafkaDefault }

// Allowed describes the values of the setting, which must exist: "a number from 1 to 9".
func (s Setting) Allowed() string { return settingInfos[s].allowed() }

// InPolicy reports whether the setting is parsed into a [Policy], which decides what records a topic accepts and how
// long it keeps them. The catalog only stores the other settings.
func (s Setting) InPolicy() bool {
	if !s.public() {
		return false
	}
	info := &settingInfos[s]
	return info.number != nil || info.apply != nil || info.inTiering
}

// BrokerName returns the setting of Kafka's brokers that provides the default of the setting, which must exist, or "".
func (s Setting) BrokerName() string { return settingInfos[s].brokerName }

// Meaning explains the setting, which must exist. It is empty if Zue only stores the setting, and there is nothing more
// to say about that.
func (s Setting) Meaning() string { return settingInfos[s].meaning }

// MeaningOf explains a value of the setting that does not stand for a duration or a size, and returns "" for the
// others.
func (s Setting) MeaningOf(value string) string { return settingInfos[s].special[value] }

// Doc returns the meaning, followed by the special values, as in "Records are removed ... -1: no limit."
func (s Setting) Doc() string {
	text := s.Meaning()
	for _, value := range slices.Sorted(maps.Keys(settingInfos[s].special)) {
		text += " " + value + ": " + s.MeaningOf(value) + "."
	}
	return text
}

// ExtraSettings returns the settings that clients can use, although Apache Kafka does not have them.
func ExtraSettings() (extra []Setting) {
	for s := Setting(NumSettings + 1); s <= lastSetting; s++ {
		if s.public() {
			extra = append(extra, s)
		}
	}
	return extra
}

// settingError is an error about a setting. It wraps [ErrSetting].
type settingError string

func (e settingError) Error() string { return string(e) }
func (e settingError) Unwrap() error { return ErrSetting }

// normalize validates a value as Kafka does, and returns it in the form that Kafka's DescribeConfigs would.
func (s Setting) normalize(value string) (string, error) {
	if s == scheduleAuthor && len(value) <= maxAuthor { // the catalog does not interpret it
		return value, nil
	}
	info := &settingInfos[s]
	normal, ok := info.parse(trim(value))
	switch {
	case !ok:
		return "", settingError(fmt.Sprintf("%s=%.100s: must be %s", s, value, info.allowed()))
	case len(normal) > MaxValue:
		return "", settingError(fmt.Sprintf("%s has %d bytes: must have at most %d", s, len(normal), MaxValue))
	}
	return normal, nil
}

// trim removes what Java's String.trim removes.
func trim(text string) string { return strings.TrimFunc(text, func(r rune) bool { return r <= ' ' }) }

// parse returns the normal form of a trimmed value, and whether the value is valid.
func (info *settingInfo) parse(value string) (normal string, ok bool) {
	switch info.values.kind {
	case Boolean:
		normal = strings.ToLower(value)
		return normal, normal == "true" || normal == "false"
	case Word:
		words := info.values.words
		return value, slices.Contains(words, value) || words == nil && anyWord.MatchString(value)
	case Ratio:
		return parseRatio(value)
	case List:
		return info.parseList(value)
	}
	n, err := strconv.ParseInt(value, 10, 64)
	normal = strconv.FormatInt(n, 10)
	// The default is always allowed, because gzip's default level is outside its range.
	return normal, err == nil && (info.values.min <= n && n <= info.values.max || normal == info.kafkaDefault)
}

// parseRatio parses a number from 0 to 1, and returns it formatted as Java would print it.
func parseRatio(value string) (normal string, ok bool) {
	// Java accepts a type suffix, as in "0.5f".
	if last := len(value) - 1; last > 0 && strings.IndexByte("fFdD", value[last]) >= 0 {
		value = value[:last]
	}
	ratio, err := strconv.ParseFloat(value, 64)
	if err != nil || math.IsNaN(ratio) || ratio < 0 || ratio > 1 {
		return "", false
	}
	digits, exponent := strconv.FormatFloat(ratio, 'f', -1, 64), ""
	if ratio > 0 && ratio < 0.001 { // Java prints 0.0005 as "5.0E-4"
		digits, exponent, _ = strings.Cut(strconv.FormatFloat(ratio, 'E', -1, 64), "E-")
		exponent = "E-" + strings.TrimPrefix(exponent, "0")
	}
	if !strings.Contains(digits, ".") {
		digits += ".0"
	}
	return digits + exponent, true
}

var (
	replicaList = regexp.MustCompile(`^(,*\*,*|(\d+:\d+)?(,(\d+:\d+)?)*)$`) // throttled replicas: "*" or "0:1,0:2"
	anyWord     = regexp.MustCompile(`^[!-~]+$`)                            // printable ASCII without spaces
)

// parseList returns the normal form of a comma-separated value, and whether the value is valid. The elements are either
// words, as in "compact,delete", or replicas, as in "0:1,0:2". A value that is too long passes, so that the caller can
// reject it with a more specific error.
func (info *settingInfo) parseList(value string) (normal string, ok bool) {
	holdsReplicas := info.values.words == nil
	var list []string
	for element := range strings.SplitSeq(value, ",") {
		element = trim(element)
		switch {
		case len(list) > MaxValue:
			return value, true
		case holdsReplicas:
			list = append(list, element)
		case value != "" && !slices.Contains(info.values.words, element):
			return "", false
		case !slices.Contains(list, element):
			list = append(list, element)
		}
	}
	normal = strings.Join(list, ",")
	if holdsReplicas && len(normal) <= MaxValue {
		return normal, replicaList.MatchString(normal)
	}
	return normal, true
}

// allowed describes the values of the setting.
func (info *settingInfo) allowed() string {
	switch {
	case info.values.kind == Boolean:
		return "true or false"
	case info.values.kind == Word && info.values.words == nil:
		return "printable ASCII without spaces"
	case info.values.kind == Word:
		return "one of " + strings.Join(info.values.words, ", ")
	case info.values.kind == Ratio:
		return "a number from 0 to 1"
	case info.values.kind == List && info.values.words == nil:
		return "*, or a list such as 0:1,0:2 of partitions and nodes"
	case info.values.kind == List:
		return "delete, compact or compact,delete"
	case strings.HasPrefix(info.name, "retention."):
		return "a number of at least 0, or -1 for no limit"
	case info.values.max < math.MaxInt64:
		return fmt.Sprintf("a number from %d to %d", info.values.min, info.values.max)
	}
	return fmt.Sprintf("a number of at least %d", info.values.min)
}

// SettingOp says what a change does with the value of a setting.
type SettingOp uint8

// Operations on settings.
const (
	Set      SettingOp = iota
	Unset              // the topic has the default again; the value is ignored
	Append             // adds elements to a list, unless it already has them
	Subtract           // removes elements from a list
)

// SettingValue is a setting with its value, or a change of it.
type SettingValue struct {
	Setting Setting
	Value   string
	Op      SettingOp
}

// Normalize checks a change as far as that is possible without its topic. It returns the change with a value of at most
// [MaxValue] bytes. The error wraps [ErrSetting], and says what is allowed.
func (v SettingValue) Normalize() (_ SettingValue, err error) {
	switch {
	case !v.Setting.valid() || v.Op > Subtract:
		err = settingError(fmt.Sprintf("unknown operation %d or setting %d", v.Op, v.Setting))
	case v.Op == Set:
		v.Value, err = v.Setting.normalize(v.Value)
	case v.Op == Unset:
		v.Value = ""
	case v.Setting.Type() != List:
		err = settingError(fmt.Sprintf("%s is not a list: it can only be set or removed", v.Setting))
	case len(v.Value) > MaxValue:
		err = settingError(fmt.Sprintf("the change of %s has %d bytes: must have at most %d",
			v.Setting, len(v.Value), MaxValue))
	}
	return v, err
}

// edit applies v, an [Append] or a [Subtract], to the comma-separated oldList. It returns the result as a [Set].
func (v SettingValue) edit(oldList string) (SettingValue, error) {
	list := strings.FieldsFunc(oldList, func(r rune) bool { return r == ',' })
	for element := range strings.SplitSeq(strings.TrimRight(v.Value, ","), ",") {
		at := slices.Index(list, trim(element))
		if v.Op == Append && at < 0 {
			list = append(list, trim(element))
		} else if v.Op == Subtract && at >= 0 {
			list = slices.Delete(list, at, at+1)
		}
	}
	return SettingValue{Setting: v.Setting, Value: strings.Join(list, ",")}.Normalize()
}

// UnitOf returns "milliseconds", "bytes" or "" for a setting of topics or groups. Kafka's names end with their unit.
func UnitOf(setting string) string {
	switch {
	case strings.HasSuffix(setting, ".ms"):
		return "milliseconds"
	case strings.HasSuffix(setting, ".bytes"):
		return "bytes"
	}
	return ""
}
