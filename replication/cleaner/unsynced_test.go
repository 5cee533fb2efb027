package cleaner

import (
	"errors"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// A single server that does not sync each append can lose committed entries. The cleaner must not have relied on them.

func newUnsynced(t *testing.T) *timed {
	d := newTimed(t)
	require.NoError(t, d.log.Close())
	d.o.Sync = storage.SyncNever()
	d.open()
	d.restart()
	return d
}

// cutPower loses all that is not synced, but keeps the cleaner's progress.
func (d *timed) cutPower() {
	d.disk = d.disk.Crash(nil)
	d.o.FS = d.disk
	d.open()
	d.restart()
}

// appendEncoded appends a batch with one record.
func (d *timed) appendEncoded(partition uint32, body []byte) {
	d.append(storage.KindBatches, d.body(part{partition: partition, records: make([]storage.Record, 1), encoded: body}))
}

func marker(kind catalog.MarkerKind) []byte {
	body := batch.Append(nil, []batch.Record{{Headers: []batch.RecordHeader{catalog.Marker{Kind: kind, Producer: 1}.Header()}}}, 1)
	batch.MarkControl(body)
	return body
}

// begin begins a transaction with one record.
func (d *timed) begin(partition uint32, key, value string) {
	body := batch.Append(nil, []batch.Record{{Key: []byte(key), Value: []byte(value)}}, 1)
	require.NoError(d.t, batch.SetProducer(body, 1, 0, 0))
	batch.MarkTransactional(body)
	d.appendEncoded(0, marker(catalog.Begin))
	d.appendEncoded(partition, body)
}

func TestCommitIsDurableBeforeOldValueGoes(t *testing.T) {
	d := newUnsynced(t)
	p := d.change(catalog.Create, "t", 1, compact)[0]
	d.put(p, "k", secret)
	d.begin(p, "k", "new")
	d.fill(0, 100, 1)
	d.allow(0)
	require.NoError(t, errors.Join(d.c.Run(), d.log.Sync()))

	d.appendEncoded(0, marker(catalog.Commit))
	commit := d.log.LastPosition().Index
	d.disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpRename && d.log.DurableIndex() < commit {
			t.Error("after a power failure, the key would have no committed value")
		}
		return nil
	})
	require.NoError(t, d.c.Run())
	require.False(t, d.has(secret))
}

// The deletion of a held topic lets Compacted pass its old records. If the topic came back, only their tombstones would
// go.
func TestDeletionIsDurableBeforeProgressPassesIt(t *testing.T) {
	d := newUnsynced(t)
	p := d.change(catalog.Create, "t", 1, compact, setting(catalog.MinCompactionLagMillis, day))[0]
	d.node.put(p, "k", []byte(secret))
	d.node.put(p, "k", nil)
	d.allow(0)
	require.NoError(t, errors.Join(d.c.Run(), d.log.Sync()))

	d.change(catalog.Delete, "t", 0)
	require.NoError(t, d.c.Run())
	d.cutPower()
	d.rests()
	require.False(t, d.has(secret))
}

func TestProgressWaitsForFailedSync(t *testing.T) {
	n, disk := testNode(t)
	require.NoError(t, n.log.Close())
	n.o.Sync = storage.SyncNever()
	n.open()
	n.fill(0, 100, 1)
	n.allow(0)
	disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	c := n.smallCleaner(nil)
	require.ErrorIs(t, c.Run(), syscall.EIO)
	require.Zero(t, c.Progress())
}
