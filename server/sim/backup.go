package sim

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// backupPause is the time between two backups.
const backupPause = 3 * time.Second

// scheduleBackups takes and verifies a backup of a random node every backupPause, until the fault phase ends.
func (w *world) scheduleBackups(rng *stream) {
	w.after(backupPause, func() {
		if n := rng.node(); n.core != nil && !n.corrupted {
			if err := n.backup(); err != nil {
				w.failRun("node %d: backup: %v", n.id, err)
			}
		}
		if !w.faultsOver {
			w.scheduleBackups(rng)
		}
	})
}

// backup takes a snapshot of the node's log. It returns an error unless the snapshot can be restored and contains only
// committed entries.
func (n *node) backup() error {
	// A snapshot is restorable only if the node's metadata describes everything in its log.
	if !n.core.Catalog().CoversLog() {
		return nil
	}
	snap, err := n.log.Snapshot(core.BackupState)
	if errors.Is(err, core.ErrState) || errors.Is(err, storage.ErrClosed) {
		return nil // the node is in a state transfer, or has stopped
	}
	if err != nil {
		return err
	}
	defer snap.Release()
	// Copy the snapshot's files to an empty disk, and open them there as a restore would.
	disk := vfs.NewMem()
	if err := disk.MkdirAll(dir); err != nil {
		return err
	}
	for i, f := range snap.Files() {
		mapped, rest, lease, err := snap.Read(i, 0, f.Size)
		if err != nil {
			return err
		}
		to, err := disk.Create(dir + "/" + f.Name)
		if err == nil {
			_, err = to.WriteAt(append(append([]byte(nil), mapped...), rest...), 0)
			err = errors.Join(err, to.Close())
		}
		lease.Release()
		if err != nil {
			return err
		}
	}
	src, err := rebuild.Open(context.Background(), dir, rebuild.Options{FS: disk})
	if err != nil {
		return err
	}
	defer src.Close()
	n.stats.Backups++
	// An empty log has nothing to compare.
	if src.End == src.First {
		return nil
	}
	if _, err := src.Topics(); err != nil {
		return err
	}
	if p, known := n.committedPositions[src.End.Index]; src.End.Index > n.lastCommitted || known && p != src.End {
		return fmt.Errorf("it ends at %+v, but only entries up to %d are committed, and the log position there is %+v",
			src.End, n.lastCommitted, p)
	}
	return nil
}
