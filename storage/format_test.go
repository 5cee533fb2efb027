package storage

import (
	"encoding/hex"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// TestFormatExamples compares the hex dumps in FORMAT.md with the bytes that the code writes.
func TestFormatExamples(t *testing.T) {
	text, err := os.ReadFile("FORMAT.md")
	require.NoError(t, err)
	dumps := strings.Split(string(text), "<!-- dump -->\n```\n")
	require.Len(t, dumps, 4)
	for i, dump := range dumps {
		dump, _, _ = strings.Cut(dump, "```")
		dumps[i] = ""
		for _, m := range regexp.MustCompile(`(?m)^[0-9a-f]{4} ((?: [0-9a-f]{2})+)`).FindAllStringSubmatch(dump, -1) {
			dumps[i] += strings.ReplaceAll(m[1], " ", "")
		}
	}
	b := layout.SegmentHeader{Created: 1_700_000_000_000, Seed: 0x5eed}.Encode()
	b, _ = appendEntry(b, layout.NewSeed(0x5eed), Position{}, 0, &payload{kind: KindData, term: 1, offsetCount: 1,
		records: []Record{{Timestamp: 1_700_000_000_123, Key: []byte("k"), Value: []byte("hello")}}})
	require.Equal(t, hex.EncodeToString(b), dumps[3])

	one := batch.Append(nil, []Record{{Timestamp: 1_700_000_000_123, Value: []byte("x")}}, 0)
	two := batch.Append(nil, []Record{{Timestamp: 1_700_000_000_123, Value: []byte("y")}}, 0)
	table := batch.AppendTable(nil, []batch.Row{
		{Partition: 7, Count: 1, Offset: 3, Length: uint32(len(one)), Checksum: batch.Checksum(one)},
		{Partition: 0, Count: 1, Offset: 900, Length: uint32(len(two)), Checksum: batch.Checksum(two)}})
	require.Equal(t, hex.EncodeToString(table), dumps[1])

	live := newActiveBatchIndex(MinSegmentBytes)
	live.add(4096, 1, table, slices.Concat(table, one, two), true)
	x := live.sealed()
	b = append(layout.PartitionsHeader{Seed: 0x5eed, EndLogPos: Position{Index: 60, Term: 1, Offset: 1200, ChainHash: 0x1234}}.Encode(x.terms, x.rows), x.rows...)
	require.Equal(t, hex.EncodeToString(b), dumps[2])
}
