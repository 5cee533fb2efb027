package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
)

func TestDurableWrites(t *testing.T) {
	at := func(seconds int64) time.Time { return time.Unix(seconds, 0) }
	var writes durableWrites
	take := func(index uint64) time.Time { return writes.take(&core.Append{Index: index, Started: at(1)}, at(9)) }
	writes.add(10, 11, at(2))
	writes.add(12, 12, at(3))
	require.Equal(t, at(2), take(10))
	require.Equal(t, at(2), take(11))
	require.Equal(t, at(3), take(12))
	require.Equal(t, at(1), take(10), "a retry does not wait for the disk")
	require.Equal(t, at(9), take(13), "the entry is not durable")

	writes.add(12, 12, at(4))
	require.Equal(t, at(4), take(12), "the entry was replaced")

	for i := range uint64(2 * maxDurableWrites) {
		writes.add(13+i, 13+i, at(5))
	}
	require.Len(t, writes, maxDurableWrites)
	require.Equal(t, at(5), take(12+2*maxDurableWrites))
}
