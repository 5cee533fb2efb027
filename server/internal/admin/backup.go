package admin

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// MaxBackups is the maximum number of snapshots that clients read at the same time.
const MaxBackups = 4

// Backups serves the snapshots of the log that clients download.
type Backups struct {
	broker    *broker.Broker
	count     atomic.Int64 // number of backups in progress
	snapshots sync.Map     // has the *storage.Snapshot of each backup as a key
	tasks     sync.WaitGroup
}

// retainFiles reports whether a backup in progress has segments that were removed from the log.
func (bs *Backups) retainFiles() (retained bool) {
	bs.snapshots.Range(func(snap, _ any) bool {
		retained = bs.broker.Log.HoldsRemoved(snap.(*storage.Snapshot))
		return !retained
	})
	return retained
}

// Backup is a snapshot of the log that one client reads. The server ends it when the client has paused for too long, or
// when the disk is almost full. Its methods must not be called concurrently.
type Backup struct {
	// Files are the snapshot's files. The caller must not modify them.
	Files []storage.SnapshotFile

	backups *Backups
	snap    *storage.Snapshot
	// lastReadAt is when the last read ended, in Unix nanoseconds. It is math.MaxInt64 during a read, which has its own
	// timeout.
	lastReadAt atomic.Int64
	reason     atomic.Pointer[string] // why the backup was ended; nil until then
	ended      chan struct{}
	endOnce    sync.Once

	// file is the open segment that the client is reading, and fileIndex its index in Files. file is nil if the segment
	// on disk differs from the one in the snapshot.
	fileIndex int
	file      *os.File
}

// Start takes a snapshot of the log for the client to download. Only administrators may call it. The caller must
// close the backup.
func (bs *Backups) Start(c *broker.Caller) (*Backup, error) {
	b := bs.broker
	if err := c.CheckAdministrator(); err != nil {
		return nil, err
	}
	if b.DiskTight() {
		return nil, errcode.New(errcode.DiskFull,
			"the disk of this node is almost full: back up another node, or free some space")
	}
	// A restore needs metadata that lists all aborted and tiered batches of the log. This node's may be incomplete.
	if !b.Catalog.CoversLog() {
		return nil, b.Error(catalog.ErrStillLoading)
	}
	if bs.count.Add(1) > MaxBackups {
		bs.count.Add(-1)
		return nil, errcode.New(errcode.Overloaded,
			"%d backups of this node are in progress, which is the maximum: retry later, or back up another node",
			MaxBackups)
	}
	var snap *storage.Snapshot
	err := c.Audited(audit.Rescue, audit.Events("backup started", "node", b.Self), func() (err error) {
		snap, err = bs.snapshotForBackup()
		return err
	})
	if err != nil {
		bs.count.Add(-1)
		return nil, b.Error(err)
	}
	backup := &Backup{Files: snap.Files(), backups: bs, snap: snap, ended: make(chan struct{}), fileIndex: -1}
	backup.lastReadAt.Store(time.Now().UnixNano())
	bs.snapshots.Store(snap, nil)
	bs.tasks.Go(backup.watch)
	return backup, nil
}

// snapshotForBackup takes a snapshot of the log, unless this node lags so far that a restore would be incomplete.
func (bs *Backups) snapshotForBackup() (*storage.Snapshot, error) {
	snap, err := bs.broker.Log.Snapshot(core.BackupState)
	if errors.Is(err, core.ErrState) { // the node is still copying the log
		return nil, errcode.New(errcode.Overloaded, "%w", err)
	}
	if err != nil {
		return nil, err
	}
	// A node that is catching up copies compacted segments from another node. Suppose that compaction has removed a
	// key's old value because entry 900 has a new one. A snapshot that ends at entry 800 would have neither value.
	lastIndexSeenByCompaction := bs.broker.Catalog.SavedCleaningState().CleanedAsOf
	if snap.LastIndex() < lastIndexSeenByCompaction {
		snap.Release()
		return nil, errcode.New(errcode.ChangeRefused, "this node is still catching up, so its compacted topics "+
			"may be missing keys: retry later, or back up another node")
	}
	return snap, nil
}

// EndOffset returns the global offset after the last record of the snapshot.
func (b *Backup) EndOffset() uint64 { return b.snap.EndOffset() }

// watch ends the backup if the disk becomes almost full or the client stays idle for too long, because a snapshot pins
// the disk space of deleted segments. It returns when the backup has ended.
func (b *Backup) watch() {
	idle := b.backups.broker.Limits.Timeouts.BackupIdle
	for {
		select {
		case <-b.ended:
			return
		case now := <-time.After(min(time.Second, idle/4)):
			if b.backups.broker.DiskTight() {
				b.end("the disk of this node is almost full, and the backup kept the space of removed records: " +
					"back up another node, or free some space")
			} else if now.Sub(time.Unix(0, b.lastReadAt.Load())) > idle {
				b.end(fmt.Sprintf("the client has read nothing for %v", idle))
			}
		}
	}
}

