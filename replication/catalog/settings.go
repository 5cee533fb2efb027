package catalog

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"iter"
	"math"
	"strconv"
	"strings"

	"github.com/zue-log/zue/replication/internal/field"
)

// settings is an encoded list of topic configs. It holds either a topic's overrides, or a change that sets some configs
// and removes others. The zero value is the empty list.
type settings struct {
	encoded string // as in the log, without the count. The values are normalized, so equal settings have equal bytes.
}

// longValue is the length byte of a value that is longer than MaxValue. Two more bytes then have the length.
const longValue = 0xff

// all returns the settings in ascending order.
func (s settings) all() iter.Seq[SettingValue] {
	return func(yield func(SettingValue) bool) {
		for rest := s.encoded; rest != ""; {
			// Each setting is a byte with its number, a byte with the value's length plus 1, and the value. A length
			// byte of 0 means that the setting is removed.
			v := SettingValue{Setting: Setting(rest[0]), Op: Unset}
			length := int(rest[1])
			rest = rest[2:]
			if length == longValue {
				length, rest = int(rest[0])+int(rest[1])<<8+1, rest[2:]
			}
			if length > 0 {
				v.Op, v.Value = Set, rest[:length-1]
			}
			if !yield(v) {
				return
			}
			rest = rest[len(v.Value):]
		}
	}
}

// public returns the settings that clients can see, in ascending order. It omits the hidden ones, which store the state
// of an import or of compaction, and the replication factor.
func (s settings) public() iter.Seq[SettingValue] {
	return func(yield func(SettingValue) bool) {
		for v := range s.all() {
			if v.Setting.public() && !yield(v) {
				return
			}
		}
	}
}

// number returns the value of a numeric setting, or 0 if it is not set.
func (s settings) number(setting Setting) int64 {
	n, _ := strconv.ParseInt(s.value(setting), 10, 64) // stored values are always valid
	return n
}

// value returns the value of a setting, or "" if it is not set.
func (s settings) value(setting Setting) string {
	for v := range s.all() {
		if v.Setting == setting {
			return v.Value
		}
	}
	return ""
}

// settingTable holds decoded topic settings, indexed by [Setting]. The elements for missing settings are zero.
type settingTable [lastSetting + 1]SettingValue

// has reports whether the table contains a value or a removal for the setting.
func (t *settingTable) has(s Setting) bool { return t[s].Setting != 0 }

// table decodes the settings into an array that is indexed by [Setting]. The elements for unset settings are zero.
func (s settings) table() (t settingTable) {
	for v := range s.all() {
		t[v.Setting] = v
	}
	return t
}

// settings encodes the table in the compact form that the log stores. Each setting becomes its number, the length of
// its value plus 1, and the value. A length byte of 0 means that the setting is removed.
func (t *settingTable) settings() settings {
	var encoded []byte
	for _, v := range t {
		switch {
		case v.Setting == 0: // absent
		case v.Op == Unset:
			encoded = append(encoded, byte(v.Setting), 0)
		case len(v.Value) > MaxValue:
			encoded = binary.LittleEndian.AppendUint16(append(encoded, byte(v.Setting), longValue), uint16(len(v.Value)))
			encoded = append(encoded, v.Value...)
		default:
			encoded = append(append(encoded, byte(v.Setting), byte(len(v.Value)+1)), v.Value...)
		}
	}
	return settings{string(encoded)}
}

