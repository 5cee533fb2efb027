package client

import (
	"bytes"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/wiretest"
)

func TestLostResponseDoesNotShiftTwice(t *testing.T) {
	t.Parallel()
	var lose atomic.Bool
	s := wiretest.Start(t, wiretest.Options{Script: func(_ int, f wire.Frame) *wiretest.Action {
		if bytes.Contains(f.Payload, []byte(api.ResetGroup.Name)) && lose.Swap(false) {
			return &wiretest.Action{ApplyAndHang: true}
		}
		return nil
	}})
	s.Append(nil, []byte("a"))
	s.Append(nil, []byte("b"))
	c, ctx := dialClient(t, quick, s.Address()), within(t, time.Minute)
	lose.Store(true)
	_, err := c.ResetGroup(ctx, api.Reset{Group: "g", Topic: "default", To: api.Earliest, Create: true})
	require.NoError(t, err, "a reset to a position is repeated")

	lose.Store(true)
	_, err = c.ResetGroup(ctx, api.Reset{Group: "g", Shift: new(int64(1))})
	require.ErrorIs(t, err, ErrMaybeApplied)
	g, err := c.Group(ctx, "g")
	require.NoError(t, err)
	require.EqualValues(t, 1, g.Offsets[0].Offset)
}

func TestGroupsOnSeveralPages(t *testing.T) {
	t.Parallel()
	c, ctx := dialClient(t, Options{}, wiretest.StartMember(t).Addr().String()), t.Context()
	var want, got []string
	for i := range groupsPerPage + 1 {
		want = append(want, fmt.Sprintf("g%04d", i))
		_, err := c.ResetGroup(ctx, api.Reset{Group: want[i], Topic: "default", To: api.Earliest, Create: true})
		require.NoError(t, err)
	}
	for g, err := range c.Groups(ctx, "") {
		require.NoError(t, err)
		if len(got) == 0 { // moves all other groups forward in the list
			require.NoError(t, c.DeleteGroup(ctx, g.Name))
		}
		got = append(got, g.Name)
	}
	require.Equal(t, want, got)
}
