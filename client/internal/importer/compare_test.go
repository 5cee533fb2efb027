package importer

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

// readerOf reads records such as "a=1", or "a" for a tombstone. Each word takes an offset, and "-" is a gap.
func readerOf(text string) *reader {
	words := strings.Fields(text)
	return &reader{end: int64(len(words)), fetch: func(from int64) (records []batch.Record, next int64, err error) {
		key, value, found := strings.Cut(words[from], "=")
		r := batch.Record{Offset: uint64(from), Key: []byte(key)}
		if found {
			r.Value = []byte(value)
		}
		if key != "-" {
			records = append(records, r)
		}
		return records, from + 1, nil
	}}
}

// differenceOf compares with a low limit on the keys in memory.
func differenceOf(t *testing.T, source, zue string, compacted, partial bool) string {
	c := comparison{compacted: compacted, partial: partial, maxKeys: 4, onSourceRecord: func() {}}
	difference, err := c.run(*readerOf(source), *readerOf(zue))
	require.NoError(t, err)
	return difference
}

func TestComparison(t *testing.T) {
	for _, c := range []struct {
		source, zue        string
		compacted, partial bool
		want               string
	}{
		{source: "a=1 - b", zue: "a=1 - b"},
		{source: "a=1 b=", zue: "a=1 b", want: "the records at offset 1 are not equal"},
		{source: "a=1 a=2", zue: "- a=2", want: "Zue is missing the record at offset 0"},
		{source: "a=1 -", zue: "a=1 a=2", want: "the source is missing the record at offset 1"},
		{source: "a=1 - a=3 b=1 b", zue: "- a=2 a=3 - -", compacted: true},
		{source: "a=1 a", zue: "a=1 -", compacted: true, want: "the source is missing the record at offset 0"},
		{source: "- - b=1", zue: "a=1 - b=1", compacted: true, want: "its tombstone has expired"},
		{source: "- - b=1", zue: "a=1 - b=1", compacted: true, partial: true},
		{
			source:    "a=1 a=2",
			zue:       "a=1 -",
			compacted: true,
			partial:   true,
			want:      "Zue is missing the record at offset 1",
		},
	} {
		got := differenceOf(t, c.source, c.zue, c.compacted, c.partial)
		require.Contains(t, got, c.want, "%+v", c)
		require.Equal(t, c.want == "", got == "", "%+v: %s", c, got)
	}
}

// With more keys than fit into memory, some pass still looks at each one.
func TestComparisonOfManyKeys(t *testing.T) {
	var all string
	for key := range 50 {
		all += fmt.Sprintf(" key%d=1", key)
	}
	require.Empty(t, differenceOf(t, all, all, true, false))
	for key := range 50 {
		lacking := strings.Replace(all, fmt.Sprintf("key%d=1", key), "-", 1)
		require.Contains(t, differenceOf(t, all, lacking, true, false),
			fmt.Sprintf("Zue is missing the record at offset %d,", key))
	}
}
