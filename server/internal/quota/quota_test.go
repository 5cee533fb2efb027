package quota

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

func rateOf(user, clientID string, value int64) api.Quota {
	entity := api.QuotaEntity{User: user, ClientID: clientID}
	return api.Quota{QuotaEntity: entity, Name: api.ProducerByteRate, Value: value}
}

func TestPrecedence(t *testing.T) {
	s := (*Set)(nil).Clone()
	// From Kafka's lowest level to its highest: the entity that is set, and the one that then shares the rate.
	for i, level := range [][4]string{
		{"", "*", "", "c"}, {"", "c", "", "c"},
		{"*", "", "u", ""}, {"*", "*", "u", "c"}, {"*", "c", "u", "c"},
		{"u", "", "u", ""}, {"u", "*", "u", "c"}, {"u", "c", "u", "c"},
	} {
		older := s
		s = s.Clone()
		s.Put(rateOf(level[0], level[1], int64(i+1)))
		require.Equal(t, rateOf(level[2], level[3], int64(i+1)), s.Rate(api.ProducerByteRate, "u", "c"))
		require.EqualValues(t, i, older.Rate(api.ProducerByteRate, "u", "c").Value)
		require.Equal(t, "u", s.Rate(api.ProducerByteRate, "u", "").User, "users without a client id share nothing")
	}
	require.Equal(t, rateOf("u", "", 7), s.Rate(api.ProducerByteRate, "u", ""))
	require.Zero(t, s.Rate(api.ConsumerByteRate, "u", "c"))
}

func TestBucketsKeepDebtAndStayBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b Buckets
		debtor := rateOf("u", "debtor", 100)
		require.Zero(t, b.Take(debtor, "u", 5100))
		admitted := 0
		for i := range 3 * maxUserBuckets {
			if b.Take(rateOf("u", strconv.Itoa(i), 100), "u", 101) == 0 {
				admitted++
			}
		}
		require.Equal(t, maxUserBuckets, admitted)
		require.Len(t, b.all, maxUserBuckets+1)
		time.Sleep(dropInterval)
		require.Zero(t, b.Take(rateOf("other", "", 100), "other", 1))
		require.Len(t, b.all, 2)
		require.Equal(t, 40*time.Second, b.Take(debtor, "u", 1))
		debtor.Value = 1000
		require.Equal(t, 4*time.Second, b.Take(debtor, "u", 1), "a raised quota applies to the old debt")
		time.Sleep(time.Hour)
		require.Zero(t, b.Take(debtor, "u", 3000))
		require.Equal(t, 2*time.Second, b.Take(debtor, "u", 1), "an idle client saves up only one second")
	})
}

func TestCountersShowWhoIsBusyNow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c Counters
		for i := range maxCounters + 10 {
			c.Of(strconv.Itoa(i)).BytesIn.Add(100)
		}
		require.Len(t, c.Busiest(3), 3)
		require.Equal(t, otherName, c.Busiest(3)[0].Name)
		c.Of("7").BytesOut.Add(1)
		time.Sleep(period)
		require.Equal(t, []*Counter{c.Of("7")}, c.Busiest(3))
		require.Equal(t, "new", c.Of("new").Name, "the idle counters are gone")
	})
}

func TestAppendsAllocateNothing(t *testing.T) {
	var c Counters
	var b Buckets
	s, user := (*Set)(nil).Clone(), strconv.Itoa(1000)
	s.Put(rateOf("*", "", 1))
	require.Zero(t, testing.AllocsPerRun(10, func() {
		b.Take(s.Rate(api.ProducerByteRate, user, "c"), user, 1)
		c.Of(user).BytesIn.Add(1)
	}))
}
