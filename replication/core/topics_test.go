package core_test

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// one returns a batch of one record for a partition, and its body.
func one(partition uint32, value string) (core.Batch, []byte) {
	body := batch.Append(nil, []batch.Record{{Value: []byte(value)}}, 1)
	return core.Batch{Partition: partition, Checksum: batch.Checksum(body)}, body
}

// to returns an append of one record to each partition.
func to(partitions ...uint32) *core.Append {
	var batches []core.Batch
	var bodies [][]byte
	for _, p := range partitions {
		b, body := one(p, fmt.Sprint(p))
		batches, bodies = append(batches, b), append(bodies, body)
	}
	a := core.NewAppend(batches, bodies...)
	return &a
}

// do runs an append to its end.
func (n *testNode) do(a *core.Append) *core.Append {
	n.core.Append(a)
	n.cluster.settle()
	return a
}

// create creates topics with one partition each.
func (n *testNode) create(names ...string) {
	n.t.Helper()
	var changes []catalog.Change
	for _, name := range names {
		changes = append(changes, catalog.Change{Op: catalog.Create, Name: name, Partitions: 1})
	}
	a := n.do(core.NewChanges(changes...))
	require.NoError(n.t, a.Err)
	for _, err := range a.ChangeErrors {
		require.NoError(n.t, err)
	}
}

func (s *cluster) leader() *testNode {
	s.t.Helper()
	for _, n := range s.nodes {
		if n.core != nil && n.core.Status().Role == core.RoleLeader {
			return n
		}
	}
	s.t.Fatal("no leader")
	return nil
}

func (n *testNode) end(partition uint32) uint64 {
	n.t.Helper()
	u, err := n.core.Catalog().Usage(partition)
	require.NoError(n.t, err)
	return u.End
}

// Each partition has its own offsets. An append to several partitions is applied to all of them or to none.
func TestPartitionsHaveOwnOffsets(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	require.NoError(t, led.do(to(0)).Err)
	led.create("a", "b") // partitions 1 and 2
	require.NoError(t, led.do(to(2)).Err)
	a := led.do(to(0, 1, 2))
	require.NoError(t, a.Err)
	require.Equal(t, []uint64{1, 0, 1},
		[]uint64{a.Batches[0].BaseOffset, a.Batches[1].BaseOffset, a.Batches[2].BaseOffset})

	a = to(0, 1)
	a.Batches[1].Conditional, a.Batches[1].ExpectedEnd = true, 2
	require.ErrorIs(t, led.do(a).Err, storage.ErrNotAtEnd)
	require.ErrorIs(t, led.do(to(0, 3)).Err, catalog.ErrUnknown)
	require.ErrorIs(t, led.do(to(1, 1)).Err, batch.ErrMalformed, "each partition can have one batch")
	s.tick(nil, 2)
	for _, n := range s.nodes {
		require.Equal(t, []uint64{2, 1, 2}, []uint64{n.end(0), n.end(1), n.end(2)})
	}
}

// Records of independent callers are appended even if another caller's topic was deleted.
func TestIndependentBatches(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.create("a", "b")
	a := to(1, 7, 2, 8)
	a.Independent = true
	require.NoError(t, led.do(a).Err)
	require.ErrorIs(t, a.Batches[1].Err, catalog.ErrUnknown)
	require.ErrorIs(t, a.Batches[3].Err, catalog.ErrUnknown)
	require.EqualValues(t, 1, led.end(1))
	require.EqualValues(t, 1, led.end(2))
	a = to(7)
	a.Independent = true
	require.NoError(t, led.do(a).Err)
	require.ErrorIs(t, a.Batches[0].Err, catalog.ErrUnknown)
}

// A batch of an unknown partition leaves no trace: the log needs no table, and the batch uses no space in flight.
func TestUnknownPartitionsLeaveNoTrace(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	b0, body0 := one(0, "a")
	b1, body1 := one(7, string(make([]byte, 1<<20)))
	for range 80 { // more than MaxInFlightBytes together
		a := core.NewAppend([]core.Batch{b0, b1}, body0, body1)
		a.Independent = true
		require.NoError(t, led.do(&a).Err)
		require.NoError(t, led.do(to(0)).Err)
	}
	require.EqualValues(t, 160, led.end(0))
}

// A topic can be deleted directly after an append to it.
func TestAppendBeforeDeletion(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.create("a")
	a, deletion, late := to(1), core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "a"}), to(1)
	for _, a := range []*core.Append{a, deletion, late} {
		led.core.Append(a)
	}
	s.settle()
	require.NoError(t, a.Err)
	require.NoError(t, deletion.Err)
	require.ErrorIs(t, late.Err, catalog.ErrUnknown)
}

// An entry cannot have more records than a table can describe.
func TestAppendWithTooManyRecords(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.create("a")
	a := to(0, 1)
	for i := range a.Batches {
		body := a.Data[core.Headroom(2)+i*a.Batches[i].Length:][:a.Batches[i].Length]
		copy(body[2:], "\x7f\x00\x00\x00")  // last offset delta
		copy(body[36:], "\x7f\x00\x00\x01") // number of records
		a.Batches[i].Checksum = batch.Checksum(body)
	}
	require.ErrorIs(t, led.do(a).Err, storage.ErrTooLarge)
	require.NoError(t, led.do(to(0, 1)).Err)
}

