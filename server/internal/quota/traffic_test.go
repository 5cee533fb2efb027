package quota

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

func TestZeroRatesHaveNoLimits(t *testing.T) {
	var r Rates
	require.NoError(t, r.ChargeAppend(1<<30))
	r.ChargeReadWork(1 << 30)
	require.NoError(t, r.CheckRead())
	require.Zero(t, r.Throttle(api.ProducerByteRate))
	require.Equal(t, freeStatePerRequest, r.FreeStateBytes())
}

func TestNewUserInheritsNoDebt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		quotas := (*Set)(nil).Clone()
		quotas.Put(api.Quota{QuotaEntity: api.QuotaEntity{User: "ann"}, Name: api.ProducerByteRate, Value: 1000})
		traffic := NewTraffic()
		deleted := traffic.Rates(quotas, "ann", "id 1", "")
		require.NoError(t, deleted.ChargeAppend(1<<20))
		require.ErrorIs(t, deleted.ChargeAppend(1), errcode.Throttled)
		require.NoError(t, deleted.CheckRead(), "reads have their own rate")
		require.NoError(t, traffic.Rates(quotas, "ann", "id 2", "").ChargeAppend(1))

		counter := traffic.Users.Of("ann")
		require.EqualValues(t, 1<<20+1, counter.BytesIn.Load(), "the refused append does not count")
		require.EqualValues(t, 1, counter.Throttled.Load())
	})
}
