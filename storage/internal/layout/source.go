package layout

import (
	"errors"
	"fmt"
	"io"
)

const (
	// walkChunk is the number of bytes that a walk reads at a time. They stay in the processor's cache until their
	// checksums are computed.
	walkChunk = 256 << 10
	// Block is the unit of I/O errors: if a byte cannot be read, its whole block counts as unreadable.
	Block = 4096
)

// UnreadableError reports that the bytes of a file from position From up to To cannot be read.
type UnreadableError struct {
	From, To int64
	Err      error
}

// Error implements error.
func (e *UnreadableError) Error() string {
	return fmt.Sprintf("bytes %d to %d cannot be read: %v", e.From, e.To-1, e.Err)
}

// Unwrap returns the error of the read.
func (e *UnreadableError) Unwrap() error { return e.Err }

// Source is a buffered reader of a segment file, for a [Walk]. After an I/O error, it determines which block is
// unreadable.
type Source struct {
	file       io.ReaderAt
	readAhead  int64 // the least number of bytes that one read of the file asks for
	start      int64
	buf        []byte           // the bytes of the file from start on
	unreadable *UnreadableError // the bytes after buf, if they cannot be read
}

// Reset makes s read another file. It keeps the buffer. size is the number of bytes that the caller expects to need. It
// only limits the read-ahead, so that a small file gets a small buffer: Read still returns bytes beyond size.
func (s *Source) Reset(file io.ReaderAt, size int64) {
	s.DiscardBuffer()
	s.file = file
	s.readAhead = min(size, walkChunk)
}

// Read returns the n bytes at pos, or fewer at the end of the file. They are valid until the next Read or
// DiscardBuffer. If some of them cannot be read, Read returns an *UnreadableError for the first ones.
func (s *Source) Read(pos, n int64) ([]byte, error) {
	if pos < s.start || pos+n > s.start+int64(len(s.buf)) {
		s.fill(pos, n)
	}
	b := s.buf[pos-s.start:]
	if int64(len(b)) >= n {
		return b[:n:n], nil
	}
	if s.unreadable != nil {
		return nil, s.unreadable
	}
	return b, nil
}

// DiscardBuffer discards the buffer, so that the next Read sees the current contents of the file.
func (s *Source) DiscardBuffer() { s.start, s.buf, s.unreadable = 0, s.buf[:0], nil }

// fill refills the buffer with at least n bytes from file position pos. It stops early at the end of the file, or at
// the first unreadable block, which it records in s.unreadable.
func (s *Source) fill(pos, n int64) {
	size := max(n, s.readAhead)
	if int64(cap(s.buf)) < size {
		s.buf = make([]byte, size)
	}
	s.start, s.unreadable = pos, nil
	s.buf = s.buf[:size]
	k, err := s.file.ReadAt(s.buf, pos)
	if err != nil && !errors.Is(err, io.EOF) {
		// The read failed after k bytes. Continue one block at a time, to find the block that is bad.
		k = s.fillBlocks(k)
	}
	s.buf = s.buf[:k]
}

// fillBlocks is called when a read into s.buf has failed after k bytes. It retries the rest one disk block at a time,
// and stops at the first unreadable block, which it records in s.unreadable. It returns the number of bytes in the
// buffer.
func (s *Source) fillBlocks(k int) int {
	for k < len(s.buf) {
		at := s.start + int64(k)
		end := at&^(Block-1) + Block // the next block boundary in the file
		n, err := s.file.ReadAt(s.buf[k:min(int64(len(s.buf)), end-s.start)], at)
		k += n
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			s.unreadable = &UnreadableError{From: at + int64(n), To: end, Err: err}
			break
		}
	}
	return k
}
