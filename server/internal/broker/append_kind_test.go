package broker

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRulesOfAppendKinds(t *testing.T) {
	for name, c := range map[string]struct {
		kind, inTransaction  AppendKind
		independent, lenient bool
	}{
		"zero value": {kind: AppendKind{}, inTransaction: Atomic},
		"import":     {kind: Import, inTransaction: Import, lenient: true},
		"produce":    {kind: Produce, inTransaction: inTransaction, independent: true, lenient: true},
		"stubs":      {kind: stubs, inTransaction: stubs, independent: true},
	} {
		require.Equal(t, c.inTransaction, c.kind.transactional(), name)
		// A transaction changes neither rule.
		for _, kind := range []AppendKind{c.kind, c.inTransaction} {
			require.Equal(t, c.independent, kind.independent(), name)
			require.Equal(t, c.lenient, kind.lenient(), name)
		}
	}
}

func TestSecondBatchForAPartitionIsRefused(t *testing.T) {
	earlier := PartitionSet{}
	require.NoError(t, earlier.Add(&Batch{To: Numbered(1)}))
	require.NoError(t, earlier.Add(&Batch{To: Numbered(2)}))
	require.Equal(t, errTwoBatches, earlier.Add(&Batch{To: Numbered(1)}))
}
