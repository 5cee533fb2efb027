package watermark

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/internal/field"
)

// TestPerTopic compares the operations with those on each single topic.
func TestPerTopic(t *testing.T) {
	const topics = 5
	rng := rand.New(rand.NewPCG(1, 2))
	random := func() PerTopic {
		var list []Exception
		for _, topic := range rng.Perm(topics)[:rng.IntN(topics)] {
			list = append(list, Exception{uint32(topic), rng.Uint64N(5)})
		}
		return NewPerTopic(rng.Uint64N(5), list...)
	}
	for range 5000 {
		p, q, covers := random(), random(), true
		for topic := range uint32(topics + 1) {
			require.Equal(t, min(p.Of(topic), q.Of(topic)), p.Min(q).Of(topic))
			require.Equal(t, max(p.Of(topic), q.Of(topic)), p.Max(q).Of(topic))
			covers = covers && p.Of(topic) >= q.Of(topic)
		}
		require.Equal(t, covers, p.AllAtLeast(q))
		require.Equal(t, covers, p.Max(q) == p, "equal values have the same form")
	}
}

func TestHundredThousandExceptions(t *testing.T) {
	list := make([]Exception, 100_000)
	for i := range list {
		list[i] = Exception{math.MaxUint32 - uint32(i), uint64(len(list) - i)}
	}
	p := NewPerTopic(math.MaxUint64, list...)
	require.Equal(t, MaxExceptions, p.NumExceptions())
	for _, e := range list {
		require.Equal(t, min(e.Index, MaxExceptions+1), p.Of(e.Topic))
	}
	longest := NewPerTopic(math.MaxUint64, list[:MaxExceptions]...)
	require.Equal(t, MaxExceptions, longest.NumExceptions())
	require.Less(t, len(longest.AppendTo(nil)), 1<<10)
}

func TestPerTopicEncoding(t *testing.T) {
	p, encoded := at(90, 9, 0, 7, 40), []byte{90, 2, 7, 50, 9, 90}
	require.Equal(t, "90, 7:40, 9:0", p.String())
	require.Equal(t, encoded, p.AppendTo(nil))
	d := field.NewReader(encoded)
	require.Equal(t, p, ReadPerTopic(&d))
	require.NoError(t, d.End())
	for _, invalid := range [][]byte{
		{90}, {90, 1, 7, 0}, {90, 1, 7, 91}, {90, 2, 7, 1, 7, 2}, {90, MaxExceptions + 1},
	} {
		d := field.NewReader(invalid)
		ReadPerTopic(&d)
		require.True(t, d.Failed(), invalid)
	}
}
