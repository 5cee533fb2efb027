package catalog

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func set(s Setting, value string) SettingValue { return SettingValue{Setting: s, Value: value} }
func unset(s Setting) SettingValue             { return SettingValue{Setting: s, Op: Unset} }

func retentionBytes(p *Policy) int64 { return p.RetentionBytes }

func settingsOf(values ...SettingValue) settings {
	var t settingTable
	for _, v := range values {
		t[v.Setting] = v
	}
	return t.settings()
}

func TestNormalize(t *testing.T) {
	const replicas = "leader.replication.throttled.replicas"
	for _, test := range []struct{ name, value, want, err string }{
		{"retention.ms", " +0604800000\n", "604800000", ""},
		{"retention.bytes", "-5", "-5", ""},
		{"cleanup.policy", "delete , compact,delete", "delete,compact", ""},
		{"cleanup.policy", " ", "", ""},
		{"preallocate", "TRUE", "true", ""},
		{"min.cleanable.dirty.ratio", "1", "1.0", ""},
		{"min.cleanable.dirty.ratio", ".010f", "0.01", ""},
		{"min.cleanable.dirty.ratio", "0.0001", "1.0E-4", ""},
		{"compression.gzip.level", "-1", "-1", ""},
		{replicas, "0:1, 0:2", "0:1,0:2", ""},
		{replicas, "*", "*", ""},
		{"retention.ms", "-2", "", "retention.ms=-2: must be a number of at least 0, or -1 for no limit"},
		{"retention.ms", "7d", "", "retention.ms=7d: must be a number of at least 0, or -1 for no limit"},
		{"cleanup.policy", "delete,", "", "cleanup.policy=delete,: must be delete, compact or compact,delete"},
		{"delete.retention.ms", "-1", "", "delete.retention.ms=-1: must be a number of at least 0"},
		{"max.message.bytes", "2147483648", "", "max.message.bytes=2147483648: must be a number from 0 to 2147483647"},
		{"compression.gzip.level", "0", "", "compression.gzip.level=0: must be a number from 1 to 9"},
		{"max.compaction.lag.ms", "0", "", "max.compaction.lag.ms=0: must be a number of at least 1"},
		{"remote.storage.enable", "TRUE", "true", ""},
		{replicas, "*,0:1", "", replicas + "=*,0:1: must be *, or a list such as 0:1,0:2 of partitions and nodes"},
		{replicas, strings.Repeat("0:1,", 30), "", replicas + " has 120 bytes: must have at most 100"},
	} {
		s, err := FindSetting(test.name)
		require.NoError(t, err)
		got, err := set(s, test.value).Normalize()
		if test.err != "" {
			require.ErrorIs(t, err, ErrSetting)
			require.EqualError(t, err, test.err)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, set(s, test.want), got)
	}
	_, err := FindSetting("")
	require.ErrorIs(t, err, ErrSetting)
}

// TestLargestSettings gives a topic all settings with long values. They survive a checkpoint, and count in its size.
func TestLargestSettings(t *testing.T) {
	var all []SettingValue
	for s := Setting(1); s <= NumSettings; s++ {
		longest := s.KafkaDefault()
		for _, value := range []string{
			forever, "2147483639", "1.2345678901234567E-300", strings.Repeat("0:1,", MaxValue/4),
		} {
			if v, err := set(s, value).Normalize(); err == nil && len(v.Value) > len(longest) {
				longest = v.Value
			}
		}
		all = append(all, set(s, longest))
	}
	name := strings.Repeat("n", MaxName)
	require.Less(t, len(appendChange(nil, &loggedChange{Create, name, 1, settingsOf(all...), ""})), maxChangeBytes)

	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, name, 2, all))
	change(t, c, changeOf(Grow, name, 3, nil))
	require.Equal(t, len(settingsOf(all...).encoded), c.topics.policies.encodedBytes)
	body, _ := c.CheckpointPart(true, 1<<20)
	p, err := parsePart(body)
	require.NoError(t, err)
	require.Equal(t, all, slices.Collect(p.topics[1].settings.all()))
	change(t, c, changeOf(Delete, name, 0, nil))
	require.Zero(t, c.topics.policies.encodedBytes)
}

