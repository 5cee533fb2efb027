package catalog

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/internal/field"
)

func enableSchedule(op Op, author string) Change {
	return Change{
		Op: op, Name: "jobs" + ScheduleSuffix, Partitions: 1, ScheduleAuthor: author,
		Settings: []SettingValue{{Setting: ScheduleEnable, Value: "true"}},
	}
}

func TestScheduleTopicKeepsItsBinding(t *testing.T) {
	c := newAtLatestLevel(t, 10)
	author := strings.Repeat("é ", maxAuthor/3)
	change(t, c, changeOf(Create, "jobs", 2, nil))
	change(t, c, enableSchedule(Create, author))
	bound := func() Schedule {
		s, exists := ScheduleOf(c.Reader(), 3)
		require.True(t, exists)
		return s
	}
	require.Equal(t, Schedule{Target: 1, Author: author}, bound())

	// Tools that replace all settings must neither take the topic over nor confirm it.
	PauseSchedules(c)
	change(t, c, changeOf(Delete, "jobs", 0, nil))
	change(t, c, changeOf(Create, "jobs", 1, nil))
	replace := enableSchedule(Replace, "other")
	replace.Settings = append(replace.Settings, SettingValue{Setting: SegmentMillis, Value: "5"})
	change(t, c, replace)
	require.Equal(t, Schedule{Target: 1, Author: author, Paused: true}, bound())
	change(t, c, enableSchedule(Alter, "other"))
	require.Equal(t, Schedule{Target: 4, Author: "other"}, bound())

	change(t, c, hide("jobs"+ScheduleSuffix))
	require.Empty(t, Schedules(c.Reader().Visible()))
}

func TestScheduleTopicNeedsItsLevel(t *testing.T) {
	c := New(10, DefaultPolicy)
	applyControl(t, c, EncodeLevel(MinLevel))
	change(t, c, changeOf(Create, "jobs", 1, nil))
	require.ErrorIs(t, c.Reader().Check([]Change{enableSchedule(Create, "")})[0], ErrLevel)
}

func TestLongSettingsHaveOneForm(t *testing.T) {
	for _, length := range []int{0, MaxValue, MaxValue + 1, 254, 255, maxAuthor} {
		want := (&settingTable{scheduleAuthor: {Setting: scheduleAuthor, Value: strings.Repeat("x", length)}}).settings()
		d := field.NewReader(want.appendTo(nil))
		require.Equal(t, want, readSettings(&d))
		require.Len(t, want.value(scheduleAuthor), length)
	}
	for _, encoded := range []string{
		"\x01\x33\xff\x01\x00x", "\x01\x33\x66" + strings.Repeat("x", 101), "\x01\x33\xff\x01\x04" + strings.Repeat("x", 1025),
	} {
		d := field.NewReader([]byte(encoded))
		readSettings(&d)
		require.True(t, d.Failed(), "%.10q", encoded)
	}
}
