package catalog

import (
	"cmp"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/internal/field"
)

// controlConfig is the type byte of the log entry that replaces the [Config]. It needs [SafeDefaultsLevel].
var controlConfig = defineControl(0x1f)

// ConfigKey identifies a setting of the whole cluster. The numbers are stored in the log, so they must never change.
type ConfigKey uint8

// The settings of the cluster. Times are in milliseconds, and booleans are 0 or 1. For the first three settings, 0
// means no limit.
const (
	RetentionAge ConfigKey = iota + 1
	RetentionSize
	OffsetsRetention
	TransactionalIDRetention
	SegmentAge
	MaxCompactionLag
	MaxDowntime
	PartitionLimit
	BucketInterval
	BucketKeep
	AutoCreateTopics
	DefaultPartitions
	MaxTransactionTimeout
	SpreadReplays
	SlowRequestThreshold

	numConfigKeys // one more than the highest key
)

// ConfigState says whether a setting of the cluster has a stored value, and whether that applies.
type ConfigState uint8

// The states of a setting.
const (
	NotStored ConfigState = iota // each node uses its own configuration
	Stored
	Suspended // the log was restored, so the value is 0 until it is stored again
)

// Config holds the settings that are stored in the log, which override the configuration of each node. See
// docs/internals/cluster-settings.md.
type Config struct {
	states [numConfigKeys]ConfigState
	values [numConfigKeys]int64
}

// Stored returns the stored value of a setting, even if it is suspended.
func (c *Config) Stored(key ConfigKey) (int64, ConfigState) { return c.values[key], c.states[key] }

// Overrides reports whether the nodes' own values of a setting do not apply.
func (c *Config) Overrides(key ConfigKey) bool { return c.states[key] != NotStored }

// Value returns the value that applies on a node whose own value is given.
func (c *Config) Value(key ConfigKey, own int64) int64 {
	switch c.states[key] {
	case NotStored:
		return own
	case Suspended:
		return 0
	}
	return c.values[key]
}

// Duration is like [Config.Value], for a time.
func (c *Config) Duration(key ConfigKey, own time.Duration) time.Duration {
	if !c.Overrides(key) {
		return own
	}
	return time.Duration(min(c.Value(key, 0), math.MaxInt64/int64(time.Millisecond))) * time.Millisecond
}

// policy returns the defaults of topics that apply on a node whose own defaults are given.
func (c *Config) policy(own Policy) Policy {
	if c.Overrides(RetentionAge) {
		own.RetentionMillis = cmp.Or(c.Value(RetentionAge, 0), -1)
	}
	if c.Overrides(RetentionSize) {
		own.RetentionBytes = cmp.Or(c.Value(RetentionSize, 0), -1)
	}
	own.SegmentMillis = c.Value(SegmentAge, own.SegmentMillis)
	own.MaxCompactionLagMillis = c.Value(MaxCompactionLag, own.MaxCompactionLagMillis)
	return own
}

// Retention returns the limits that apply on a node whose own limits are given.
func (c *Config) Retention(own DefaultRetention) DefaultRetention {
	value := func(key ConfigKey, own uint64) uint64 { return uint64(c.Value(key, int64(own))) }
	return DefaultRetention{
		Millis: value(RetentionAge, own.Millis), Bytes: value(RetentionSize, own.Bytes),
		OffsetsMillis:         value(OffsetsRetention, own.OffsetsMillis),
		TransactionalIDMillis: value(TransactionalIDRetention, own.TransactionalIDMillis),
	}
}

// encode returns the body of the control entry that stores c.
func (c *Config) encode() []byte {
	body := []byte{controlConfig}
	for key, state := range c.states {
		if state != NotStored {
			body = field.AppendUvarints(body, uint64(key), uint64(state), uint64(c.values[key]))
		}
	}
	return body
}

