package repository

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"hash/crc32"
	"io"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

func newMemory() *memory { return &memory{objects: map[string][]byte{}} }

// tieredBatches returns three batches of two records, with gaps, two terms, and unordered times.
func tieredBatches() (all []TieredBatch) {
	for i, ms := range []int64{2000, 3000, 1000} {
		body, n := batch.Append(nil, []batch.Record{{Value: []byte("a"), Timestamp: ms}, {Value: []byte("b"), Timestamp: ms}}, 0), uint64(i)
		all = append(all, TieredBatch{
			batch.Framed{Offset: 101 + 3*n, Term: 4 + n/2, Checksum: batch.Checksum(body), Body: body}, 1000 + 10*n,
		})
	}
	return all
}

// sourceOf returns a source with two batches in each block.
func sourceOf(batches []TieredBatch) TieredSource {
	return TieredSource{TieredID{7, 100, 6, 42}, func(yield func(*TieredBatch, error) bool) {
		for i := 0; i < len(batches) && yield(&batches[i], nil); i++ {
		}
	}, 150}
}

func writeTiered(t testing.TB, b bucket.Bucket) *Tiered {
	o, err := WriteTiered(t.Context(), b, sourceOf(tieredBatches()), Transfer{})
	require.NoError(t, err)
	return &o
}

func readTiered(ctx context.Context, b bucket.Bucket, o *Tiered) (all []TieredBatch, err error) {
	blocks, err := o.ReadIndex(ctx, b)
	if err != nil {
		return nil, err
	}
	err = o.ReadBlocks(ctx, b, blocks, func(e Extent) { all = append(all, e.Batches...) })
	return all, err
}

// TestTieredGolden pins the bytes that FORMAT.md describes, and reads them back.
func TestTieredGolden(t *testing.T) {
	const path, key = "testdata/tiered.hex", "tier/7/00000000000000000100-6-42"
	m := newMemory()
	o := writeTiered(t, m)
	written := hex.EncodeToString(m.objects[key]) + "\n"
	if *goldenUpdate {
		require.NoError(t, os.WriteFile(path, []byte(written), 0o644))
	}
	want, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, string(want), written)
	require.Equal(t, []any{BatchBounds{109, 1022, 5, 3000}, uint64(4), uint32(2)},
		[]any{o.BatchBounds, o.FirstTerm, o.Blocks})
	got, err := readTiered(t.Context(), m, o)
	require.NoError(t, err)
	require.Equal(t, tieredBatches(), got)
}

func TestTieredDamageIsFound(t *testing.T) {
	m := newMemory()
	o := writeTiered(t, m)
	good := m.objects[o.Key()]
	for i := range o.Size {
		flipped := slices.Clone(good)
		flipped[i] ^= 1
		for _, m.objects[o.Key()] = range [][]byte{flipped, good[:i]} {
			_, err := readTiered(t.Context(), m, o)
			require.ErrorIs(t, err, ErrDamaged, "byte %d", i)
		}
	}
	_, err := readTiered(t.Context(), newMemory(), o)
	require.ErrorIs(t, err, ErrMissing)
}

// careless is a bucket that acknowledges an object, and stores the result of spoil instead. It drops the object if that
// is nil.
type careless struct {
	*memory
	spoil func([]byte) []byte
}

func (c careless) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	err := c.memory.Put(ctx, key, size, write)
	if c.objects[key] = c.spoil(c.objects[key]); c.objects[key] == nil {
		delete(c.objects, key)
	}
	return err
}

func TestTieredIsReadBack(t *testing.T) {
	from := newMemory()
	o := writeTiered(t, from)
	for _, test := range []struct {
		spoil func([]byte) []byte
		want  error
	}{
		{slices.Clone[[]byte], nil},
		{bytes.ToUpper, ErrDamaged},
		{func(b []byte) []byte { return b[:50] }, ErrDamaged},
		{func(b []byte) []byte { return b[:len(b)-1] }, ErrDamaged},
		{func([]byte) []byte { return nil }, ErrMissing},
	} {
		_, err := WriteTiered(t.Context(), careless{newMemory(), test.spoil}, sourceOf(tieredBatches()), Transfer{})
		require.ErrorIs(t, err, test.want)
		require.ErrorIs(t, CopyTiered(t.Context(), from, careless{newMemory(), test.spoil}, o, Transfer{}), test.want)
	}
}

func TestWriteTieredRefuses(t *testing.T) {
	m, batches := newMemory(), tieredBatches()
	_, err := WriteTiered(t.Context(), m, sourceOf(nil), Transfer{})
	require.ErrorIs(t, err, ErrNoBatch)
	changing := hooked{m, func() error { batches[1].GlobalOffset++; return nil }}
	_, err = WriteTiered(t.Context(), changing, sourceOf(batches), Transfer{})
	require.ErrorContains(t, err, "in the meantime")
	require.Empty(t, m.objects)
}