// end releases the snapshot. Only the first call has an effect.
func (b *Backup) end(reason string) {
	b.endOnce.Do(func() {
		b.reason.Store(&reason)
		b.backups.snapshots.Delete(b.snap)
		b.snap.Release()
		b.backups.count.Add(-1)
		close(b.ended)
	})
}

// Close ends the backup.
func (b *Backup) Close() {
	b.end("the client has ended it")
	b.closeFile()
}

// BackupChunk is a byte range of one file of a backup, ready to be sent to the client. It is valid until Release.
type BackupChunk struct {
	// If File is not nil, read the range from File's current position. Otherwise the range is Mapped followed by Rest.
	// Mapped is memory-mapped, so read it only through AppendMapped, which survives a disk error.
	File         *os.File
	Mapped, Rest []byte

	backup *Backup
	lease  storage.Lease
}

// Read returns length bytes at offset of the file b.Files[file]. Only administrators may call it. It returns an
// error if b is nil.
func (bs *Backups) Read(c *broker.Caller, b *Backup, file int, offset, length int64) (BackupChunk, error) {
	if err := c.CheckAdministrator(); err != nil {
		return BackupChunk{}, err
	}
	if b == nil {
		return BackupChunk{}, errcode.New(errcode.InvalidRequest,
			"snapshot read request without a snapshot request before it on this connection")
	}
	mapped, rest, lease, err := b.snap.Read(file, offset, length)
	if reason := b.reason.Load(); err != nil && reason != nil {
		return BackupChunk{}, errcode.New(errcode.Overloaded, "the server has ended the backup: %s", *reason)
	}
	if errors.Is(err, storage.ErrBusy) || errors.Is(err, storage.ErrOutdated) || errors.Is(err, storage.ErrFault) {
		return BackupChunk{}, bs.broker.Error(err)
	}
	if err != nil {
		return BackupChunk{}, errcode.New(errcode.InvalidRequest, "%w", err)
	}
	// Suspend the backup's idle timeout until the chunk is released.
	b.lastReadAt.Store(math.MaxInt64)
	p := BackupChunk{Mapped: mapped, Rest: rest, backup: b, lease: lease}
	// Prefer sending straight from the file. If that is not possible, the chunk's mapped bytes are sent.
	if f := b.open(file); f != nil {
		if _, err := f.Seek(offset, io.SeekStart); err == nil {
			p.File = f
		}
	}
	return p, nil
}

// AppendMapped appends part, a subslice of the memory-mapped p.Mapped, to dst. After a disk error it appends zeros
// instead, and leaves it to the client to detect the damage.
func (p *BackupChunk) AppendMapped(dst, part []byte) []byte {
	dst, err := p.lease.Append(dst, part)
	if err != nil {
		p.damaged(err)
		return append(dst, make([]byte, len(part))...)
	}
	return dst
}

// Unreadable reports that reading p.File failed with a disk error, so that the segment gets repaired.
func (p *BackupChunk) Unreadable() { p.damaged(&storage.FaultError{Path: p.File.Name()}) }

// damaged logs err and requests a repair, if err indicates that the log is corrupt.
func (p *BackupChunk) damaged(err error) {
	if damage := storage.DamageIn(err); damage != nil {
		p.backup.backups.broker.Logger.Error("a backup found damage", "err", damage)
		p.backup.backups.broker.RequestRepair(damage)
	}
}

// Release invalidates the chunk's bytes, and restarts the backup's idle timeout.
func (p *BackupChunk) Release() {
	p.lease.Release()
	p.backup.lastReadAt.Store(time.Now().UnixNano())
}

// open opens b.Files[i], so that it can be sent without copying. It returns nil unless the file is a segment that is
// still identical to the snapshot's version: sealed, and neither deleted nor rewritten by the cleaner.
func (b *Backup) open(i int) *os.File {
	if i == b.fileIndex {
		return b.file
	}
	b.closeFile()
	b.fileIndex = i
	want := &b.Files[i]
	if filepath.Ext(want.Name) != ".log" {
		return nil // not worthwhile for index files
	}
	f, err := os.Open(b.snap.Path(i))
	if err != nil {
		return nil
	}
	info, err := f.Stat()
	if err == nil && info.Size() == want.Size {
		if id, err := storage.SegmentID(f, want.Size); err == nil && id == want.ID {
			b.file = f
			return f
		}
	}
	_ = f.Close() // only read
	return nil
}

func (b *Backup) closeFile() {
	if b.file != nil {
		_ = b.file.Close() // only read
	}
	b.fileIndex, b.file = -1, nil
}