// parseConfig decodes the body of a control entry that stores the settings of the cluster.
func parseConfig(body []byte) (c Config, err error) {
	d := field.NewReader(body[1:])
	for last := uint64(0); d.Len() > 0 && !d.Failed(); {
		key := d.UvarintUpTo(uint64(numConfigKeys - 1))
		state := ConfigState(d.UvarintUpTo(uint64(Suspended)))
		value := int64(d.UvarintUpTo(math.MaxInt64))
		if key <= last || state == NotStored || d.Failed() {
			d.Fail("invalid setting")
			break
		}
		c.states[key], c.values[key], last = state, value, key
	}
	if d.Failed() {
		return Config{}, fmt.Errorf("%w: settings of the cluster", ErrMalformed)
	}
	return c, nil
}

// ChangeConfig proposes to store settings of the cluster, or to remove those whose value is nil. The caller must have
// checked that the values make sense. The proposal fails with [ErrLevel] below [SafeDefaultsLevel].
func ChangeConfig(changes map[ConfigKey]*int64) *Proposal {
	return &Proposal{Conditional: true, encode: func(c *Catalog, _ Leader) ([]byte, error) {
		if err := c.log.state.committed.level.Require(SafeDefaultsLevel, "a stored setting"); err != nil {
			return nil, err
		}
		next := *c.config.latest()
		for key, value := range changes {
			switch {
			case key == 0 || key >= numConfigKeys || value != nil && *value < 0:
				return nil, settingError(fmt.Sprintf("invalid setting %d of the cluster", key))
			case value == nil:
				next.states[key], next.values[key] = NotStored, 0
			default:
				next.states[key], next.values[key] = Stored, *value
			}
		}
		return next.encode(), nil
	}}
}

// configTable is the part of the catalog that has the [Config].
type configTable struct {
	versioned[Config]
	published atomic.Pointer[Config] // a copy of the committed value, for readers that take no lock

	topics *topicTable
	// What this node is configured with.
	ownDefaults      Policy
	ownMaxPartitions int
}

func (t *configTable) reset(*origin) {
	t.versioned = versioned[Config]{}
	t.publish()
}

func (t *configTable) add(e *entry) error {
	if e.controlType != controlConfig {
		return nil
	}
	next, err := parseConfig(e.Body)
	if err == nil && next != *t.latest() { // a checkpoint only repeats it
		*t.change(e) = next
		t.topics.counters.change(e).settingsIndex = e.Index // the defaults of topics may change
	}
	return err
}

func (t *configTable) commit(index uint64) {
	if q := &t.pending.queue; q.len() > 0 && q.front().index <= index {
		t.versioned.commit(index)
		t.publish()
	}
}

// publish applies the committed settings. The caller holds the lock.
func (t *configTable) publish() {
	t.published.Store(new(t.committed))
	t.topics.policies.setDefaults(t.committed.policy(t.ownDefaults))
	t.topics.limit.maxPartitions = int(t.committed.Value(PartitionLimit, int64(t.ownMaxPartitions)))
}

// checkpoint repeats the settings in an entry that follows the checkpoint's first part.
func (t *configTable) checkpoint(d *checkpointDraft) {
	if d.isFirstPart() && *t.latest() != (Config{}) {
		// The settings may change before the entry is written.
		d.attachments = append(d.attachments, func(int) ([]byte, bool) { return t.latest().encode(), true })
	}
}

// checkpointBytes returns 0, because the table adds only a few numbers to a checkpoint.
func (t *configTable) checkpointBytes() int { return 0 }

// NoteRestore must follow [Catalog.Rebootstrap] if the log comes from a backup. It suspends the stored settings that
// would delete what was just rescued. It also ends the wait of hidden topics, because a later purge may have removed
// some of their records from the backup.
func (c *Catalog) NoteRestore() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, key := range []ConfigKey{RetentionAge, RetentionSize, OffsetsRetention} {
		if c.config.committed.values[key] > 0 {
			c.config.committed.states[key] = Suspended
		}
	}
	c.config.publish()
	renamer{&c.topics}.endWaits()
}

// Config returns the committed settings of the cluster, which the caller must not modify. It takes no lock. While the
// catalog is still loading, the result may be missing settings.
func (r *Reader) Config() *Config { return r.config.published.Load() }
