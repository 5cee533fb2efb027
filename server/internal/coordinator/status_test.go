package coordinator

import (
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

func TestGroupStatus(t *testing.T) {
	exactly := func(seconds float64) *api.LagTime { return &api.LagTime{Seconds: seconds} }
	atLeast := func(seconds float64) *api.LagTime { return &api.LagTime{Seconds: seconds, AtLeast: true} }
	moving := func(growth, progress float64) *lagTrend {
		return &lagTrend{LagTrend: api.LagTrend{Growth: growth, Progress: progress}}
	}
	for _, c := range []struct {
		totals groupTotals
		age    *api.LagTime
		trend  *lagTrend
		want   api.GroupStatus
	}{
		{groupTotals{}, nil, nil, api.GroupUpToDate},
		{groupTotals{lag: 5}, exactly(0), nil, api.GroupUpToDate}, // only aborted records are left
		{groupTotals{lag: 27, members: 1}, exactly(2), nil, api.GroupKeepingUp},
		{groupTotals{lag: 27}, exactly(2), nil, api.GroupKeepingUp},
		{groupTotals{lag: 43440}, exactly(900), nil, api.GroupStopped},
		{groupTotals{lag: 9}, atLeast(2), nil, api.GroupStopped},
		{groupTotals{lag: 9, members: 1}, atLeast(2), nil, api.GroupWorking},
		{groupTotals{lag: 9, members: 1}, nil, moving(1, 0), api.GroupStalled},
		{groupTotals{lag: 9}, nil, moving(1, 1), api.GroupFallingBehind},
		{groupTotals{lag: 9, members: 1}, nil, moving(-1, 1), api.GroupCatchingUp},
		{groupTotals{lag: 9, members: 1}, nil, nil, api.GroupBehind},

		{groupTotals{lag: 1, locked: 1}, exactly(65), moving(0.01, 0), api.GroupWorking},
		{groupTotals{lag: 9, locked: 1}, exactly(900), moving(0, 0), api.GroupWorking},
		{groupTotals{lag: 9, locked: 1}, exactly(900), moving(1, 0), api.GroupFallingBehind},
		{groupTotals{lag: 9, notDue: 8}, exactly(900), moving(0, 0), api.GroupStopped},
		{groupTotals{lag: 9, notDue: 8, health: api.GroupHealth{FailingJobs: 8}}, exactly(900), moving(1, 0), api.GroupFailedJobs},

		{groupTotals{lag: 200, members: 1}, atLeast(2), moving(1, 100), api.GroupWorking},
		{groupTotals{lag: 6000, members: 1}, atLeast(7), moving(97, 1), api.GroupFallingBehind}, // the rest is tiered
		{groupTotals{lag: 1, members: 1}, exactly(3600), &lagTrend{wasIdle: true}, api.GroupBehind},
		{groupTotals{lag: 9}, nil, nil, api.GroupUnknown},
		{groupTotals{beyondEnd: 1}, exactly(0), nil, api.GroupUnknown},

		// What is hidden or has failed must not look good, nor hide something worse.
		{groupTotals{unknown: true}, exactly(0), nil, api.GroupUnknown},
		{groupTotals{lag: 27, unknown: true}, exactly(2), nil, api.GroupUnknown},
		{groupTotals{lag: 27, unknown: true}, exactly(900), nil, api.GroupStopped},
		{groupTotals{failed: 1}, exactly(0), nil, api.GroupFailedJobs},
		{groupTotals{lag: 9, failed: 1}, exactly(900), nil, api.GroupStopped},
	} {
		got := c.totals.judge("g", &backlogAges{oldest: c.age}, c.trend)
		require.Equal(t, c.want, got.Status, "%+v, age %v, trend %v", c.totals, c.age, c.trend)
	}
}

func TestAllStatusesHaveASeverity(t *testing.T) {
	field, _ := reflect.TypeFor[api.GroupHealth]().FieldByName("Status")
	for i, status := range strings.Split(field.Tag.Get("enum"), ",") {
		require.Equal(t, i, severity(api.GroupStatus(status)), status)
	}
}
