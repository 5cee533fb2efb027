package batch

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
)

// tableBody returns a body with a table and its batches, and the rows.
func tableBody() (body []byte, rows []Row) {
	var data []byte
	for i := range 3 {
		b := Append(nil, make([]Record, i+1), 5)
		data = append(data, b...)
		rows = append(rows, Row{
			Partition: uint32(i * 1000),
			Count:     uint32(i + 1),
			Offset:    uint64(i) << 40,
			Length:    uint32(len(b)),
			Checksum:  Checksum(b),
		})
	}
	return append(AppendTable(nil, rows), data...), rows
}

func TestTable(t *testing.T) {
	body, rows := tableBody()
	table, err := ParseTable(body)
	require.NoError(t, err)
	require.Len(t, table, TableBytes(3))
	require.Equal(t, 3, table.Len())
	require.EqualValues(t, 6, table.Span())
	i := 0
	for r, b := range table.Batches(body) {
		require.Equal(t, rows[i], r)
		require.Equal(t, r.Checksum, Checksum(b))
		i++
	}
	require.Equal(t, 3, i)

	_, err = ParseTable(body[:len(body)-1])
	require.ErrorIs(t, err, ErrMalformed, "shorter than the batches")
	_, err = ParseTable(append(bytes.Clone(body), 0))
	require.ErrorIs(t, err, ErrMalformed, "longer than the batches")
	_, err = ParseTable(AppendTable(nil, nil))
	require.ErrorIs(t, err, ErrMalformed, "no rows")
	for _, change := range []func(r *Row){
		func(r *Row) { r.Count = 0 },
		func(r *Row) { r.Count = MaxRecords },
		func(r *Row) { r.Offset = maxOffset + 1 },
		func(r *Row) { r.Length = HeaderSize - 1 },
	} {
		bad := append([]Row(nil), rows...)
		change(&bad[1])
		_, err := ParseTable(append(AppendTable(nil, bad), body[TableBytes(3):]...))
		require.ErrorIs(t, err, ErrMalformed)
	}
}

func FuzzParseTable(f *testing.F) {
	body, _ := tableBody()
	f.Add(body)
	f.Fuzz(func(t *testing.T, b []byte) {
		table, err := ParseTable(b)
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		size := len(table)
		var rows []Row
		for r, b := range table.Batches(b) {
			require.Len(t, b, int(r.Length))
			size += len(b)
			rows = append(rows, r)
		}
		require.Len(t, b, size)
		require.Equal(t, []byte(table), AppendTable(nil, rows))
	})
}

func TestGapRows(t *testing.T) {
	body, rows := tableBody()
	data := body[TableBytes(3):]
	gap := Row{Partition: GapPartition, Count: 7}
	for _, test := range []struct {
		rows []Row
		ok   bool
	}{
		{[]Row{gap, rows[0], rows[1], gap, rows[2], gap}, true},
		{[]Row{gap, gap, rows[0], rows[1], rows[2]}, false},
		{[]Row{{Partition: GapPartition}, rows[0], rows[1], rows[2]}, false},
		{[]Row{{Partition: GapPartition, Count: 1, Offset: 1}, rows[0], rows[1], rows[2]}, false},
		{[]Row{{Partition: GapPartition, Count: 1, Checksum: 1}, rows[0], rows[1], rows[2]}, false},
		{[]Row{{GapPartition, rows[0].Count, rows[0].Offset, rows[0].Length, rows[0].Checksum}, rows[1], rows[2]}, false},
	} {
		b := append(AppendTable(nil, test.rows), data...)
		table, err := ParseCleaned(b)
		require.Equal(t, test.ok, err == nil, "%v", test.rows)
		_, strict := ParseTable(b)
		require.ErrorIs(t, strict, ErrMalformed)
		if test.ok {
			var got []Row
			for r, b := range table.Batches(b) {
				require.Equal(t, r.Checksum, Checksum(b))
				got = append(got, r)
			}
			require.Equal(t, test.rows, got)
			require.EqualValues(t, 6+21, table.Span())
		}
	}
	_, err := ParseCleaned(AppendTable(nil, []Row{gap}))
	require.ErrorIs(t, err, ErrMalformed, "no batch is left")
}
