package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// imported returns an append of one record at each offset of partition 1, which must end at end.
func imported(end uint64, offsets ...uint64) *core.Append {
	var batches []core.Batch
	var bodies [][]byte
	for _, offset := range offsets {
		b, body := one(1, "v")
		b.Conditional, b.ExpectedEnd, b.SkippedOffsets = true, end, offset-end
		batches, bodies, end = append(batches, b), append(bodies, body), offset+1
	}
	a := core.NewAppend(batches, bodies...)
	a.Imported = true
	return &a
}

func TestImport(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	require.NoError(t, led.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "a", Partitions: 1, Import: true, Source: "s"})).Err)
	require.NoError(t, led.do(imported(0, 5, 6, 1e12)).Err)
	require.ErrorIs(t, led.do(imported(0, 5)).Err, storage.ErrNotAtEnd)

	first, second, late := imported(1e12+1, 2e12), imported(2e12+1, 3e12), imported(3e12+1, 3e12+1)
	for _, a := range []*core.Append{
		first, second, core.NewChanges(catalog.Change{Op: catalog.Alter, Name: "a", Import: true}),
	} {
		led.core.Append(a)
	}
	require.ErrorIs(t, led.do(late).Err, catalog.ErrChanging)
	require.NoError(t, first.Err)
	require.NoError(t, second.Err)
	require.EqualValues(t, 3e12, second.Batches[0].BaseOffset)
	require.ErrorIs(t, led.do(imported(3e12+1, 3e12+1)).Err, catalog.ErrNotImporting)
	require.NoError(t, led.do(to(1)).Err)
	s.tick(nil, 2)
	for _, n := range s.nodes {
		p, _, _ := n.core.Catalog().Policy(1)
		require.EqualValues(t, 5, p.ImportEnd, "it includes the appends in flight")
		require.EqualValues(t, 3e12+2, n.end(1))
	}
}

func TestInvalidImports(t *testing.T) {
	for name, spoil := range map[string]func(*core.Append){
		"independent":   func(a *core.Append) { a.Independent = true },
		"unconditional": func(a *core.Append) { a.Batches[0].Conditional = false },
		"too far":       func(a *core.Append) { a.Batches[0].ExpectedEnd = catalog.MaxImportOffset },
		"overflow":      func(a *core.Append) { a.Batches[0].ExpectedEnd, a.Batches[0].SkippedOffsets = 1<<63, 1<<63 },
		"producer": func(a *core.Append) {
			require.NoError(t, batch.SetProducer(a.Data[core.Headroom(1):], 7, 0, 0))
		},
		"control": func(a *core.Append) { batch.MarkControl(a.Data[core.Headroom(1):]) },
	} {
		a := imported(0, 5)
		spoil(a)
		require.ErrorIs(t, a.Check(), core.ErrInvalidAppend, name)
	}
	gap, empty := imported(0, 5), core.NewAppend([]core.Batch{{Partition: 1}}, batch.Empty())
	gap.Imported = false
	require.ErrorIs(t, gap.Check(), batch.ErrMalformed)
	require.ErrorIs(t, empty.Check(), batch.ErrMalformed)
}
