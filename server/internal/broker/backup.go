package broker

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
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// MaxBackups is the maximum number of snapshots that clients read at the same time.
const MaxBackups = 4

// Backup is a snapshot of the log that one client reads. The broker ends it when the client has paused for too long, or when
// the disk is almost full. Its methods must not be called concurrently.
type Backup struct {
	// Files are the snapshot's files. The caller must not modify them.
	Files []storage.SnapshotFile

	broker  *Broker
	snap    *storage.Snapshot
	used    atomic.Int64 // Unix time of the end of the last read, in ns; math.MaxInt64 during a read, which has its own timeout
	reason  atomic.Pointer[string]
	ended   chan struct{}
	endOnce sync.Once

	// file is the segment that the client reads, by its position in Files. It is nil if that segment is not on the disk as
	// the snapshot has it.
	at   int
	file *os.File
}

// StartBackup takes a snapshot, for administrators. The caller must close it.
func (c *Caller) StartBackup() (*Backup, error) {
	b := c.broker
	if err := c.CheckAdministrator(); err != nil {
		return nil, err
	}
	if b.DiskTight() {
		return nil, errcode.New(errcode.DiskFull, "the disk of this node is almost full: back up another node, or free some space")
	}
	if !b.catalog.CoversLog() {
		return nil, b.Error(catalog.ErrIncomplete)
	}
	if b.backups.Add(1) > MaxBackups {
		b.backups.Add(-1)
		return nil, errcode.New(errcode.Overloaded, "%d backups of this node are in progress, which is the maximum: retry later, or back up another node", MaxBackups)
	}
	snap, err := b.Log.Snapshot(core.BackupState)
	if errors.Is(err, core.ErrState) { // the node is still copying the log
		err = errcode.New(errcode.Overloaded, "%w", err)
	}
	if err != nil {
		b.backups.Add(-1)
		return nil, b.Error(err)
	}
	backup := &Backup{Files: snap.Files(), broker: b, snap: snap, ended: make(chan struct{}), at: -1}
	backup.used.Store(time.Now().UnixNano())
	b.snapshots.Store(snap, nil)
	b.tasks.Go(backup.watch)
	return backup, nil
}

// EndOffset returns the global offset after the last record of the snapshot.
func (b *Backup) EndOffset() uint64 { return b.snap.EndOffset() }

// watch returns when the backup has ended, and ends it if necessary.
func (b *Backup) watch() {
	idle := b.broker.Limits.Timeouts.BackupIdle
	for {
		select {
		case <-b.ended:
			return
		case now := <-time.After(min(time.Second, idle/4)):
			if b.broker.DiskTight() {
				b.end("the disk of this node is almost full, and the backup kept the space of removed records: back up another node, or free some space")
			} else if now.Sub(time.Unix(0, b.used.Load())) > idle {
				b.end(fmt.Sprintf("the client has read nothing for %v", idle))
			}
		}
	}
}

// end releases the snapshot. Only the first call has an effect.
func (b *Backup) end(reason string) {
	b.endOnce.Do(func() {
		b.reason.Store(&reason)
		b.broker.snapshots.Delete(b.snap)
		b.snap.Release()
		b.broker.backups.Add(-1)
		close(b.ended)
	})
}

// Close ends the backup.
func (b *Backup) Close() {
	b.end("the client has ended it")
	b.closeFile()
}

// ArchivedSegment is a range of a file of a backup. It is valid until Release.
type ArchivedSegment struct {
	// File is positioned at the range. If it is nil, the range is Mapped, which only AppendMapped may read, followed by Rest.
	File         *os.File
	Mapped, Rest []byte

	backup *Backup
	lease  storage.Lease
}

// ReadBackup returns length bytes of a file of a backup, for administrators. It refuses a nil backup.
func (c *Caller) ReadBackup(b *Backup, file int, offset, length int64) (ArchivedSegment, error) {
	if err := c.CheckAdministrator(); err != nil {
		return ArchivedSegment{}, err
	}
	if b == nil {
		return ArchivedSegment{}, errcode.New(errcode.InvalidRequest, "snapshot read request without a snapshot request before it on this connection")
	}
	mapped, rest, lease, err := b.snap.Read(file, offset, length)
	if reason := b.reason.Load(); err != nil && reason != nil {
		return ArchivedSegment{}, errcode.New(errcode.Overloaded, "the server has ended the backup: %s", *reason)
	}
	if errors.Is(err, storage.ErrBusy) || errors.Is(err, storage.ErrOutdated) || errors.Is(err, storage.ErrFault) {
		return ArchivedSegment{}, c.broker.Error(err)
	}
	if err != nil {
		return ArchivedSegment{}, errcode.New(errcode.InvalidRequest, "%w", err)
	}
	b.used.Store(math.MaxInt64)
	p := ArchivedSegment{Mapped: mapped, Rest: rest, backup: b, lease: lease}
	if f := b.open(file); f != nil {
		if _, err := f.Seek(offset, io.SeekStart); err == nil {
			p.File = f
		}
	}
	return p, nil
}

// AppendMapped appends a part of p.Mapped. If the disk cannot read it, it appends zeros, and the client finds the damage.
func (p *ArchivedSegment) AppendMapped(dst, part []byte) []byte {
	dst, err := p.lease.Append(dst, part)
	if err != nil {
		p.damaged(err)
		return append(dst, make([]byte, len(part))...)
	}
	return dst
}

// Unreadable reports that the disk could not read p.File.
func (p *ArchivedSegment) Unreadable() { p.damaged(&storage.FaultError{Path: p.File.Name()}) }

func (p *ArchivedSegment) damaged(err error) {
	if damage := storage.DamageIn(err); damage != nil {
		p.backup.broker.Logger.Error("a backup found damage", "err", damage)
		p.backup.broker.foundDamage(damage)
	}
}

// Release ends the use of p.
func (p *ArchivedSegment) Release() {
	p.lease.Release()
	p.backup.used.Store(time.Now().UnixNano())
}

// open returns the file of a segment if the disk has it as the snapshot does: it is sealed, and was not removed or cleaned.
// Otherwise, it returns nil.
func (b *Backup) open(i int) *os.File {
	if i == b.at {
		return b.file
	}
	b.closeFile()
	b.at = i
	want := &b.Files[i]
	if filepath.Ext(want.Name) != ".log" {
		return nil // for indexes, it does not pay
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
	b.at, b.file = -1, nil
}
