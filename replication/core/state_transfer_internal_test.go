package core

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// The others do not wait for a node that was away for too long. When it is back and copies the log, perhaps from the
// beginning, they must wait. Otherwise they clean what it is still missing, and it starts again.
func TestAway(t *testing.T) {
	c := &Core{
		cfg: Config{AwayTicks: 100}, membership: membership{peers: map[PeerID]*peer{}},
		catalog: catalog.New(0, catalog.DefaultPolicy),
	}
	const id, match = PeerID(2), 50
	p := c.membership.peer(id)
	p.report.LastIndex = match
	require.False(t, c.shouldStopWaitingFor(id, match))
	c.ticks += 99
	require.False(t, c.shouldStopWaitingFor(id, match))
	c.ticks++
	require.True(t, c.shouldStopWaitingFor(id, match))
	for p.report.LastIndex = range uint64(match) {
		c.ticks += 99
		require.False(t, c.shouldStopWaitingFor(id, match), "it has copied entries up to %d", p.report.LastIndex)
	}
	c.ticks += 100
	require.True(t, c.shouldStopWaitingFor(id, match))
}

// A segment with records spans fewer than 2^32 offsets. If one record is left of more than that, the copy needs a
// second segment although it has few bytes.
func TestCopyOfManyOffsets(t *testing.T) {
	open := func() *storage.Log {
		ex := executor.NewManual(time.Unix(1, 0))
		log, err := storage.Open("log", storage.Options{FS: vfs.NewMem(), Executor: ex, ManualCommit: true})
		require.NoError(t, err)
		return log
	}
	from, to := open(), open()
	body := batch.Append(nil, []batch.Record{{Value: []byte("v")}}, 1)
	require.NoError(t, from.WriteEntries(storage.NewEntry(1, 1, storage.KindData, body)))
	require.NoError(t, from.Commit(1))
	first, lease, err := from.ReadStored(0, 1, maxCopyBytes)
	require.NoError(t, err)
	defer lease.Release()

	responses := []storage.Stored{first}
	nothing := storage.RawEntries{Format: storage.FormatCleaned}
	for i := range uint64(6) { // 2^31 offsets each
		end := storage.Position{Index: 100 * (i + 1), Term: 1, Offset: (i + 1) << 31, ChainHash: i}
		responses = append(responses, storage.Stored{
			RawEntries: nothing, ThroughIndex: end.Index, LastKnownLogPos: end,
		})
	}
	p := &copier{
		end: responses[6].LastKnownLogPos, segmentBytes: 64 << 20,
		open: func(log *storage.Log, _ uint64) (*storage.SegmentWriter, error) { return log.Extend() },
	}
	for i := range responses {
		require.NoError(t, p.write(to, &responses[i]))
	}
	require.Equal(t, p.end, to.LastPosition())
	require.Len(t, to.Sealed(), 2)
}

// If the damage was transient, the cleaner can rewrite the segment just as its repair begins. The repair must not undo
// that.
func TestRepairKeepsOnlyCurrentEntries(t *testing.T) {
	ex := executor.NewManual(time.Unix(1, 0))
	log, err := storage.Open("log", storage.Options{FS: vfs.NewMem(), Executor: ex, ManualCommit: true})
	require.NoError(t, err)
	body := batch.Append(nil, []batch.Record{{Value: []byte("v")}}, 1)
	for index := uint64(1); index <= 2; index++ {
		require.NoError(t, log.WriteEntries(storage.NewEntry(index, 1, storage.KindData, body)))
		require.NoError(t, log.Commit(index))
		_, err = log.Roll()
		require.NoError(t, err)
	}
	ex.Advance(0)
	p := &copier{end: log.Sealed()[0].EndLogPos, open: func(log *storage.Log, _ uint64) (*storage.SegmentWriter, error) {
		require.NoError(t, log.Clean(0, 1, func(uint64, batch.Row, []byte) ([]byte, error) { return nil, nil }))
		w, _, err := log.Replace(1)
		return w, err
	}}
	_, err = p.copyOwn(log, 0)
	require.NoError(t, err)
	_, _, err = log.Read(0)
	require.ErrorIs(t, err, storage.ErrNoRecord)
}