// resolve validates the settings in ch for a topic whose current settings are s, and reduces them to the plain
// assignments and removals that the log stores. hasObjects says whether the topic has records in tiered storage.
func (s settings) resolve(ch *Change, hasObjects bool, defaults Policy) (settings, error) {
	if len(ch.Settings) == 0 && ch.Op != Replace && !ch.Import && ch.ReplicationFactor == 0 {
		return settings{}, nil
	}
	var change settingTable
	old := s.table()
	for _, v := range ch.Settings {
		v, err := old.resolveValue(v, defaults)
		if err != nil {
			return settings{}, err
		}
		if change.has(v.Setting) {
			return settings{}, settingError(fmt.Sprintf("%s occurs twice", v.Setting))
		}
		change[v.Setting] = v
	}
	// The beginning and the end of an import from Kafka are stored as hidden settings.
	if err := change.setImport(ch, &old); err != nil {
		return settings{}, err
	}
	if ch.ReplicationFactor > 0 {
		change[replicationFactor] = replicationFactor.withNumber(uint64(ch.ReplicationFactor))
	}
	// Replace removes every setting that the request does not mention, except for those that cannot change, and
	// the protection, which only a request that names it turns off.
	for v := range s.public() {
		stays := v.Setting == Storage || v.Setting == ScheduleEnable || v.Setting == DeletionProtection
		if ch.Op == Replace && !change.has(v.Setting) && !stays {
			change[v.Setting] = SettingValue{Setting: v.Setting, Op: Unset}
		}
	}
	result := s.with(change.settings())
	wasTiered := hasObjects || s.tiering().Enabled
	return change.settings(), cmp.Or(result.checkLags(), result.checkTiering(wasTiered, defaults))
}

// resolveValue validates a client's change of one setting, for a topic whose current settings are t. It turns an Append
// or a Subtract into a Set of the resulting list.
func (t *settingTable) resolveValue(v SettingValue, defaults Policy) (SettingValue, error) {
	if !v.Setting.public() { // clients must not change the hidden settings
		return v, settingError(fmt.Sprintf("unknown operation %d or setting %d", v.Op, v.Setting))
	}
	v, err := v.Normalize()
	if err != nil || v.Op == Set || v.Op == Unset {
		return v, err
	}
	oldList := defaults.Default(v.Setting)
	if t.has(v.Setting) {
		oldList = t[v.Setting].Value
	}
	return v.edit(oldList)
}

// checkLags refuses a max.compaction.lag.ms below min.compaction.lag.ms, as Kafka does. If the topic sets no maximum,
// the check assumes Kafka's default, which is unlimited, rather than this server's default.
func (s settings) checkLags() error {
	p := s.policy(Policy{MaxCompactionLagMillis: math.MaxInt64})
	if p.MinCompactionLagMillis > p.MaxCompactionLagMillis {
		return settingError(fmt.Sprintf("%s=%d: must be at most %s, which is %d",
			MinCompactionLagMillis, p.MinCompactionLagMillis, MaxCompactionLagMillis, p.MaxCompactionLagMillis))
	}
	return nil
}

// with returns the settings after a change.
func (s settings) with(change settings) settings {
	if change == (settings{}) {
		return s
	}
	t := s.table()
	for v := range change.all() {
		t[v.Setting] = v
		if v.Op == Unset {
			t[v.Setting] = SettingValue{}
		}
	}
	return t.settings()
}

// appendTo appends the settings to the body of a control entry.
func (s settings) appendTo(dst []byte) []byte {
	count := byte(0)
	for range s.all() {
		count++
	}
	return append(append(dst, count), s.encoded...)
}

// readSettings decodes topic settings from a log entry. They must be valid, normalized, and sorted by their numbers.
func readSettings(d *field.Reader) settings {
	n := d.Byte()
	if n == 0 {
		return settings{}
	}
	var t settingTable
	for last := Setting(0); n > 0 && !d.Failed(); n-- {
		v := SettingValue{Setting: Setting(d.Byte()), Op: Unset}
		// The byte holds the value's length plus 1, or 0 if the setting is removed.
		length := d.Byte()
		if length == longValue {
			v.Op, v.Value = Set, string(d.Bytes(uint64(d.Uint16())))
		} else if length > 0 {
			v.Op, v.Value = Set, string(d.Bytes(uint64(length-1)))
		}
		wrongForm := (length == longValue) != (len(v.Value) > MaxValue)
		if normal, err := v.Normalize(); err != nil || normal != v || v.Setting <= last || wrongForm {
			d.Fail("invalid setting")
			break
		}
		t[v.Setting] = v
		last = v.Setting
	}
	return t.settings()
}

