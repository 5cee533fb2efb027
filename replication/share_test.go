package replication

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// produced returns an independent append of a producer's batch with two records.
func produced(t *testing.T, partition uint32, producer int64, sequence int32) *core.Append {
	body := batch.Append(nil, []batch.Record{{}, {}}, 1)
	require.NoError(t, batch.SetProducer(body, producer, 0, sequence))
	a := core.NewAppend([]core.Batch{{Partition: partition, Checksum: batch.Checksum(body)}}, body)
	a.Independent = true
	return &a
}

// together runs calls while the core is busy, so that they can share an entry. A call is an append, or the partition
// for a single record. together returns the offsets of the single records.
func together(t *testing.T, n *Node, calls ...any) (offsets []uint64) {
	var done sync.WaitGroup
	done.Add(len(calls))
	n.coreLock <- struct{}{}
	for _, call := range calls {
		if a, ok := call.(*core.Append); ok {
			n.AppendShared(a, gather.NextWhenDone, func(*core.Append) { done.Done() })
			continue
		}
		n.AppendRecords(uint32(call.(int)), []storage.Record{{}}, gather.NextWhenDone, func(first uint64, _ core.NodeID, err error) {
			if err != nil {
				t.Error(err)
			}
			offsets = append(offsets, first)
			done.Done()
		})
	}
	<-n.coreLock
	n.wakeMainLoop()
	done.Wait()
	return offsets
}

// startWithProducers starts a solo node, and returns count producer ids.
func startWithProducers(t *testing.T, count int) (n *Node, ids []int64) {
	n = startSoloOn(t, vfs.NewMem(), 100*time.Millisecond)
	for range count {
		a := core.NewControl(catalog.IssueProducerID())
		require.NoError(t, n.Append(t.Context(), a))
		ids = append(ids, n.catalog.Producers().ID(a.Index))
	}
	return n, ids
}

func TestSharedEntryHasAnOutcomeForEachCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, ids := startWithProducers(t, 5)
		_, err := n.ChangeTopics(t.Context(), []catalog.Change{{Op: catalog.Create, Name: "a", Partitions: 1}})
		require.NoError(t, err)
		together(t, n, produced(t, 1, ids[0], 0))

		duplicate, first, gap, second := produced(t, 1, ids[0], 0), produced(t, 1, ids[1], 0), produced(t, 1, ids[2], 5), produced(t, 1, ids[3], 0)
		unknown, foreign := produced(t, 9, ids[3], 0), produced(t, 1, ids[4], 0)
		foreign.Batches[0].Sender = catalog.HashUser("mallory")
		next := produced(t, 1, ids[1], 2)
		require.Equal(t, []uint64{2, 5}, together(t, n, 1, duplicate, first, gap, 1, unknown, foreign, second, next))
		for a, want := range map[*core.Append]uint64{duplicate: 0, first: 3, second: 6, next: 8} {
			require.NoError(t, a.Err)
			require.NoError(t, a.Batches[0].Err)
			require.Equal(t, want, a.Batches[0].BaseOffset)
			require.Equal(t, a == duplicate, a.Batches[0].Duplicate)
		}
		require.Equal(t, first.Index, second.Index)
		require.Equal(t, first.Index+1, next.Index, "the producer's sequence is checked against earlier entries")

		for range 2 { // also if the entry has nothing else
			for a, want := range map[*core.Append]error{
				gap: catalog.ErrGap, unknown: catalog.ErrUnknown, foreign: catalog.ErrUnknownProducer,
			} {
				require.NoError(t, a.Err)
				require.ErrorIs(t, a.Batches[0].Err, want)
			}
			together(t, n, gap, unknown, foreign)
		}

		malformed, good := produced(t, 1, ids[2], 0), produced(t, 1, ids[3], 2)
		malformed.Batches[0].Length++
		together(t, n, good, malformed)
		require.ErrorIs(t, malformed.Err, batch.ErrMalformed)
		require.NoError(t, good.Err)
		require.EqualValues(t, 10, good.Batches[0].BaseOffset)
	})
}

// The batches of partition 0 share an entry like those of any other partition.
func TestSharingInPartitionZero(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, ids := startWithProducers(t, 2)
		a, b := produced(t, 0, ids[0], 0), produced(t, 0, ids[1], 0)
		require.Equal(t, []uint64{0, 5}, together(t, n, 0, a, b, 0))
		require.Equal(t, a.Index, b.Index)
	})
}
