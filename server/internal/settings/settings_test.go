package settings

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestValuesSurviveBothNotations(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 20_000 {
		s := All[rng.IntN(len(All))]
		value := rng.Int64() >> rng.IntN(64) / s.kafkaUnit() * s.kafkaUnit()
		if s.Kind == Switch {
			value %= 2
		}
		parsed, err := s.Parse(s.Format(value))
		if s.Check(value) != nil || s.Kind == Count && value > math.MaxInt32 {
			require.Error(t, err, "%s=%d", s.Name, value)
			continue
		}
		require.NoError(t, err, s.Name)
		require.Equal(t, value, parsed, s.Name)
		if s.KafkaName == "" || s == OffsetsRetention && value == 0 {
			continue
		}
		text, err := s.FromKafka(s.ToKafka(value))
		require.NoError(t, err, s.Name)
		require.Equal(t, s.Format(value), text)
	}
}

func FuzzParse(f *testing.F) {
	for i, text := range []string{"7d", "10 GiB", "never", "-1", "true", "1,000", "9223372036854775807"} {
		f.Add(uint8(i), text)
	}
	f.Fuzz(func(t *testing.T, which uint8, text string) {
		s := All[int(which)%len(All)]
		converted, _ := s.FromKafka(text)
		for _, text := range []string{text, converted} {
			if value, err := s.Parse(text); err == nil {
				require.NoError(t, s.Check(value))
				require.Equal(t, value, s.ToStored(value)*s.storedUnit(), "the log can store it")
			}
		}
	})
}