// unsets reports whether a change removes a setting.
func (s settings) unsets() bool {
	for v := range s.all() {
		if v.Op == Unset {
			return true
		}
	}
	return false
}

// Policy holds the effective, parsed settings of a topic: which records it accepts, and how long it keeps them.
type Policy struct {
	// RetentionMillis and RetentionBytes are -1 if there is no limit, which is always the case if Delete is false.
	RetentionMillis, RetentionBytes int64
	Delete, Compact                 bool
	LogAppendTime                   bool  // the leader sets the timestamps
	DeleteRetentionMillis           int64 // how long compaction keeps tombstones
	MinCompactionLagMillis          int64 // how long compaction keeps all records
	MaxCompactionLagMillis          int64 // how long a record may stay after a later one with its key
	// SegmentMillis is how long records may stay on disk after retention, a trim or a deletion has removed them.
	SegmentMillis               int64
	MaxMessageBytes             int64 // maximum length of a batch
	MaxDecompressedMessageBytes int64 // maximum length of a record in a compressed batch
	// How far a producer's timestamps may be before and after the leader's clock.
	TimestampBeforeMillis, TimestampAfterMillis int64
	// Tiering holds the settings for tiered storage. The server's defaults do not apply to it or to the next fields.
	Tiering Tiering
	// ValidateKeys and ValidateValues demand the id of a schema in each key or value. The server enforces that.
	ValidateKeys, ValidateValues bool
	// Direct says that Kafka's producers write the topic's batches to the bucket, and the log has only stubs for them.
	Direct bool
	// ReplicationFactor is the number of replicas that a Kafka client has asked for, or 0. All voters store the topic
	// in any case.
	ReplicationFactor uint16
	// Importing says that the topic is being imported from Kafka, and accepts no other batches. ImportEnd is the
	// offset, counted across all partitions, at which the import was finished, or 0.
	Importing bool
	ImportEnd uint64
}

// DefaultPolicy keeps all records forever.
var DefaultPolicy = func() (p Policy) {
	for s := range lastSetting + 1 {
		if s.public() {
			info := &settingInfos[s]
			p.set(s, cmp.Or(info.zueDefault, info.kafkaDefault))
		}
	}
	return p
}()

// set stores a valid value of a setting. It does nothing for the settings of [Tiering], and those without an effect.
func (p *Policy) set(s Setting, value string) {
	switch info := &settingInfos[s]; {
	case info.number != nil:
		n, _ := strconv.ParseInt(value, 10, 64)
		*info.number(p) = max(n, -1) // each negative retention.bytes means no limit
	case info.apply != nil:
		info.apply(p, value)
	}
}

func (p *Policy) setCleanup(value string) {
	p.Delete, p.Compact = strings.Contains(value, "delete"), strings.Contains(value, "compact")
}

// cleanup returns the value of cleanup.policy.
func (p *Policy) cleanup() string {
	switch {
	case p.Compact && p.Delete:
		return "compact,delete"
	case p.Compact:
		return "compact"
	case p.Delete:
		return "delete"
	}
	return ""
}

// timestampType returns the value of message.timestamp.type.
func (p *Policy) timestampType() string {
	if p.LogAppendTime {
		return logAppendTime
	}
	return "CreateTime"
}

// Default returns the default value of a setting as text, given that p is the default policy. The setting must exist.
func (p Policy) Default(s Setting) string {
	switch info := &settingInfos[s]; {
	case info.number != nil:
		return strconv.FormatInt(*info.number(&p), 10)
	case info.format != nil:
		return info.format(&p)
	}
	return s.KafkaDefault()
}

// policy returns the policy of a topic with these settings.
func (s settings) policy(defaults Policy) Policy {
	p := defaults
	p.Tiering = s.tiering()
	for v := range s.all() {
		p.set(v.Setting, v.Value)
	}
	if !p.Delete {
		p.RetentionMillis, p.RetentionBytes = -1, -1
	}
	if p.Direct {
		p.RetentionBytes = -1 // the server's default protects the disks, and the records are not there
	}
	return p
}
