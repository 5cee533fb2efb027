package catalog

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func storeConfig(t *testing.T, c *Catalog, changes map[ConfigKey]*int64) {
	body, err := c.Encode(ChangeConfig(changes), Leader{})
	require.NoError(t, err)
	propose(t, c, body)
}

func TestStoredSettingsOverrideThoseOfTheNode(t *testing.T) {
	own := DefaultPolicy
	own.RetentionMillis = 1000
	c := New(10, own)
	applyControl(t, c, EncodeLevel(SafeDefaultsLevel))
	change(t, c,
		Change{Op: Create, Name: "a", Partitions: 1, Settings: []SettingValue{set(RetentionBytes, "5")}},
		Change{Op: Create, Name: "b", Partitions: 1, Settings: []SettingValue{set(RetentionMillis, "7")}})
	retention := func(c *Catalog) (millis []int64) {
		for number := range uint32(3) {
			p, _, _ := c.Reader().Policy(number)
			millis = append(millis, p.RetentionMillis)
		}
		return millis
	}

	version := c.Reader().AppliedSettingsIndex() + 1
	storeConfig(t, c, map[ConfigKey]*int64{RetentionAge: new(int64(9000)), PartitionLimit: new(int64(3))})
	require.Equal(t, []int64{1000, 1000, 7}, retention(c))
	_, err := c.Encode(AdvanceLogStarts(version, Start{Partition: 1}), Leader{})
	require.ErrorIs(t, err, ErrSettingsChanged, "retention must not apply the old default")
	c.Commit(c.NextIndex())
	require.Equal(t, []int64{9000, 9000, 7}, retention(c))
	require.ErrorIs(t, c.Reader().Check([]Change{changeOf(Create, "c", 1, nil)})[0], ErrPartitions)
	require.Equal(t, []int64{9000, 9000, 7}, retention((&producerLog{t, c}).reloaded().Catalog))

	storeConfig(t, c, map[ConfigKey]*int64{RetentionAge: new(int64(1))})
	c.Truncate(c.NextIndex() - 1)
	c.NoteRestore()
	require.Equal(t, []int64{-1, -1, 7}, retention(c), "neither the stored value nor that of the node applies")
	value, state := (&producerLog{t, c}).reloaded().Reader().Config().Stored(RetentionAge)
	require.Equal(t, []any{int64(9000), Suspended}, []any{value, state})

	storeConfig(t, c, map[ConfigKey]*int64{RetentionAge: nil})
	c.Commit(c.NextIndex())
	require.Equal(t, []int64{1000, 1000, 7}, retention(c))
}

func FuzzParseConfig(f *testing.F) {
	f.Add(goldenConfig.encode()[1:])
	f.Fuzz(func(t *testing.T, body []byte) {
		c, err := parseConfig(append([]byte{controlConfig}, body...))
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		again, err := parseConfig(c.encode())
		require.NoError(t, err)
		require.Equal(t, c, again)
	})
}

var goldenConfig = Config{
	states: [numConfigKeys]ConfigState{RetentionAge: Suspended, AutoCreateTopics: Stored},
	values: [numConfigKeys]int64{RetentionAge: 604_800_000},
}
