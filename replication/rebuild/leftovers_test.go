package rebuild

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

// The standby knew that entry 2 was committed, and its log ended with entry 5 of term 3. Each entry has 10 records.
func TestForkSearch(t *testing.T) {
	position := func(index, term uint64) storage.Position {
		return storage.Position{Index: index, Term: term, Offset: 10 * index, ChainHash: 100*index + term}
	}
	const cleaned = 0
	for name, c := range map[string]struct {
		terms       []uint64 // of the old node's entries, from index 1 on
		offset      uint64
		exact       bool
		maybeShared []uint64
	}{
		"same entry":                  {terms: []uint64{1, 1, 2, 3, 3, 4}, offset: 50, exact: true},
		"cleaned, but same leader":    {terms: []uint64{1, 1, cleaned, cleaned, cleaned, 3}, offset: 50, exact: true},
		"shorter log":                 {terms: []uint64{1, 1, 2, 3}, offset: 40, exact: true},
		"deposed after a shared one":  {terms: []uint64{1, 1, 2, 3, 4, 4}, offset: 40, exact: true},
		"deposed before a shared one": {terms: []uint64{1, 1, 2, 4, 4, 4}, offset: 20, maybeShared: []uint64{3}},
		"this leader was deposed":     {terms: []uint64{1, 1, 2, 2, 2, 2}, offset: 20, maybeShared: []uint64{3, 4, 5}},
		"cleaned, and a new leader":   {terms: []uint64{1, 1, 2, 3, cleaned, 4}, offset: 40},
	} {
		t.Run(name, func(t *testing.T) {
			search := forkSearch{standbyEnd: position(5, 3), commitIndex: 2}
			var entries []storage.Entry
			for i, term := range c.terms {
				if term != cleaned {
					entries = append(entries, storage.Entry{Index: uint64(i + 1), Term: term})
					_ = search.visit(position(uint64(i+1), term))
				}
			}
			fork := search.fork()
			require.Equal(t, c.offset, fork.Offset)
			require.Equal(t, c.exact, fork.Exact)
			var maybeShared []uint64
			for _, e := range entries {
				if e.Index > fork.index && fork.maybeShared(&e) {
					maybeShared = append(maybeShared, e.Index)
				}
			}
			require.Equal(t, c.maybeShared, maybeShared)
		})
	}
}
