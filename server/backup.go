package server

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

const (
	// maxBackups is the maximum number of snapshots that clients read at the same time.
	maxBackups = 4
	// backupIdle is how long a client may pause between two reads of a snapshot. The snapshot keeps the disk space of all
	// segments that are removed in the meantime.
	backupIdle = time.Minute
	// snapshotFileMemory is the approximate memory, in bytes, for each file in the answer to a snapshot request.
	snapshotFileMemory = 150
	// sendChunk is how many bytes of a file are sent at a time. Each chunk has its own deadline.
	sendChunk = 1 << 20
)

// backup is a snapshot of the log that one client reads. Its watch ends it when the client has paused for too long, or when
// the disk is almost full.
type backup struct {
	snap    *storage.Snapshot
	used    atomic.Int64 // Unix time of the end of the last read, in ns; math.MaxInt64 during a read, which has its own timeout
	reason  atomic.Pointer[string]
	ended   chan struct{}
	endOnce sync.Once
	running *atomic.Int64 // counts the backups that have not ended

	// file is the segment that the client reads, by its position in files. It is nil if that segment is not on the disk as
	// the snapshot has it. Only the session uses these fields.
	files []storage.SnapshotFile
	at    int
	file  *os.File
}

// snapshot answers a snapshot request, and ends the session's previous snapshot.
func (c *session) snapshot(wire.SnapshotRequest) error {
	c.endBackup()
	b, err := c.server.startBackup()
	if err != nil {
		return err
	}
	c.backup = b
	files := b.files
	if err := c.take(len(files) * snapshotFileMemory); err != nil {
		return err
	}
	m := wire.SnapshotResponse{End: b.snap.EndOffset(), Files: make([]wire.SnapshotFile, len(files))}
	for i, f := range files {
		m.Files[i] = wire.SnapshotFile{Name: f.Name, Size: uint64(f.Size), ID: f.ID}
	}
	c.out = m.AppendTo(c.out)
	return nil
}

// startBackup takes a snapshot, and starts its watch.
func (s *service) startBackup() (*backup, error) {
	if s.diskTight() {
		return nil, &wire.Error{Code: wire.CodeLogFull, Message: "the disk of this node is almost full: back up another node, or free some space"}
	}
	if !s.node.Catalog().Complete() { // the snapshot might lack the checkpoint with the topics
		return nil, catalog.ErrIncomplete
	}
	if s.backups.Add(1) > maxBackups {
		s.backups.Add(-1)
		return nil, &wire.Error{Code: wire.CodeOverloaded, Message: fmt.Sprintf("%d backups of this node are in progress, which is the maximum: retry later, or back up another node", maxBackups)}
	}
	snap, err := s.log.Snapshot(core.BackupState)
	if err == nil && len(snap.Files()) > wire.MaxSnapshotFiles {
		snap.Release()
		err = fmt.Errorf("the log has %d files: %w", len(snap.Files()), storage.ErrTooLarge)
	}
	if err != nil {
		s.backups.Add(-1)
		if errors.Is(err, core.ErrState) { // the node is still copying the log
			err = &wire.Error{Code: wire.CodeOverloaded, Message: err.Error()}
		}
		return nil, err
	}
	b := &backup{snap: snap, ended: make(chan struct{}), running: &s.backups, files: snap.Files(), at: -1}
	b.used.Store(time.Now().UnixNano())
	s.running.Go(func() { s.watch(b) }) // the session is running, so Shutdown still waits
	return b, nil
}

// watch returns when the backup has ended, and ends it if necessary.
func (s *service) watch(b *backup) {
	ticks := time.NewTicker(min(time.Second, s.backupIdle/4))
	defer ticks.Stop()
	for {
		select {
		case <-b.ended:
			return
		case now := <-ticks.C:
			if s.diskTight() {
				b.end("the disk of this node is almost full, and the backup kept the space of removed records: back up another node, or free some space")
			} else if now.Sub(time.Unix(0, b.used.Load())) > s.backupIdle {
				b.end(fmt.Sprintf("the client has read nothing for %v", s.backupIdle))
			}
		}
	}
}

