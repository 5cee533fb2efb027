package client

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
)

const (
	// backupPart is how many bytes of a file one request of a [Backup] reads, and backupAhead is how many requests are in
	// flight. Together, they suffice for 1 GB/s over a network with a round trip of 16 ms.
	backupPart  = 1 << 20
	backupAhead = 16
)

// Backup is the log of one server as it was at one moment: files with all committed records, which any number of
// servers and clients can change in the meantime. The server keeps them until Close. It ends the backup early if
// nothing is read for a minute, or if its disk is almost full.
//
// A Backup has its own connection. It is not safe for concurrent use.
type Backup struct {
	address string
	conn    net.Conn
	stall   time.Duration
	files   []storage.SnapshotFile
	end     uint64
	head    [wire.HeaderSize + 1]byte
	buf     []byte // the last payload
	next    []byte // requests that are being encoded
}

// Backup starts a backup of the server to which the client is connected. ctx limits this call only.
//
// The error is an [*OpError]. Its cause is a *wire.Error of code [wire.CodeOverloaded] if the server has too many backups
// or is still starting, and [wire.CodeLogFull] if its disk is almost full. Backup does not retry.
func (c *Client) Backup(ctx context.Context) (*Backup, error) {
	b := &Backup{address: c.Address(), stall: c.opts.StallTimeout}
	dialling, cancel := context.WithTimeout(ctx, c.opts.DialTimeout)
	defer cancel()
	var err error
	if b.conn, err = c.opts.connect(dialling, b.address); err != nil {
		return nil, err
	}
	err = b.during(ctx, func() error {
		b.next = wire.SnapshotRequest{}.AppendTo(hello.AppendTo(b.next[:0]))
		if err := b.send(); err != nil {
			return err
		}
		if err := b.receive(wire.TypeHelloResponse); err != nil {
			return err
		}
		if err := b.receive(wire.TypeSnapshotResponse); err != nil {
			return err
		}
		m, err := wire.Parse[wire.SnapshotResponse](b.buf)
		if err != nil {
			return fmt.Errorf("%w: %w", ErrProtocol, err)
		}
		b.end = m.End
		for _, f := range m.Files {
			if f.Size == 0 || f.Size > math.MaxInt64 {
				return fmt.Errorf("%w: file %q has %d bytes", ErrProtocol, f.Name, f.Size)
			}
			b.files = append(b.files, storage.SnapshotFile{Name: f.Name, Size: int64(f.Size), ID: f.ID})
		}
		return nil
	})
	if err != nil {
		b.Close()
		return nil, err
	}
	return b, nil
}

// EndOffset returns the global offset after the last record of the backup.
func (b *Backup) EndOffset() uint64 { return b.end }

// Address returns the address of the server.
func (b *Backup) Address() string { return b.address }

// Files returns the files of the backup. storage/FORMAT.md describes them. Their names come from the server: check them
// before using them as paths.
func (b *Backup) Files() []storage.SnapshotFile { return b.files }

// Close ends the backup, and closes its connection.
func (b *Backup) Close() {
	_ = b.conn.Close() // nothing that matters is on its way
}

// Copy reads files, given by their positions in Files, and passes their contents to write, in order and in parts. data is
// valid during the call. The contents have not been verified.
//
// The error is that of write, or an [*OpError]. The backup must be closed then.
func (b *Backup) Copy(ctx context.Context, files []int, write func(file int, data []byte) error) error {
	parts := &backupParts{of: b.files, files: files}
	ahead := make([]wire.SnapshotReadRequest, 0, backupAhead)
	var failed error
	err := b.during(ctx, func() error {
		for {
			b.next = b.next[:0]
			for len(ahead) < backupAhead {
				r, ok := parts.take()
				if !ok {
					break
				}
				ahead, b.next = append(ahead, r), r.AppendTo(b.next)
			}
			if len(ahead) == 0 {
				return nil
			}
			if err := b.send(); err != nil {
				return err
			}
			if err := b.receive(wire.TypeSnapshotReadResponse); err != nil {
				return err
			}
			r := ahead[0]
			if len(b.buf) != int(r.Length) {
				return fmt.Errorf("%w: %d bytes instead of %d", ErrProtocol, len(b.buf), r.Length)
			}
			if failed = write(int(r.File), b.buf); failed != nil {
				return nil
			}
			if err := ctx.Err(); err != nil {
				return err
			}
			ahead = append(ahead[:0], ahead[1:]...)
		}
	})
	if failed != nil {
		return failed
	}
	return err
}

// backupParts splits files into requests.
type backupParts struct {
	of    []storage.SnapshotFile
	files []int // that are left
	at    int64 // position in the first of them
}

func (p *backupParts) take() (r wire.SnapshotReadRequest, ok bool) {
	for len(p.files) > 0 {
		f := p.files[0]
		if n := min(p.of[f].Size-p.at, backupPart); n > 0 {
			r = wire.SnapshotReadRequest{File: uint32(f), Offset: uint64(p.at), Length: uint32(n)}
			p.at += n
			return r, true
		}
		p.files, p.at = p.files[1:], 0
	}
	return r, false
}

// during runs do, and makes its reads and writes fail when ctx ends. It returns an *OpError.
func (b *Backup) during(ctx context.Context, do func() error) error {
	stop := context.AfterFunc(ctx, func() { _ = b.conn.Close() })
	defer stop()
	err := do()
	if ended := ctx.Err(); err != nil && ended != nil {
		err = ended
	}
	if err != nil {
		return newOpError(subject{op: OpBackup}, b.address, nil, err)
	}
	return nil
}

// send sends the requests in b.next.
func (b *Backup) send() error {
	if len(b.next) == 0 {
		return nil
	}
	if err := b.conn.SetWriteDeadline(time.Now().Add(b.stall)); err != nil {
		return err
	}
	if _, err := b.conn.Write(b.next); err != nil {
		return fmt.Errorf("connection lost while sending: %w", withoutAddress(err))
	}
	return nil
}

// receive reads the next response into b.buf. It does not use a conn or a wire.Decoder, which would copy large frames:
// BenchmarkToArchive is then less than half as fast.
func (b *Backup) receive(want wire.Type) error {
	if err := b.read(b.head[:]); err != nil {
		return err
	}
	length := binary.LittleEndian.Uint32(b.head[:])
	f := wire.Frame{Type: wire.Type(b.head[wire.HeaderSize])}
	if length == 0 || length > wire.MaxFrame {
		return fmt.Errorf("%w: %w", ErrProtocol, &wire.FrameError{Length: length, Limit: wire.MaxFrame})
	}
	size := int(length) - 1
	if cap(b.buf) < size {
		b.buf = make([]byte, max(size, backupPart))
	}
	b.buf = b.buf[:size]
	if err := b.read(b.buf); err != nil {
		return err
	}
	f.Payload = b.buf
	refusal, err := f.Refusal()
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", ErrProtocol, err)
	case refusal != nil:
		return refusal
	case f.Type != want:
		return fmt.Errorf("%w: expected %s, but got %s", ErrProtocol, want, f.Type)
	}
	return nil
}

// read fills p. The server may take StallTimeout for each part of it that arrives.
func (b *Backup) read(p []byte) error {
	for len(p) > 0 {
		if err := b.conn.SetReadDeadline(time.Now().Add(b.stall)); err != nil {
			return err
		}
		n, err := b.conn.Read(p)
		if p = p[n:]; err != nil && len(p) > 0 {
			if err == io.EOF {
				err = io.ErrUnexpectedEOF
			}
			return receiveError(err)
		}
	}
	return nil
}
