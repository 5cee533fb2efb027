package catalog

import (
	"encoding/hex"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

var (
	beginImport  = Change{Op: Create, Name: "a", Partitions: 1, Import: true, Source: "kafka/1"}
	finishImport = Change{Op: Alter, Name: "a", Import: true, LogEnd: 70}
)

// addAt adds a batch of one record at an offset of partition 1, without a commit.
func addAt(c *Catalog, offset uint64) error {
	one := batch.Append(nil, []batch.Record{{Value: []byte("v")}}, 1)
	table := batch.AppendTable(nil, []batch.Row{{Partition: 1, Count: 1, Offset: offset, Length: uint32(len(one))}})
	e := storage.NewEntry(c.NextIndex(), 1, storage.KindBatches, append(table, one...))
	return c.Add(&e, 0)
}

// refusalOf returns the error for a change, which it does not make.
func refusalOf(c *Catalog, ch Change) error {
	defer c.ForgetReserved()
	_, errs := c.Change([]Change{ch})
	return errs[0]
}

func TestClientsCannotSetImports(t *testing.T) {
	c := New(20, DefaultPolicy)
	change(t, c, beginImport)
	for _, s := range []Setting{importSource, importEnd} {
		_, err := FindSetting(s.String())
		require.ErrorIs(t, err, ErrSetting)
		for _, v := range []SettingValue{set(s, "1"), {Setting: s, Op: Unset}} {
			for op, name := range map[Op]string{Create: "b", Alter: "a", Replace: "a"} {
				require.ErrorIs(t, refusalOf(c, Change{Op: op, Name: name, Partitions: 1, Settings: []SettingValue{v}}), ErrSetting)
			}
		}
	}
	for _, source := range []string{"", "a b", strings.Repeat("x", MaxValue+1)} {
		require.ErrorIs(t, refusalOf(c, Change{Op: Create, Name: "b", Partitions: 1, Import: true, Source: source}), ErrSetting)
	}
}

func TestImportedGaps(t *testing.T) {
	c, now := New(20, DefaultPolicy), time.Now().Add(loadPeriod)
	change(t, c, beginImport)
	c.AdvanceRatePeriod(now)
	c.AdvanceRatePeriod(now.Add(loadPeriod))
	require.NoError(t, addAt(c, 1e12))
	require.ErrorIs(t, addAt(c, 1e12), ErrMalformed)
	require.NoError(t, addAt(c, 2e12))
	c.Truncate(c.NextIndex() - 1)
	require.NoError(t, addAt(c, 1e12+5))
	c.Commit(c.NextIndex() - 1)
	for _, c := range []*Catalog{c, (&producerLog{t, c}).reloaded().Catalog} {
		u, err := c.Reader().Usage(1)
		require.NoError(t, err)
		require.EqualValues(t, 1e12+6, u.End)
	}
	require.Equal(t, 0.2, c.Reader().Busiest(1, now.Add(2*loadPeriod))[0].RecordsPerSecond, "gaps are not records")
	c.AdvanceRatePeriod(now.Add(2 * loadPeriod))
	require.Equal(t, 0.2, c.Reader().Busiest(1, now.Add(3*loadPeriod))[0].RecordsPerSecond,
		"nor in the previous period")
}

func TestGoldenImport(t *testing.T) {
	c, text := New(20, DefaultPolicy), ""
	for _, ch := range []Change{beginImport, finishImport} {
		body, _ := c.Change([]Change{ch})
		applyControl(t, c, body)
		text += hex.EncodeToString(body) + "\n"
	}
	path := filepath.Join("testdata", "golden", "import.hex")
	if *update {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o644))
	}
	want, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, string(want), text)
}