func TestCopyTiered(t *testing.T) {
	from, to := newMemory(), newMemory()
	o := writeTiered(t, from)
	require.ErrorIs(t, CopyTiered(t.Context(), newMemory(), to, o, Transfer{}), ErrMissing)
	from.objects[o.Key()][40] ^= 1
	require.ErrorIs(t, CopyTiered(t.Context(), from, to, o, Transfer{}), ErrDamaged)
	require.Empty(t, to.objects, "a changed object must not get a new checksum")
	from.objects[o.Key()][40] ^= 1
	require.NoError(t, CopyTiered(t.Context(), from, to, o, Transfer{}))
	require.Equal(t, from.objects, to.objects)
}

func TestEither(t *testing.T) {
	first, last := newMemory(), newMemory()
	o, b := writeTiered(t, last), WithFallbacks(first, newMemory(), last)
	_, err := readTiered(t.Context(), b, o)
	require.NoError(t, err)
	require.NoError(t, DeleteTiered(t.Context(), b, []TieredID{o.TieredID}))
	require.Len(t, last.objects, 1, "only the first bucket changes")
	clear(last.objects)
	_, err = readTiered(t.Context(), b, o)
	require.ErrorIs(t, err, ErrMissing)
}

func TestListingOfTiered(t *testing.T) {
	f := example(t)
	before := f.listing().Size()
	o := writeTiered(t, f.memory)
	f.objects["tier/7/100-6-42"] = []byte("not the key of an object")
	c := f.listing()
	require.Equal(t, TieredSizes{o.TieredID: o.Size}, c.Tiered())
	require.EqualValues(t, len(f.objects[o.Key()]), c.Size()-before)
	require.NoError(t, c.Tiered().Check(o))
	require.ErrorIs(t, TieredSizes{}.Check(o), ErrMissing)
	require.ErrorIs(t, TieredSizes{o.TieredID: 1}.Check(o), ErrDamaged)

	verify := func() []error {
		problems, err := CheckUnrecorded(t.Context(), f.memory, c.Tiered(), Transfer{})
		require.NoError(t, err)
		return problems
	}
	require.Empty(t, verify())
	f.objects[o.Key()][40] ^= 1
	require.Len(t, verify(), 1)
	require.ErrorIs(t, verify()[0], ErrDamaged)
	delete(f.objects, o.Key())
	require.Empty(t, verify(), "the leader may delete an object after the listing")
}

func TestCheckTieredFindsEachChangedByte(t *testing.T) {
	m := newMemory()
	o := writeTiered(t, m)
	check := func() error {
		damage, err := CheckTiered(t.Context(), m, []Tiered{*o}, Transfer{})
		require.NoError(t, err)
		return damage[0]
	}
	require.NoError(t, check())
	data := m.objects[o.Key()]
	for i := range data {
		data[i] ^= 1
		require.ErrorIs(t, check(), ErrDamaged, "byte %d", i)
		data[i] ^= 1
	}
	data[40] ^= 1
	m.objects[o.Key()] = sealed(o.Key(), data[:o.Size])
	require.ErrorIs(t, check(), ErrDamaged,
		"its own checksum is right, but it is not the object that the log has recorded")
}

// FuzzTiered reads any contents. It first corrects their checksums, so that the parsers see them.
func FuzzTiered(f *testing.F) {
	m := newMemory()
	o := writeTiered(f, m)
	f.Add(m.objects[o.Key()][:o.Size], o.Blocks, o.End)
	f.Fuzz(func(t *testing.T, data []byte, blocks uint32, end uint64) {
		o, le := *o, binary.LittleEndian
		o.Size, o.Blocks, o.End, data = int64(len(data)), blocks, end, slices.Clone(data)
		if !o.Valid() {
			return
		}
		for at := 0; at+tieredHeaderBytes <= int(o.Size-o.IndexBytes()); {
			e := Extent{data: data}
			frame := e.decodeHeader(at)
			frame.appendTo(data[:at])
			e.parseAround(frame) // it must not panic
			at += max(frame.Bytes, tieredHeaderBytes)
		}
		rest, index := data[:o.Size-o.IndexBytes()], data[o.Size-o.IndexBytes():]
		for row := range slices.Chunk(index[:len(index)-indexEndBytes], blockRowBytes) {
			n := min(int(le.Uint32(row[32:])), len(rest))
			le.PutUint32(row[40:], crc32.Checksum(rest[:n], castagnoli))
			rest = rest[n:]
		}
		o.Checksum = crc32.Checksum(index, castagnoli)
		batches, err := readTiered(t.Context(), &memory{objects: map[string][]byte{o.Key(): data}}, &o)
		if err != nil {
			require.ErrorIs(t, err, ErrDamaged)
			return
		}
		var all BatchBounds
		for _, b := range batches { // readers search by these ends
			require.Greater(t, b.Bounds().End, all.End)
			all = all.followedBy(b.Bounds())
		}
		require.Equal(t, o.BatchBounds, all)
	})
}
