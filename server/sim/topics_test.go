package sim

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

// If an uncommitted tombstone counted, the checker would report an intact value as lost, and overlook a deleted value
// that has come back.
func TestLatestValuesCountOnlyCommittedTransactions(t *testing.T) {
	after := func(txn *transaction) map[string]string {
		return latestValues([]*record{
			{key: "a", name: "old a"},
			{key: "b", name: "old b"},
			{key: "a", name: "new a", txn: txn},
			{key: "b", name: "no b", tombstone: true, txn: txn},
		})
	}
	unchanged := map[string]string{"a": "old a", "b": "old b"}
	assert.Equal(t, unchanged, after(&transaction{}), "open")
	assert.Equal(t, unchanged, after(&transaction{endIndex: 9, aborted: true}), "aborted")
	assert.Equal(t, map[string]string{"a": "new a"}, after(&transaction{endIndex: 9}), "committed")
}
