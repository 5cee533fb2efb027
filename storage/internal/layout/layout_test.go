package layout

import (
	"encoding/binary"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

// TestFields compares the structs with the tables in FORMAT.md and with the size constants.
func TestFields(t *testing.T) {
	text, err := os.ReadFile("../../FORMAT.md")
	require.NoError(t, err)
	for _, c := range []struct {
		section   string
		structure any
		size      int
	}{
		{"Header, 64 bytes:", SegmentHeader{}, SegmentHeaderSize},
		{"Footer, 512 bytes:", Footer{}, FooterUsed},
		{"## Entry\n", EntryHeader{}, EntryHeaderSize},
	} {
		fields := Fields(c.structure)
		require.Equal(t, c.size, binary.Size(c.structure))
		_, table, ok := strings.Cut(string(text), c.section)
		require.True(t, ok, c.section)
		table, _, _ = strings.Cut(table[strings.Index(table, "|"):], "\n\n")
		rows := regexp.MustCompile(`(?m)^\| (\d+) \| (\d+) \|`).FindAllStringSubmatch(table, -1)
		require.Len(t, rows, len(fields), c.section)
		for i, f := range fields {
			require.Equal(t, rows[i][1], strconv.Itoa(f.At), f.Name)
			if f.Name != "zeros" { // the footer's zeros extend to the end of the sector
				require.Equal(t, rows[i][2], strconv.Itoa(f.Size), f.Name)
			}
		}
	}
	require.Equal(t, IndexHeaderSize, binary.Size(IndexHeader{}))
	require.Equal(t, PointSize, pointCRCSize+binary.Size(Point{}))
	require.Equal(t, stateHeaderSize, binary.Size(stateHeader{}))
	require.Equal(t, DurableIndexSize, binary.Size(durableIndexRecord{}))
	require.Equal(t, PartitionsHeaderSize, binary.Size(PartitionsHeader{}))
	require.Equal(t, TermStartSize, binary.Size(TermStart{}))
	require.Equal(t, FenceSize, binary.Size(Fence{}))
	require.Equal(t, PartitionRowSize, binary.Size(PartitionRow{}))
}

// TestFieldwiseEncoding compares the encodings that do not use encoding/binary with encoding/binary.
func TestFieldwiseEncoding(t *testing.T) {
	h := EntryHeader{
		BodyCRC:         1,
		Index:           2,
		Offset:          3,
		Term:            4,
		ChainHash:       5,
		DurableIndex:    1,
		BodyLen:         7,
		OffsetCount:     8,
		OriginalBodyCRC: 9,
		Kind:            KindData,
	}
	b, want := make([]byte, EntryHeaderSize), make([]byte, EntryHeaderSize)
	h.Put(b, 7)
	h = DecodeEntryHeader(b)
	_, err := binary.Encode(want, le, &h)
	require.NoError(t, err)
	require.Equal(t, want, b)

	p := Point{RelativeOffset: 1, RelativeIndex: 2, EntryFilePos: 3, RecordBodyPos: 4, MaxTimeBefore: -5}
	p.Put(b)
	_, err = binary.Encode(want, le, &p)
	require.NoError(t, err)
	require.Equal(t, want[:PointSize-pointCRCSize], b[pointCRCSize:PointSize])
	require.True(t, ValidPoint(b))
	require.Equal(t, p, ParsePoint(b))

	r := PartitionRow{Partition: 1, Length: 2, BaseOffset: 3, FilePos: 4, Checksum: 5, MaxTime: -6}
	_, err = binary.Encode(want, le, &r)
	require.NoError(t, err)
	require.Equal(t, want[:PartitionRowSize], r.AppendTo(nil))
	require.Equal(t, r, ParsePartitionRow(want))
}

// entry returns an encoded entry that follows p.
func entry(p Position, kind uint8, body string) []byte {
	sum := batch.Checksum([]byte(body))
	h := EntryHeader{
		BodyCRC:         sum,
		Index:           p.Index + 1,
		Offset:          p.Offset,
		Term:            p.Term + 1,
		DurableIndex:    p.Index,
		BodyLen:         uint32(len(body)),
		OriginalBodyCRC: sum,
		Kind:            kind,
	}
	if kind == KindData {
		h.OffsetCount = 2
	}
	h.ChainHash = h.ComputeChainHash(p.ChainHash)
	b := make([]byte, EntrySize(h.BodyLen))
	copy(b[EntryHeaderSize:], body)
	h.Put(b, 7)
	return b
}

func TestEntry(t *testing.T) {
	p := Position{Index: 41, Term: 3, Offset: 100, ChainHash: 0xfeed}
	b := entry(p, KindData, "the body")
	h, body, err := ParseEntry(b, 7)
	require.NoError(t, err)
	require.NoError(t, h.CheckFollows(p))
	require.Equal(t, "the body", string(body))
	require.Equal(t, Position{Index: 42, Term: 4, Offset: 102, ChainHash: h.ChainHash}, h.LogPosAfter())

	// The chain hash covers every field that is equal on all nodes.
	for _, change := range []func(h *EntryHeader){
		func(h *EntryHeader) { h.Index++ }, func(h *EntryHeader) { h.Offset++ }, func(h *EntryHeader) { h.Term++ },
		func(h *EntryHeader) { h.OffsetCount++ }, func(h *EntryHeader) { h.OriginalBodyCRC++ }, func(h *EntryHeader) { h.Kind++ },
	} {
		other := h
		change(&other)
		require.NotEqual(t, h.ChainHash, other.ComputeChainHash(p.ChainHash))
	}
	require.NotEqual(t, h.ChainHash, h.ComputeChainHash(p.ChainHash+1))
	// The durable index differs between nodes, and compaction may change the body.
	other := h
	other.DurableIndex, other.BodyCRC, other.BodyLen = 1, 2, 3
	require.Equal(t, h.ChainHash, other.ComputeChainHash(p.ChainHash))

	// Checksums cover every byte of the header and the body.
	for i := range EntryHeaderSize + len(body) {
		b[i] ^= 0x10
		_, _, err := ParseEntry(b, 7)
		require.Error(t, err, "byte %d", i)
		b[i] ^= 0x10
	}
}

// sum writes the checksum of b, so that the fuzzer gets past the check.
func sum(b []byte) { le.PutUint32(b, batch.Checksum(b[4:])) }

func FuzzParseEntry(f *testing.F) {
	f.Add(entry(Position{}, KindData, "v"))
	f.Add(entry(Position{}, KindControl, ""))
	f.Add(make([]byte, EntryHeaderSize))
	f.Fuzz(func(t *testing.T, b []byte) {
		h, body, err := ParseEntry(b, 7)
		if err != nil {
			return
		}
		again := make([]byte, EntryHeaderSize)
		h.Put(again, 7)
		require.Equal(t, b[:EntryHeaderSize], again)
		require.Len(t, body, int(h.BodyLen))
	})
}

func FuzzParseIndex(f *testing.F) {
	b := make([]byte, IndexHeaderSize+PointSize)
	(&Point{EntryFilePos: SegmentHeaderSize}).Put(b[IndexHeaderSize:])
	IndexHeader{PointCount: 1, EndFilePos: 200}.Put(b)
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) >= IndexHeaderSize {
			if n := IndexHeaderSize + int(le.Uint32(b[16:]))*PointSize; n <= len(b) {
				sum(b[:n])
			}
		}
		if h, err := ParseIndex(b); err == nil {
			require.LessOrEqual(t, IndexHeaderSize+int(h.PointCount)*PointSize, len(b))
		}
	})
}