// A batch that a producer sends again is found in its partition. An atomic append is recognised only as a whole.
func TestProducersHaveSequencesByPartition(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.create("a", "b")
	id := led.newProducer()
	produced := func(sequence int32, partitions ...uint32) *core.Append {
		a := to(partitions...)
		at := core.Headroom(len(partitions))
		for i := range a.Batches {
			b := &a.Batches[i]
			body := a.Data[at : at+b.Length]
			require.NoError(t, batch.SetProducer(body, id, 0, sequence))
			b.Checksum = batch.Checksum(body)
			at += b.Length
		}
		return a
	}
	for range 2 {
		a := led.do(produced(0, 1, 2))
		require.NoError(t, a.Err)
		require.Zero(t, a.Batches[0].BaseOffset+a.Batches[1].BaseOffset)
	}
	require.NoError(t, led.do(produced(0, 0)).Err)
	require.NoError(t, led.do(produced(1, 1)).Err)
	require.ErrorIs(t, led.do(produced(1, 1, 2)).Err, catalog.ErrGap)
	require.Equal(t, []uint64{1, 2, 1}, []uint64{led.end(0), led.end(1), led.end(2)})
}

// A node that restarts, and a node that joins, know all topics, although retention has removed the entries that created
// them. A producer is remembered, too.
func TestCheckpointsReplaceTheBeginning(t *testing.T) {
	s := startThree(t, func(n *testNode) { n.checkpoint = 2000 })
	led := s.leader()
	led.create("a", "b", "c")
	retried := to(2)
	body := retried.Data[core.Headroom(1):]
	require.NoError(t, batch.SetProducer(body, led.newProducer(), 0, 0))
	retried.Batches[0].Checksum = batch.Checksum(body)
	again := *retried
	require.NoError(t, led.do(retried).Err)
	for i := 0; led.log.FirstOffset() < 100; i++ {
		require.Less(t, i, 10_000, "retention removes nothing")
		require.NoError(t, led.do(to(1, 3)).Err)
		s.tick(nil, 1)
		for _, n := range s.nodes {
			require.NoError(t, n.log.TruncatePrefix(n.log.State().KeepFromIndex))
		}
	}
	ends := []uint64{led.end(0), led.end(1), led.end(2), led.end(3)}

	for _, n := range s.nodes {
		n.stop()
	}
	s.nodes[2].disk = vfs.NewMem()
	for _, n := range s.nodes {
		n.boot()
	}
	s.tick(nil, 100)
	for _, n := range s.nodes {
		require.True(t, n.core.Catalog().FullyLoaded())
		require.Equal(t, ends, []uint64{n.end(0), n.end(1), n.end(2), n.end(3)})
		topic, found := n.core.Catalog().Lookup("b")
		require.True(t, found)
		require.Equal(t, []uint32{2}, topic.Partitions)
	}
	led = s.leader()
	again.Batches = []core.Batch{{Partition: 2, Length: len(body), Checksum: batch.Checksum(body)}}
	require.NoError(t, led.do(&again).Err)
	require.True(t, again.Batches[0].Duplicate)
	require.NoError(t, led.do(to(0, 1, 2, 3)).Err)
}

// The storage library cannot append to a log that a server has used, even if it has no records.
func TestLibraryCannotAppend(t *testing.T) {
	s, n := newSolo(t)
	n.boot()
	s.settle()
	n.stop()

	log, err := storage.Open("log",
		storage.Options{FS: n.disk, Executor: executor.NewManual(n.now), SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	_, err = log.Append(storage.Record{})
	require.ErrorIs(t, err, storage.ErrTopics)
	_, err = log.AppendControl(nil).Wait()
	require.ErrorIs(t, err, storage.ErrTopics)
	require.NoError(t, log.Close())
}

// A single server continues with a damaged batch, because the entry's table says where the partitions end. If the
// header is damaged, too, the server only serves reads.
func TestSoloNodeWithDamagedTopics(t *testing.T) {
	for _, inHeader := range []bool{false, true} {
		_, n := newSolo(t)
		n.boot()
		n.create("a")
		b0, body0 := one(0, "value")
		b1, body1 := one(1, string(make([]byte, 1000)))
		large := core.NewAppend([]core.Batch{b0, b1}, body0, body1)
		require.NoError(t, n.do(&large).Err)
		for len(n.log.SegmentStarts()) < 3 { // Open does not check sealed segments
			require.NoError(t, n.do(to(0, 1)).Err)
		}
		end := n.end(1)
		n.stop()
		n.corrupt(large.Index, inHeader)
		n.boot()
		a := n.do(to(0, 1))
		if inHeader {
			require.ErrorIs(t, a.Err, core.ErrOverloaded)
			require.ErrorContains(t, a.Err, "only serves reads")
			continue
		}
		require.NoError(t, a.Err)
		require.Equal(t, []uint64{end, end}, []uint64{a.Batches[0].BaseOffset, a.Batches[1].BaseOffset})
	}
}

// Control entries have the same limit as entries with records. What does not fit is refused, and the cluster continues.
func TestControlEntriesFitIntoFrames(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	var changes []catalog.Change
	for i := range storage.MaxEntryBytes / catalog.MaxName {
		changes = append(changes, catalog.Change{
			Op: catalog.Create, Name: fmt.Sprintf("%0*d", catalog.MaxName, i), Partitions: 1,
		})
	}
	a := led.do(core.NewChanges(changes...))
	require.NoError(t, a.Err)
	require.NoError(t, a.ChangeErrors[0])
	require.ErrorIs(t, a.ChangeErrors[len(changes)-1], storage.ErrTooLarge)

	starts := make([]catalog.Start, catalog.MaxStarts+1)
	for i := range starts {
		starts[i] = catalog.Start{Partition: math.MaxUint32 - 1 - uint32(i), Offset: math.MaxUint64}
	}
	require.ErrorIs(t, led.do(core.NewControl(catalog.AdvanceLogStarts(0, starts...))).Err, storage.ErrTooLarge)
	require.LessOrEqual(t, len(catalog.EncodeStarts(starts[1:])), storage.MaxEntryBytes)
	require.NoError(t, led.do(to(0)).Err)
}
