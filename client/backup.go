package client

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
)

const (
	// A Backup reads a file in chunks of backupChunkSize bytes, with up to backupReadAhead requests in flight. That is
	// enough for 1 GB/s over a network with a round-trip time of 16 ms.
	backupChunkSize = 1 << 20
	backupReadAhead = 16
)

// Backup reads a consistent snapshot of one server's log: a set of files with all records that were committed when the
// backup began. The log may keep changing meanwhile. The server retains the snapshot until Close, but drops it early if
// nothing is read for a minute or if its disk is almost full.
//
// A Backup has its own connection. Its methods may be called concurrently.
type Backup struct {
	client       *Client
	address      string
	conn         net.Conn
	stallTimeout time.Duration
	files        []storage.SnapshotFile
	end          uint64 // global offset after the snapshot's last record

	mu  sync.Mutex // held during a read
	err error      // error of the first failed read
}

// Backup starts a backup of the server to which the client is connected. ctx limits this call only.
//
// The error is an [*OpError]. Its cause is a *wire.Error of code [wire.CodeOverloaded] if the server has too many
// backups or is still starting, and [wire.CodeLogFull] if its disk is almost full. Backup does not retry.
func (c *Client) Backup(ctx context.Context) (*Backup, error) {
	b := &Backup{client: c, address: c.Address(), stallTimeout: c.opts.StallTimeout}
	dialling, cancel := context.WithTimeout(ctx, c.opts.DialTimeout)
	defer cancel()
	var err error
	if b.conn, err = c.opts.connect(dialling, b.address); err != nil {
		return nil, err
	}
	if err := b.withContext(ctx, b.start); err != nil {
		b.Close()
		return nil, err
	}
	return b, nil
}

// start sends the protocol handshake, asks the server for a snapshot of its log, and reads the snapshot's file list.
func (b *Backup) start() error {
	requests := hello.AppendTo(nil)
	requests = wire.SnapshotRequest{}.AppendTo(requests)
	if err := b.send(requests); err != nil {
		return err
	}
	if _, err := b.receive(wire.TypeHelloResponse); err != nil {
		return err
	}
	for {
		if more, err := b.receiveFiles(); !more || err != nil {
			return err
		}
	}
}

// receiveFiles reads one response with part of the snapshot's file list, and adds the files to b.files. It reports
// whether the list continues in another response.
func (b *Backup) receiveFiles() (more bool, err error) {
	payload, err := b.receive(wire.TypeSnapshotResponse)
	if err != nil {
		return false, err
	}
	m, err := wire.Parse[wire.SnapshotResponse](payload)
	if err != nil {
		return false, fmt.Errorf("%w: %w", ErrProtocol, err)
	}
	b.end = m.End
	for _, f := range m.Files {
		if f.Size == 0 || f.Size > math.MaxInt64 {
			return false, fmt.Errorf("%w: file %q has %d bytes", ErrProtocol, f.Name, f.Size)
		}
		b.files = append(b.files, storage.SnapshotFile{Name: f.Name, Size: int64(f.Size), ID: f.ID})
	}
	return m.Continues(), nil
}

// EndOffset returns the global offset (which counts the records of all partitions) after the backup's last record.
func (b *Backup) EndOffset() uint64 { return b.end }

// ClusterID asks the server for the id of its cluster, in 16 hexadecimal digits. The backup's [Client] must still be
// open.
func (b *Backup) ClusterID(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, b.stallTimeout)
	defer cancel()
	st, err := b.client.Status(ctx)
	if err != nil || st.Cluster == nil {
		return "", err
	}
	return st.Cluster.ID, nil
}

// Address returns the address of the server.
func (b *Backup) Address() string { return b.address }

// Files returns the files of the backup. storage/FORMAT.md describes them. Their names come from the server: check them
// before using them as paths.
func (b *Backup) Files() []storage.SnapshotFile { return b.files }

// Close ends the backup, and closes its connection.
func (b *Backup) Close() {
	_ = b.conn.Close() // the connection only carries read requests, so no data can be lost
}

// ReadAt fills p from the file Files()[file], starting at the given byte offset. It does not verify checksums. The
// error is an [*OpError], and all later calls return the same error.
func (b *Backup) ReadAt(ctx context.Context, file int, p []byte, offset int64) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.err == nil {
		b.err = b.withContext(ctx, func() error { return b.readAt(ctx, file, p, offset) })
	}
	return b.err
}