// end releases the snapshot. Only the first call has an effect.
func (b *backup) end(reason string) {
	b.endOnce.Do(func() {
		b.reason.Store(&reason)
		b.snap.Release()
		b.running.Add(-1)
		close(b.ended)
	})
}

// endBackup ends the session's snapshot, if it has one.
func (c *session) endBackup() {
	if c.backup != nil {
		c.backup.end("the client has ended it")
		c.backup.closeFile()
		c.backup = nil
	}
}

// readSnapshot answers a snapshot read request.
func (c *session) readSnapshot(m wire.SnapshotReadRequest) error {
	b := c.backup
	if b == nil {
		return &wire.Error{Code: wire.CodeInvalidMessage, Message: "snapshot read request without a snapshot request before it on this connection"}
	}
	b.used.Store(math.MaxInt64)
	defer func() { b.used.Store(time.Now().UnixNano()) }()
	mapped, rest, lease, err := b.snap.Read(int(m.File), int64(m.Offset), int64(m.Length))
	if reason := b.reason.Load(); err != nil && reason != nil {
		return &wire.Error{Code: wire.CodeOverloaded, Message: "the server has ended the backup: " + *reason}
	}
	if err != nil {
		return &wire.Error{Code: wire.CodeInvalidMessage, Message: err.Error()}
	}
	defer lease.Release()
	c.out = wire.AppendSnapshotReadHeader(c.out, int(m.Length))
	if f := b.open(int(m.File)); f != nil {
		return c.sendFile(f, int64(m.Offset), int64(m.Length))
	}
	for part := range slices.Chunk(mapped, maxCopy) {
		if c.out, err = lease.Append(c.out, part); err != nil {
			c.server.damaged(err)
			c.out = append(c.out, make([]byte, len(part))...) // the client finds the damage
		}
		if len(c.out) >= flushBytes {
			if err := c.flush(); err != nil {
				return err
			}
		}
	}
	c.out = append(c.out, rest...)
	return nil
}

// open returns the file of a segment if the disk has it as the snapshot does: it is sealed, and was not removed or cleaned.
// Otherwise, it returns nil.
func (b *backup) open(i int) *os.File {
	if i == b.at {
		return b.file
	}
	b.closeFile()
	b.at = i
	want := &b.files[i]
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

func (b *backup) closeFile() {
	if b.file != nil {
		_ = b.file.Close() // only read
	}
	b.at, b.file = -1, nil
}

// sendFile sends n bytes of a file after c.out. The kernel copies them from its cache to the connection. If the disk cannot
// read them, the client gets zeros, and finds the damage.
func (c *session) sendFile(f *os.File, offset, n int64) error {
	if err := c.flush(); err != nil {
		return err
	}
	if _, err := f.Seek(offset, io.SeekStart); err != nil {
		return err
	}
	for n > 0 {
		if err := c.conn.SetWriteDeadline(time.Now().Add(c.server.writeTimeout)); err != nil {
			return c.setWriteError(err)
		}
		sent, err := io.CopyN(c.conn, f, min(n, sendChunk))
		c.server.sentBytes.Add(uint64(sent))
		if n -= sent; err == io.EOF || errors.Is(err, syscall.EIO) {
			c.server.damaged(&storage.FaultError{Path: f.Name()})
			for ; n > 0 && err != nil; n -= flushBytes {
				if err := c.write(make([]byte, min(n, flushBytes))); err != nil {
					return err
				}
			}
		} else if err != nil {
			return c.setWriteError(err)
		}
	}
	if err := c.conn.SetWriteDeadline(time.Time{}); err != nil {
		return c.setWriteError(err)
	}
	return nil
}

// damaged makes the node repair damage, if err reports any.
func (s *service) damaged(err error) {
	if damage := storage.DamageIn(err); damage != nil {
		s.logger.Error("a backup found damage", "err", damage)
		s.foundDamage(damage)
	}
}