func FuzzParseSegment(f *testing.F) {
	b := SegmentHeader{StartLogPos: Position{Index: 1, Term: 1, Offset: 1, ChainHash: 1}, Created: 5, Seed: 6}.Encode()
	b = append(append(b, make([]byte, 512-len(b))...),
		Footer{EndFilePos: 300, EndLogPos: Position{Index: 2, Term: 1, Offset: 5}, MaxTime: 99}.Encode()...)
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) >= SegmentHeaderSize {
			sum(b[:SegmentHeaderSize])
			if h, err := ParseSegmentHeader(b); err == nil {
				require.Equal(t, b[:SegmentHeaderSize], h.Encode())
			}
		}
		if len(b) >= 512+FooterUsed {
			sum(b[512 : 512+FooterUsed])
			if h, err := ParseFooter(b[512:], 512); err == nil {
				require.Equal(t, int64(512), FooterAt(h.EndFilePos))
				require.Equal(t, b[512:512+FooterUsed], h.Encode()[:FooterUsed])
			}
		}
	})
}

func FuzzParseState(f *testing.F) {
	f.Add((&State{Sequence: 1, User: User{Data: []byte("user"), Replicated: true}}).Encode())
	f.Add(EncodeDurableIndex(5))
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) >= stateHeaderSize {
			if n := stateHeaderSize + int64(le.Uint32(b[60:])); n <= int64(len(b)) {
				sum(b[:n])
			}
		}
		if s, err := parseState(b); err == nil && s.Sequence > 0 {
			require.Equal(t, b[:stateHeaderSize+len(s.User.Data)], s.Encode())
		}
		if len(b) >= DurableIndexSize {
			sum(b[:DurableIndexSize])
		}
		if durableIndex, err := parseDurableIndex(b); err == nil && durableIndex > 0 {
			require.Equal(t, b[:DurableIndexSize], EncodeDurableIndex(durableIndex))
		}
	})
}

// TestStalePoint replaces a point by another valid one, as a crash can do. The header's checksum must notice.
func TestStalePoint(t *testing.T) {
	b := make([]byte, IndexHeaderSize+PointSize)
	require.False(t, ValidPoint(b[IndexHeaderSize:]), "zeros")
	(&Point{EntryFilePos: SegmentHeaderSize}).Put(b[IndexHeaderSize:])
	IndexHeader{PointCount: 1, EndFilePos: 1000}.Put(b)
	_, err := ParseIndex(b)
	require.NoError(t, err)
	(&Point{EntryFilePos: SegmentHeaderSize, RelativeOffset: 1}).Put(b[IndexHeaderSize:])
	_, err = ParseIndex(b)
	require.ErrorIs(t, err, errIndexHeader)
}
