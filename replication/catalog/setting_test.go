package catalog

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseSetting(t *testing.T) {
	for _, test := range []struct {
		name, value string
		want        SettingValue
		text        string // of the error
	}{
		{"retention.ms", "604800000", SettingValue{RetentionMillis, 604_800_000}, ""},
		{"retention.ms", "9223372036854775807", SettingValue{RetentionMillis, math.MaxInt64}, ""},
		{"retention.bytes", "-1", SettingValue{RetentionBytes, -1}, ""},
		{"cleanup.policy", "delete", SettingValue{CleanupPolicy, PolicyDelete}, ""},
		{"cleanup.policy", "compact,delete", SettingValue{CleanupPolicy, PolicyCompact + PolicyDelete}, ""},
		{"delete.retention.ms", "0", SettingValue{DeleteRetentionMillis, 0}, ""},
		{"min.compaction.lag.ms", "", SettingValue{MinCompactionLagMillis, Unset}, ""},
		{"max.message.bytes", "1048588", SettingValue{MaxMessageBytes, 1_048_588}, ""},
		{"retention.ms", "-2", SettingValue{}, "retention.ms=-2: must be a number from 0 on, or -1 for no limit"},
		{"retention.ms", "7d", SettingValue{}, "retention.ms=7d: must be a number from 0 on, or -1 for no limit"},
		{"retention.ms", "-9223372036854775808", SettingValue{}, "retention.ms=-9223372036854775808: must be a number from 0 on, or -1 for no limit"},
		{"cleanup.policy", "3", SettingValue{}, "cleanup.policy=3: must be delete, compact or compact,delete"},
		{"delete.retention.ms", "-1", SettingValue{}, "delete.retention.ms=-1: must be a number from 0 on"},
		{"max.message.bytes", "2147483648", SettingValue{}, "max.message.bytes=2147483648: must be a number from 0 to 2147483647"},
		{"segment.ms", "1", SettingValue{}, `unknown setting "segment.ms": must be one of retention.ms, retention.bytes, cleanup.policy, delete.retention.ms, min.compaction.lag.ms, max.message.bytes`},
	} {
		got, err := ParseSetting(test.name, test.value)
		require.Equal(t, test.want, got)
		if test.text != "" {
			require.ErrorIs(t, err, ErrInvalid)
			require.EqualError(t, err, test.text)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, test.name, got.Setting.String())
		require.Equal(t, test.value, got.Setting.Format(got.Value))
	}
	got, err := ParseSetting("cleanup.policy", "delete,compact")
	require.NoError(t, err)
	require.Equal(t, SettingValue{CleanupPolicy, 3}, got)
	require.Equal(t, "setting 9", Setting(9).String())
	require.Equal(t, "7", Setting(9).Format(7))
	require.Equal(t, "7", CleanupPolicy.Format(7))
}

func TestAlter(t *testing.T) {
	defaults := DefaultPolicy
	defaults.RetentionBytes = 90
	c := New(20, defaults)
	change(t, c, Change{Create, "a", 1, []SettingValue{{RetentionMillis, 5}, {RetentionBytes, Unset}}}, Change{Create, "b", 1, nil})
	for _, test := range []struct {
		changes []SettingValue
		text    string // of the error
	}{
		{nil, ""},
		{[]SettingValue{{RetentionMillis, 5}, {CleanupPolicy, Unset}}, ""},
		{[]SettingValue{{RetentionMillis, 5}, {RetentionMillis, 6}}, "retention.ms occurs twice"},
		{[]SettingValue{{RetentionMillis, -5}}, "retention.ms=-5: must be a number from 0 on, or -1 for no limit"},
		{[]SettingValue{{CleanupPolicy, 0}}, "cleanup.policy=0: must be delete, compact or compact,delete"},
		{[]SettingValue{{7, 0}}, "unknown setting 7"},
		{[]SettingValue{{0, 0}}, "unknown setting 0"},
	} {
		body, errs := c.Change([]Change{{Alter, "a", 0, test.changes}})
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
	require.Equal(t, []uint32{0, 1}, c.Oversized(), "they have two batches")
	change(t, c, Change{Alter, "a", 0, []SettingValue{{CleanupPolicy, PolicyCompact}}}, Change{Alter, "b", 0, []SettingValue{{RetentionBytes, 10}}})
	require.Equal(t, []uint32{0, 2}, c.Oversized(), "compaction alone has no limit")
	p, _, _ := c.Policy(1)
	require.Equal(t, Policy{-1, -1, false, true, 86_400_000, 0, defaults.MaxMessageBytes}, p)
	_, exists := c.Settings("c")
	require.False(t, exists)
	_, _, exists = c.Policy(3)
	require.False(t, exists)
}
