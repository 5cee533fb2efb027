package storage

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"runtime/debug"

	"github.com/zue-log/zue/storage/internal/layout"
)

const (
	// maxExcerptSegments is the number of segments that an excerpt may keep mapped.
	maxExcerptSegments = 16
	// excerptBuffer is how much of an excerpt is verified or written at a time, in bytes.
	excerptBuffer = 128 << 10
)

// Excerpt is a range of consecutive entries of a log, including control entries, that can be written out as a
// self-contained segment file, for example to archive it. Its methods must not be called concurrently.
type Excerpt struct {
	// StartLogPos is the log position before the first entry, and EndLogPos the log position after the last one.
	StartLogPos, EndLogPos Position

	created int64      // creation time for the header of the segment file, in Unix milliseconds
	runs    []entryRun // the encoded entries; each element comes from a single segment of the log
	bytes   int64      // total length of the entries
}

// entryRun is a part of an [Excerpt]: consecutive, verified entries of one segment, as they are stored.
type entryRun struct {
	entries []byte
	seed    uint32 // the segment's seed for header checksums
	lease   Lease  // keeps entries mapped; zero if they are on the heap
}

// Excerpt selects the committed entries with the indexes (after, last], so that they can be written out as a segment
// file, for example to archive them. The result has at least one entry, but may end early, for example at maxBytes. It
// keeps the entries' segments on the disk until Release. pace, if not nil, is called with the size of each chunk that
// was read, and may sleep to limit the load.
//
// Errors: *IndexError if the first entry is not committed, or is in a removed or rewritten segment; *CorruptionError if
// it is damaged; *FaultError; ErrBusy; ErrClosed.
func (l *Log) Excerpt(after, last uint64, maxBytes int, pace func(bytes int)) (*Excerpt, error) {
	before, err := l.PositionAfter(after)
	if err != nil {
		return nil, err
	}
	e := &Excerpt{StartLogPos: before, EndLogPos: before, created: l.opts.Executor.Now().UnixMilli()}
	for segments := 0; e.bytes < int64(maxBytes); {
		stored, lease, err := l.ReadStored(e.EndLogPos.Index, last, min(maxBytes-int(e.bytes), excerptBuffer))
		if err == nil && (len(stored.Bytes) == 0 || stored.Format == FormatCleaned) {
			err = &IndexError{Index: e.EndLogPos.Index + 1, First: l.CleanedEnd().Index + 1, Last: last}
		}
		if err != nil && len(e.runs) == 0 {
			lease.Release()
			return nil, err
		}
		// A different lease means that this chunk comes from another segment.
		if len(e.runs) == 0 || e.runs[len(e.runs)-1].lease != lease {
			segments++
		}
		full := len(e.runs) > 0 && e.bytes+int64(len(stored.Bytes)) > int64(maxBytes)
		if err != nil || full || segments > maxExcerptSegments {
			// Return the entries so far. An error is reported only for the first chunk.
			lease.Release()
			break
		}
		e.runs = append(e.runs, entryRun{stored.Bytes, stored.Seed, lease})
		e.EndLogPos = stored.LastKnownLogPos
		e.bytes += int64(len(stored.Bytes))
		if pace != nil {
			pace(len(stored.Bytes))
		}
	}
	return e, nil
}

// DescribeSegment reads the header and the footer of a sealed segment of size bytes. The result has no Age. The error
// is that of f, or wraps ErrCorrupt or ErrVersion.
func DescribeSegment(f io.ReaderAt, size int64) (Segment, error) {
	h, footer, err := parseHeaderAndFooter(f, size)
	return Segment{
		StartLogPos: h.StartLogPos,
		EndLogPos:   footer.EndLogPos,
		Bytes:       footer.EndFilePos - layout.SegmentHeaderSize,
		Cleaned:     h.Flags&layout.FlagCleaned != 0,
	}, err
}

