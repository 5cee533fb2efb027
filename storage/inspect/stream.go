package inspect

import (
	"bufio"
	"errors"
	"fmt"
	"io"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/internal/layout"
)

// tailBytes is the maximum number of bytes after the last entry of a completed segment: zero padding and the footer.
const tailBytes = 2*layout.FooterSize - 1

// CheckSegment reads r to its end, and verifies that it is a complete, undamaged segment file with the given name and
// size. It returns the error from reading r, or a [*storage.CorruptionError].
func CheckSegment(name string, size int64, r io.Reader) error {
	// The buffer must hold the largest entry, or the whole file and one more byte to detect a file that is too long.
	buffer := min(size+1, layout.EntrySize(layout.MaxEntryBytes))
	c := &segmentCheck{r: bufio.NewReaderSize(r, int(buffer)), maxTime: layout.NoTime}
	err := c.checkSegment(name, size)
	if c.readErr == nil && err != nil {
		return &storage.CorruptionError{
			Path:     name,
			Position: c.filePos,
			Index:    c.logPosition.Index + 1,
			Offset:   c.logPosition.Offset,
			Reason:   err.Error(),
		}
	}
	return c.readErr
}

// segmentCheck holds the state of CheckSegment while it verifies a segment file that is read as a stream.
type segmentCheck struct {
	r       *bufio.Reader
	readErr error
	filePos int64 // of r in the file

	seed        layout.Seed      // the initial CRC value for the segment's entry headers
	cleaned     bool             // the segment has been cleaned, so entries may be missing
	logPosition storage.Position // after the last entry so far
	maxTime     int64
}

// peek returns the next n bytes, or fewer if the file ends or cannot be read.
func (c *segmentCheck) peek(n int64) []byte {
	b, err := c.r.Peek(int(n))
	if err != nil && err != io.EOF && err != bufio.ErrBufferFull { // ErrBufferFull: n exceeds the size of the file
		c.readErr = err
	}
	return b
}

// skip skips n bytes that peek has returned.
func (c *segmentCheck) skip(n int64) {
	_, _ = c.r.Discard(int(n)) // cannot fail
	c.filePos += n
}

// checkSegment verifies the header, entries and footer of the segment, which must have the given file name and size.
func (c *segmentCheck) checkSegment(name string, size int64) error {
	header, err := layout.ParseSegmentHeader(c.peek(layout.SegmentHeaderSize))
	c.seed = layout.NewSeed(header.Seed)
	c.cleaned = header.Flags&layout.FlagCleaned != 0
	c.logPosition = header.StartLogPos
	if err != nil {
		return err
	}
	if layout.SegmentName(header.StartLogPos.Index+1) != name {
		return fmt.Errorf("the segment follows entry %d, which its name does not say", header.StartLogPos.Index)
	}
	c.skip(layout.SegmentHeaderSize)
	// Everything before the last tailBytes is certainly entries.
	if err := c.checkEntries(size - tailBytes); err != nil {
		return err
	}
	// The rest holds padding, the footer and perhaps more entries, so read the footer first. The extra byte detects a
	// file that is too long.
	tail := c.peek(max(size-c.filePos, 0) + 1)
	switch {
	case c.filePos+int64(len(tail)) != size:
		return fmt.Errorf("the file does not have %d bytes", size)
	case len(tail) < layout.FooterSize:
		return errors.New("there is no footer")
	}
	footer, err := layout.ParseFooter(tail[len(tail)-layout.FooterSize:], size-layout.FooterSize)
	if err != nil {
		return err
	}
	if err := c.checkEntries(footer.EndFilePos); err != nil {
		return err
	}
	endsMatch := c.filePos == footer.EndFilePos &&
		layout.CheckSegmentEnd(c.logPosition, footer.EndLogPos, c.cleaned) == nil
	if !endsMatch || c.maxTime != footer.MaxTime {
		return errFooterMismatch
	}
	return nil
}

// checkEntries reads and verifies the log entries that begin before the file position endPos. Each must have valid
// checksums, and continue the one before it.
func (c *segmentCheck) checkEntries(endPos int64) error {
	for c.filePos < endPos {
		h, err := layout.ParseEntryHeader(c.peek(layout.EntryHeaderSize), c.seed)
		if err != nil {
			return err
		}
		_, body, err := layout.ParseEntry(c.peek(layout.EntrySize(h.BodyLen)), c.seed)
		if err != nil {
			return err
		}
		if err := h.CheckContinues(c.logPosition, c.cleaned); err != nil {
			return err
		}
		c.logPosition = h.LogPosAfter()
		c.maxTime = max(c.maxTime, layout.MaxTime(h.Kind, body))
		c.skip(layout.EntrySize(h.BodyLen))
	}
	return nil
}