func TestAlter(t *testing.T) {
	defaults := DefaultPolicy
	defaults.RetentionBytes = 90
	c := New(20, defaults)
	change(t, c, changeOf(Create, "a", 1, []SettingValue{set(RetentionMillis, "5"), unset(RetentionBytes)}),
		changeOf(Create, "b", 1, nil))
	for _, test := range []struct {
		changes []SettingValue
		text    string // of the error
	}{
		{nil, ""},
		{[]SettingValue{set(RetentionMillis, "05"), unset(CleanupPolicy)}, ""},
		{[]SettingValue{set(RetentionMillis, "5"), set(RetentionMillis, "6")}, "retention.ms occurs twice"},
		{[]SettingValue{set(RetentionMillis, "-5")},
			"retention.ms=-5: must be a number of at least 0, or -1 for no limit"},
		{[]SettingValue{{CleanupPolicy, "other", Append}},
			"cleanup.policy=delete,other: must be delete, compact or compact,delete"},
		{[]SettingValue{{RetentionMillis, "5", Subtract}}, "retention.ms is not a list: it can only be set or removed"},
		{[]SettingValue{set(NumSettings+1, "0")}, "unknown operation 0 or setting 38"},
		{[]SettingValue{set(0, "0")}, "unknown operation 0 or setting 0"},
	} {
		body, errs := c.Change([]Change{changeOf(Alter, "a", 0, test.changes)})
		require.Nil(t, body, "nothing changes")
		if test.text == "" {
			require.NoError(t, errs[0])
			continue
		}
		require.ErrorIs(t, errs[0], ErrInvalid)
		require.EqualError(t, errs[0], test.text)
	}
	e := appendTo(t, c, 0, 0, 1, 1, 2)
	c.Commit(e.Index)
	require.Equal(t, []uint32{0, 1}, c.Reader().Oversized(retentionBytes), "they have two batches")
	change(t, c, changeOf(Alter, "a", 0, []SettingValue{set(CleanupPolicy, "compact")}),
		changeOf(Alter, "b", 0, []SettingValue{set(RetentionBytes, "10")}))
	require.Equal(t, []uint32{0, 2}, c.Reader().Oversized(retentionBytes), "compaction alone has no limit")
	p, _, _ := c.Reader().Policy(1)
	want := DefaultPolicy
	want.Delete, want.Compact = false, true
	require.Equal(t, want, p)
	_, exists := c.Reader().Settings("c")
	require.False(t, exists)
	_, _, exists = c.Reader().Policy(3)
	require.False(t, exists)
}

func changeOf(op Op, name string, partitions uint32, values []SettingValue) Change {
	return Change{Op: op, Name: name, Partitions: partitions, Settings: values}
}

// TestDeleteByID checks that a change for a deleted topic does not hit its successor.
func TestDeleteByID(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, "a", 1, nil))
	old, _ := c.Reader().Lookup("a")
	deletion := Change{Op: Delete, Name: "a", ID: c.Reader().TopicID(old)}
	change(t, c, deletion)
	change(t, c, changeOf(Create, "a", 1, nil))
	require.ErrorIs(t, c.Reader().Check([]Change{deletion})[0], ErrOtherID)
}

func TestLogAppendTime(t *testing.T) {
	want := DefaultPolicy
	want.LogAppendTime = true
	require.Equal(t, want, settingsOf(set(TimestampType, "LogAppendTime")).policy(DefaultPolicy))
}

// A list of empty elements has the most elements for its length. It must be refused, and not cut off, when it is too
// long.
func TestLongestList(t *testing.T) {
	replicas, err := FindSetting("leader.replication.throttled.replicas")
	require.NoError(t, err)
	longest := set(replicas, strings.Repeat(",", MaxValue))
	normal, err := set(replicas, strings.Repeat(" ,", MaxValue)).Normalize()
	require.NoError(t, err)
	require.Equal(t, longest, normal)
	_, err = set(replicas, longest.Value+",0:1").Normalize()
	require.ErrorIs(t, err, ErrSetting)
}

func TestInvalidRatio(t *testing.T) {
	ratio, err := FindSetting("min.cleanable.dirty.ratio")
	require.NoError(t, err)
	for _, value := range []string{"half", "NaN", "-0.1", "1.1"} {
		_, err := set(ratio, value).Normalize()
		require.ErrorIs(t, err, ErrSetting, value)
	}
}

func TestRetentionOfZeroBytes(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, changeOf(Create, "a", 2, []SettingValue{set(RetentionBytes, "0")}))
	c.Commit(appendTo(t, c, 0, 2).Index)
	require.Equal(t, []uint32{2}, c.Reader().Oversized(retentionBytes))
	require.True(t, c.Reader().HasSetting(2, RetentionBytes))
	require.False(t, c.Reader().HasSetting(2, RetentionMillis))
	require.Equal(t, []uint32{0, 2}, c.Reader().Oversized(func(*Policy) int64 { return 0 }), "also as the default")
}

func TestReplicationFactor(t *testing.T) {
	c := New(20, DefaultPolicy)
	creation := Change{Op: Create, Name: "a", Partitions: 1, ReplicationFactor: 3}
	require.ErrorIs(t, c.Reader().Check([]Change{creation})[0], ErrLevel)
	applyControl(t, c, EncodeLevel(SafeDefaultsLevel))
	requireFactor := func(want uint16) {
		t.Helper()
		p, _, _ := c.Reader().Policy(2)
		require.Equal(t, want, p.ReplicationFactor)
	}
	change(t, c, creation)
	change(t, c, changeOf(Grow, "a", 2, nil))
	change(t, c, changeOf(Replace, "a", 0, []SettingValue{set(RetentionMillis, "5")}))
	requireFactor(3)
	change(t, c, Change{Op: Alter, Name: "a", ReplicationFactor: 1})
	requireFactor(1)

	visible, _ := c.Reader().Settings("a")
	require.Equal(t, []SettingValue{set(RetentionMillis, "5")}, visible)
	require.ErrorIs(t, c.Reader().Check([]Change{changeOf(Alter, "a", 0, []SettingValue{set(replicationFactor, "2")})})[0], ErrSetting)
	body, _ := c.CheckpointPart(true, 1<<20)
	p, err := parsePart(body)
	require.NoError(t, err)
	require.EqualValues(t, 1, p.topics[0].settings.policy(DefaultPolicy).ReplicationFactor)
}