// readAt fills p with pipelined requests for one chunk each, and reads the responses directly into p.
func (b *Backup) readAt(ctx context.Context, file int, p []byte, offset int64) error {
	if c, hasToken := b.conn.(*tokenConn); hasToken && c.due() {
		if err := c.renew(ctx, c.exchange); err != nil {
			return err
		}
	}
	requested := 0
	for done := 0; done < len(p); {
		var requests []byte
		for requested < min(len(p), done+backupReadAhead*backupChunkSize) {
			n := min(len(p)-requested, backupChunkSize)
			requests = wire.SnapshotReadRequest{
				File:   uint32(file),
				Offset: uint64(offset) + uint64(requested),
				Length: uint32(n),
			}.AppendTo(requests)
			requested += n
		}
		if err := b.send(requests); err != nil {
			return err
		}
		size, err := b.readHeader(wire.TypeSnapshotReadResponse)
		if err != nil {
			return err
		}
		part := p[done:min(len(p), done+backupChunkSize)]
		if size != len(part) {
			return fmt.Errorf("%w: %d bytes instead of %d", ErrProtocol, size, len(part))
		}
		if err := b.read(part); err != nil {
			return err
		}
		done += size
	}
	return nil
}

// withContext runs do, and interrupts it by closing the connection if ctx is done. The error is an *OpError.
func (b *Backup) withContext(ctx context.Context, do func() error) error {
	defer context.AfterFunc(ctx, b.Close)()
	if err := do(); err != nil || ctx.Err() != nil {
		return newOpError(errorContext{op: opBackup}, b.address, nil, cmp.Or(ctx.Err(), err))
	}
	return nil
}

func (b *Backup) send(requests []byte) error {
	if len(requests) == 0 {
		return nil
	}
	if err := b.conn.SetWriteDeadline(time.Now().Add(b.stallTimeout)); err != nil {
		return err
	}
	if _, err := b.conn.Write(requests); err != nil {
		return fmt.Errorf("connection lost while sending: %w", withoutAddress(err))
	}
	return nil
}

// receive returns the payload of the next response.
func (b *Backup) receive(want wire.Type) ([]byte, error) {
	size, err := b.readHeader(want)
	if err != nil {
		return nil, err
	}
	payload := make([]byte, size)
	return payload, b.read(payload)
}

// readHeader reads the header of the next response, which must be of type want, and returns the size of the payload
// that follows. If the server sent an error instead, readHeader returns it.
//
// Backup parses frames itself because wire.Decoder copies large ones, which more than halves the throughput in
// BenchmarkToArchive.
func (b *Backup) readHeader(want wire.Type) (size int, err error) {
	head := make([]byte, wire.HeaderSize+1) // the length, and a type byte that the length includes
	if err := b.read(head); err != nil {
		return 0, err
	}
	length := binary.LittleEndian.Uint32(head)
	got := wire.Type(head[wire.HeaderSize])
	if length == 0 || length > wire.MaxFrame {
		return 0, fmt.Errorf("%w: %w", ErrProtocol, &wire.FrameError{Length: length, Limit: wire.MaxFrame})
	}
	if got == want {
		return int(length) - 1, nil
	}
	f := wire.Frame{Type: got, Payload: make([]byte, length-1)}
	if err := b.read(f.Payload); err != nil {
		return 0, err
	}
	refusal, err := f.Refusal()
	switch {
	case err != nil:
		return 0, fmt.Errorf("%w: %w", ErrProtocol, err)
	case refusal != nil:
		return 0, refusal
	}
	return 0, fmt.Errorf("%w: expected %s, but got %s", ErrProtocol, want, got)
}

// read fills p from the connection. It fails if no data arrives for Options.StallTimeout.
func (b *Backup) read(p []byte) error {
	for len(p) > 0 {
		if err := b.conn.SetReadDeadline(time.Now().Add(b.stallTimeout)); err != nil {
			return err
		}
		n, err := b.conn.Read(p)
		p = p[n:]
		if err != nil && len(p) > 0 {
			if err == io.EOF {
				err = io.ErrUnexpectedEOF
			}
			return receiveError(err)
		}
	}
	return nil
}
