package inspect

import (
	"errors"
	"fmt"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/internal/layout"
)

// tailBytes is the most that a sealed segment has after its last entry: zeros, and the footer.
const tailBytes = 2*layout.FooterSize - 1

// SegmentCheck verifies a sealed segment while it is being copied. Pass its bytes to Write, in order and in any parts.
type SegmentCheck struct {
	name string
	size int64

	pos     int64  // of the next item: the header, an entry, or the tail
	rest    []byte // the beginning of the next item, from earlier calls
	seed    layout.Seed
	gaps    bool
	at      storage.Place // after the last entry so far
	maxTime int64
	err     error
}

// NewSegmentCheck returns a check of the segment file with that name, which has size bytes.
func NewSegmentCheck(name string, size int64) *SegmentCheck {
	return &SegmentCheck{name: name, size: size, maxTime: layout.NoTime}
}

// Write implements [io.Writer]. The error is a [*storage.CorruptionError], which later calls return, too.
func (c *SegmentCheck) Write(b []byte) (int, error) {
	if c.err == nil {
		c.rest = append(c.rest, b...)
		done := c.items(c.rest)
		c.rest = append(c.rest[:0], c.rest[done:]...)
	}
	if c.err != nil {
		return 0, c.err
	}
	return len(b), nil
}

// Close returns the error of Write, or another one if the segment is not complete.
func (c *SegmentCheck) Close() error {
	if c.err == nil && c.pos < c.size {
		c.fail(layout.ErrShortEntry)
	}
	return c.err
}

func (c *SegmentCheck) fail(err error) {
	c.err = &storage.CorruptionError{Path: c.name, Position: c.pos, Index: c.at.Index + 1, Offset: c.at.Offset, Reason: err.Error()}
}

// items checks the complete items at the start of b, and returns their size.
func (c *SegmentCheck) items(b []byte) (done int) {
	for c.err == nil && done < len(b) {
		var n int64
		var err error
		switch left := b[done:]; {
		case c.pos == 0:
			n, err = c.header(left)
		case c.size-c.pos > tailBytes:
			n, err = c.entry(left)
		case int64(len(left)) > c.size-c.pos:
			err = errors.New("the file is too long")
		case int64(len(left)) == c.size-c.pos:
			n, err = c.tail(left)
		}
		if err != nil {
			c.fail(err)
		}
		if n == 0 {
			break
		}
		c.pos += n
		done += int(n)
	}
	return done
}

func (c *SegmentCheck) header(b []byte) (int64, error) {
	if len(b) < layout.SegmentHeaderSize {
		return 0, nil
	}
	h, err := layout.ParseSegmentHeader(b[:layout.SegmentHeaderSize])
	if err == nil && layout.SegmentName(h.Before.Index+1) != c.name {
		err = fmt.Errorf("the segment follows entry %d, which its name does not say", h.Before.Index)
	}
	c.seed, c.gaps, c.at = layout.NewSeed(h.Seed), h.Flags&layout.FlagCleaned != 0, h.Before
	return layout.SegmentHeaderSize, err
}

func (c *SegmentCheck) entry(b []byte) (int64, error) {
	h, body, err := layout.ParseEntry(b, c.seed)
	if errors.Is(err, layout.ErrShortEntry) {
		return 0, nil
	}
	if err == nil {
		err = h.Continues(c.at, c.gaps)
	}
	if err != nil {
		return 0, err
	}
	c.at, c.maxTime = h.After(), max(c.maxTime, layout.MaxTime(h.Kind, body))
	return layout.EntrySize(h.BodyLen), nil
}

// tail checks the last entries, and the footer.
func (c *SegmentCheck) tail(b []byte) (int64, error) {
	if len(b) < layout.FooterSize {
		return 0, errors.New("there is no footer")
	}
	at := c.size - layout.FooterSize
	f, err := layout.ParseFooter(b[len(b)-layout.FooterSize:], at)
	if err != nil {
		return 0, err
	}
	start := c.pos
	for c.pos < f.End {
		n, err := c.entry(b[c.pos-start : at-start])
		if err == nil && n == 0 {
			err = layout.ErrShortEntry
		}
		if err != nil {
			return 0, err
		}
		c.pos += n
	}
	if c.pos != f.End || layout.CanEnd(c.at, f.Last, c.gaps) != nil || c.maxTime != f.MaxTime {
		return 0, errFooterLast
	}
	c.pos, c.at = start, f.Last
	return int64(len(b)), nil
}