// parseHeaderAndFooter reads and decodes the header and the footer of a sealed segment file of size bytes.
func parseHeaderAndFooter(f io.ReaderAt, size int64) (h layout.SegmentHeader, footer layout.Footer, err error) {
	head, foot, err := readHeaderAndFooter(f, size)
	if err != nil {
		return h, footer, err
	}
	h, err = layout.ParseSegmentHeader(head)
	if err == nil {
		footer, err = layout.ParseFooter(foot, size-layout.FooterSize)
	}
	if err != nil && !errors.Is(err, ErrVersion) {
		err = fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return h, footer, err
}

// ExcerptOf reads the entries after the log position startPos from the sealed segment file f, which has size bytes.
// If the caller knows that the first skipBytes bytes of entries precede startPos, it can save reading them. 0 is always
// safe.
//
// The error is that of f, or wraps ErrVersion or ErrCorrupt. It is also ErrCorrupt if no entry follows startPos.
func ExcerptOf(f io.ReaderAt, size, skipBytes int64, startPos Position) (*Excerpt, error) {
	header, footer, err := parseHeaderAndFooter(f, size)
	if err != nil {
		return nil, err
	}
	from := layout.SegmentHeaderSize + min(max(skipBytes, 0), footer.EndFilePos-layout.SegmentHeaderSize)
	unread := make([]byte, footer.EndFilePos-from)
	if _, err := io.ReadFull(io.NewSectionReader(f, from, int64(len(unread))), unread); err != nil {
		return nil, err
	}
	seed := layout.NewSeed(header.Seed)
	entries := unread
	keptEnd := startPos
	for len(unread) > 0 {
		h, _, err := layout.ParseEntry(unread, seed)
		// Drop the entries up to startPos, and check that each later one follows its predecessor.
		beforeStart := keptEnd == startPos && h.Index <= startPos.Index
		if err == nil && !beforeStart {
			err = h.CheckFollows(keptEnd)
			keptEnd = h.LogPosAfter()
		}
		if err == nil && layout.EntrySize(h.BodyLen) > int64(len(unread)) {
			err = layout.ErrShortEntry
		}
		if err != nil {
			return nil, fmt.Errorf("entries after %d: %w: %w", startPos.Index, ErrCorrupt, err)
		}
		unread = unread[layout.EntrySize(h.BodyLen):]
		if beforeStart {
			entries = unread
		}
	}
	if keptEnd == startPos || keptEnd != footer.EndLogPos {
		return nil, fmt.Errorf("entries after %d: %w: they end at %d, and the segment at %d",
			startPos.Index, ErrCorrupt, keptEnd.Index, footer.EndLogPos.Index)
	}
	return &Excerpt{
		StartLogPos: startPos,
		EndLogPos:   keptEnd,
		created:     header.Created,
		runs:        []entryRun{{entries: entries, seed: header.Seed}},
		bytes:       int64(len(entries)),
	}, nil
}

// Name returns the name for the segment file that [Excerpt.Write] produces.
func (e *Excerpt) Name() string { return layout.SegmentName(e.StartLogPos.Index + 1) }

// Size returns the number of bytes that [Excerpt.Write] writes.
func (e *Excerpt) Size() int64 {
	return layout.FooterAt(layout.SegmentHeaderSize+e.bytes) + layout.FooterSize
}

// VisitControl calls visit for each control entry. body is valid during the call. The error is a *FaultError or a
// *CorruptionError.
func (e *Excerpt) VisitControl(visit func(index uint64, body []byte)) error {
	return e.each(trustBatches, func(h layout.EntryHeader, body []byte) error {
		if h.Kind == layout.KindControl {
			visit(h.Index, body)
		}
		return nil
	})
}

// Write writes the entries to w as a sealed segment file. The error is that of w, a *FaultError or a *CorruptionError.
func (e *Excerpt) Write(w io.Writer) error {
	out := copyingWriter{bufio.NewWriterSize(w, excerptBuffer)}
	header := layout.SegmentHeader{StartLogPos: e.StartLogPos, Created: e.created, Seed: e.runs[0].seed}
	footer := layout.Footer{
		EndFilePos: layout.SegmentHeaderSize + e.bytes, EndLogPos: e.EndLogPos, MaxTime: layout.NoTime,
	}
	_ = out.write(header.Encode()) // out keeps its first error
	seed := layout.NewSeed(header.Seed)
	var head [layout.EntryHeaderSize]byte
	var zeros [layout.FooterSize]byte
	err := e.each(verifyBatches, func(h layout.EntryHeader, body []byte) error {
		// Each segment has its own initial value (seed) for header checksums. The entries may come from several
		// segments, so recompute the checksum with this file's seed.
		h.Put(head[:], seed)
		footer.MaxTime = max(footer.MaxTime, layout.MaxTime(h.Kind, body))
		_ = out.write(head[:])
		_ = out.write(body)
		paddingBytes := layout.EntrySize(h.BodyLen) - layout.EntryHeaderSize - int64(len(body))
		return out.write(zeros[:paddingBytes])
	})
	if err != nil {
		return err
	}
	_ = out.write(zeros[:layout.FooterAt(footer.EndFilePos)-footer.EndFilePos])
	_ = out.write(footer.Encode())
	return out.buffer.Flush()
}

// copyingWriter is a buffered writer for memory-mapped bytes. It always copies them, because the underlying writer
// might read them on another goroutine, where nothing catches the memory fault that a disk error causes.
type copyingWriter struct{ buffer *bufio.Writer }

// write writes b in pieces that fit into the buffer, because bufio would pass a larger one on without copying it.
func (w copyingWriter) write(b []byte) (err error) {
	for len(b) > 0 && err == nil {
		n := min(len(b), max(w.buffer.Available(), 1))
		_, err = w.buffer.Write(b[:n])
		b = b[n:]
	}
	return err
}

// each calls visit for every entry, and stops at the first error. Because a mapped file can be damaged at any time, it
// verifies the bodies of control entries again, and all other bodies too if verifyAll is true.
func (e *Excerpt) each(verifyAll bool, visit func(h layout.EntryHeader, body []byte) error) error {
	for _, r := range e.runs {
		if err := r.each(verifyAll, visit); err != nil {
			return err
		}
	}
	return nil
}

// each calls visit for every entry of r, and stops at the first error. It verifies the bodies of control entries, and
// all other bodies too if verifyAll is true.
func (r *entryRun) each(verifyAll bool, visit func(h layout.EntryHeader, body []byte) error) (err error) {
	path := ""
	if r.lease.s != nil {
		path = r.lease.s.path
	}
	defer catchMmapFault(path, &err, debug.SetPanicOnFault(true))
	seed := layout.NewSeed(r.seed)
	for b := r.entries; len(b) > 0; {
		h, body, err := layout.SplitEntry(b, seed)
		if err == nil && (verifyAll || h.Kind == layout.KindControl) {
			err = layout.CheckBody(h.Kind, body, h.BodyCRC)
		}
		if err != nil {
			return &CorruptionError{Path: path, Reason: err.Error()}
		}
		if err := visit(h, body); err != nil {
			return err
		}
		b = b[layout.EntrySize(h.BodyLen):]
	}
	return nil
}

// Release ends the use of the excerpt. It must be called once for a result of [Log.Excerpt].
func (e *Excerpt) Release() {
	for _, r := range e.runs {
		r.lease.Release()
	}
}
