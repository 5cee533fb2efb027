package inspect

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
)

// Flaw is a difference between damaged bytes and the expected ones.
type Flaw struct {
	// Field is a name from FORMAT.md, such as "entry index". For a "checksum", it is unknown which of the summed bytes
	// are damaged, unless another Flaw names them.
	Field    string
	Position int64  // in the file: of the field, or of the first byte that the checksum covers
	Found    string // the value in the file
	Want     string // the expected value; "" if unknown
}

// String returns f in one line.
func (f Flaw) String() string {
	if f.Want == "" {
		return fmt.Sprintf("%s at position %d: %s", f.Field, f.Position, f.Found)
	}
	return fmt.Sprintf("%s at position %d: found %s, expected %s", f.Field, f.Position, f.Found, f.Want)
}

// diagnosis computes the flaws of damaged bytes when it is called, because this can take long. A nil diagnosis has
// none.
type diagnosis func() []Flaw

func (c diagnosis) flaws() []Flaw {
	if c == nil {
		return nil
	}
	return c()
}

// structure has the bytes of a header or footer, which starts with a checksum of the other fields.
type structure struct {
	name   string
	fields []layout.Field
	pos    int64
	b      []byte
	sum    func(b []byte) uint32
}

// show formats the value of field f in b.
func show(f layout.Field, b []byte) string {
	var v [8]byte
	copy(v[:], b[f.At:][:f.Size])
	n := binary.LittleEndian.Uint64(v[:])
	if f.Hex {
		return fmt.Sprintf("0x%0*x", 2*f.Size, n)
	}
	return fmt.Sprint(n)
}

// flaw returns a Flaw for field f, whose expected value is want.
func (s *structure) flaw(f layout.Field, want string) Flaw {
	return Flaw{s.name + " " + f.Name, s.pos + int64(f.At), show(f, s.b), want}
}

// differs returns a Flaw for each field that differs from want, except the checksum.
func (s *structure) differs(want any) (flaws []Flaw) {
	b := make([]byte, len(s.b))
	_, _ = binary.Encode(b, binary.LittleEndian, want) // cannot fail: b has the right length
	for _, f := range s.fields[1:] {
		if !bytes.Equal(b[f.At:][:f.Size], s.b[f.At:][:f.Size]) {
			flaws = append(flaws, s.flaw(f, show(f, b)))
		}
	}
	return flaws
}

// checksum verifies the checksum of s. If it does not match, but does after a change of one byte, that byte is the
// damage, and all is true. (This happens by chance once in about 2^32 damaged bytes.) Otherwise it returns both
// checksums.
func (s *structure) checksum() (flaws []Flaw, all bool) {
	le := binary.LittleEndian
	want := s.sum(s.b[4:])
	if le.Uint32(s.b) == want {
		return nil, false
	}
	fixed := bytes.Clone(s.b)
	for i := range fixed {
		for range 255 {
			fixed[i]++
			if le.Uint32(fixed) != s.sum(fixed[4:]) {
				continue
			}
			for _, f := range s.fields {
				if i >= f.At && i < f.At+f.Size {
					flaw := s.flaw(f, show(f, fixed))
					flaw.Position = s.pos + int64(i)
					return []Flaw{flaw}, true
				}
			}
		}
		fixed[i]++
	}
	return []Flaw{{s.name + " checksum", s.pos, fmt.Sprintf("0x%08x", want), fmt.Sprintf("0x%08x", le.Uint32(s.b))}}, false
}

// headerDiagnosis explains b, a damaged segment header or footer at pos. want has the expected values, as far as they
// are known.
func headerDiagnosis(name string, pos int64, b []byte, want any) diagnosis {
	return func() []Flaw {
		switch {
		case len(b) < binary.Size(want):
			return []Flaw{{name, pos, fmt.Sprintf("%d bytes, then the file ends", len(b)), ""}}
		case layout.IsZero(b):
			return []Flaw{{Field: name, Position: pos, Found: "zeros"}}
		}
		s := structure{name: name, fields: layout.Fields(want), pos: pos, b: b, sum: batch.Checksum}
		flaws, all := s.checksum()
		if all {
			return flaws
		}
		return append(flaws, s.differs(want)...)
	}
}

// segmentDiagnosis explains the header of a segment. If known is true, the segment should follow at.
func segmentDiagnosis(b []byte, at storage.Position, known bool) diagnosis {
	want, _ := layout.ParseSegmentHeader(b) // errors do not matter here
	want.Magic, want.Version = layout.SegmentMagic, layout.Version
	if known {
		want.Before = at
	}
	return headerDiagnosis("segment header", 0, b, want)
}

// footerDiagnosis explains the footer at pos. If known is true, last is the place after the segment's last entry.
func footerDiagnosis(b []byte, pos int64, last storage.Position, known bool) diagnosis {
	want, _ := layout.ParseFooter(b, pos) // errors do not matter here
	want.Magic, want.Version = layout.FooterMagic, layout.Version
	if known {
		want.Last = last
	}
	return headerDiagnosis("footer", pos, b, want)
}

// entryDiagnosis explains the damage at pos, which w has reached and for which it returned the error bad.
func entryDiagnosis(w *layout.Walk, pos int64, bad error) diagnosis {
	at, known := w.At, w.Known && !w.Gaps
	return func() []Flaw {
		if unreadable, ok := errors.AsType[*layout.UnreadableError](bad); ok {
			return []Flaw{{Field: "block", Position: unreadable.From, Found: "unreadable: " + unreadable.Err.Error()}}
		}
		b, err := w.Source.Read(pos, min(layout.EntryHeaderSize, w.Limit-pos))
		if err != nil {
			return nil
		}
		if len(b) < layout.EntryHeaderSize {
			return []Flaw{{"entry header", pos, fmt.Sprintf("%d bytes, then the file or its entries end", len(b)), "64 bytes"}}
		}
		next := "an entry"
		if known {
			next = fmt.Sprintf("entry %d, offset %d", at.Index+1, at.Offset)
		}
		if layout.IsZero(b) {
			return []Flaw{{"entry header", pos, "64 zeros", next}}
		}
		s := structure{name: "entry", fields: layout.Fields(layout.EntryHeader{}), pos: pos, b: bytes.Clone(b), sum: w.Seed.Checksum}
		flaws, all := s.checksum()
		if !all {
			flaws = append(flaws, s.entryFields(at, known, w.Limit-pos)...)
		}
		if flaws == nil {
			return bodyFlaws(w.Source, pos, layout.DecodeEntryHeader(s.b), bad)
		}
		return flaws
	}
}

// entryFields returns a Flaw for each impossible value in an entry's header. room is the number of bytes available for
// the entry.
func (s *structure) entryFields(at storage.Position, known bool, room int64) []Flaw {
	h := layout.DecodeEntryHeader(s.b)
	want := h
	want.Zeros = [3]byte{}
	if known {
		want.Index, want.Offset, want.ChainHash = at.Index+1, at.Offset, h.Link(at.ChainHash)
	}
	flaws := s.differs(want)
	bad := func(name, want string, args ...any) {
		i := slices.IndexFunc(s.fields, func(f layout.Field) bool { return f.Name == name })
		flaws = append(flaws, s.flaw(s.fields[i], fmt.Sprintf(want, args...)))
	}
	if known && h.Term < at.Term {
		bad("term", "at least %d", at.Term)
	}
	if !known && h.Index <= at.Index {
		bad("index", "more than %d", at.Index)
	}
	if h.DurableIndex >= h.Index {
		bad("durable mark", "less than the index, %d", h.Index)
	}
	if most := min(layout.MaxEntryBytes, room-layout.EntryHeaderSize); int64(h.BodyLen) > most {
		bad("body length", "at most %d", most)
	}
	switch {
	case h.Kind < layout.KindData || h.Kind > layout.KindBatches:
		bad("kind", "1, 2 or 3")
	case h.Kind == layout.KindControl && h.Span != 0:
		bad("span", "0 for a control entry")
	case h.Kind != layout.KindControl && h.Span == 0:
		bad("span", "at least 1 for a data entry")
	}
	slices.SortFunc(flaws, func(a, b Flaw) int { return cmp.Compare(a.Position, b.Position) })
	return flaws
}

// bodyFlaws returns the flaws of an entry with the valid header h.
func bodyFlaws(src *layout.Source, pos int64, h layout.EntryHeader, bad error) []Flaw {
	if errors.Is(bad, batch.ErrMalformed) || errors.Is(bad, batch.ErrUnsupported) || errors.Is(bad, batch.ErrTooLarge) {
		return []Flaw{{"entry body", pos + layout.EntryHeaderSize, bad.Error(), "a record batch"}}
	}
	size := layout.EntrySize(h.BodyLen)
	b, err := src.Read(pos, size)
	if err != nil {
		return nil
	}
	if int64(len(b)) < size {
		return []Flaw{{"entry body", pos + layout.EntryHeaderSize, fmt.Sprintf("%d bytes, then the file ends", len(b)-layout.EntryHeaderSize),
			fmt.Sprintf("%d bytes", h.BodyLen)}}
	}
	body := b[layout.EntryHeaderSize:][:h.BodyLen]
	start := pos + layout.EntryHeaderSize
	if h.Kind != layout.KindBatches {
		return changed("entry body", start, body, h.BodyCRC)
	}
	t, err := batch.ParseCleaned(body)
	if err != nil {
		return []Flaw{{"entry table", start, err.Error(), "a table of the batches"}}
	}
	flaws := changed("entry table", start, t, h.BodyCRC)
	if flaws != nil {
		return flaws // the other checksums are in the table
	}
	start += int64(len(t))
	for r, b := range t.Batches(body) {
		flaws = append(flaws, changed(fmt.Sprintf("batch of partition %d", r.Partition), start, b, r.Checksum)...)
		start += int64(len(b))
	}
	return flaws
}

// changed returns the flaws of b, which starts at position start and should have the checksum want.
func changed(name string, start int64, b []byte, want uint32) []Flaw {
	sum := batch.Checksum(b)
	if sum == want {
		return nil
	}
	flaws := []Flaw{{name + " checksum", start, fmt.Sprintf("0x%08x", sum), fmt.Sprintf("0x%08x", want)}}
	if i, by, ok := changedByte(b, sum^want); ok {
		return append(flaws, Flaw{name, start + int64(i), fmt.Sprintf("0x%02x", b[i]), fmt.Sprintf("0x%02x", b[i]^by)})
	}
	for at := layout.FooterAt(start); at+layout.FooterSize <= start+int64(len(b)); at += layout.FooterSize {
		if layout.IsZero(b[at-start:][:layout.FooterSize]) {
			return append(flaws, Flaw{Field: name, Position: at, Found: "512 zeros, a whole sector: a write probably did not reach the disk"})
		}
	}
	return flaws
}

// maxSearched is the length in bytes of the longest body in which one changed byte is searched for. In a longer body,
// the checksum matches by chance too often.
const maxSearched = 64 << 10

// changedByte looks for a byte of b whose change, by xor with by, changes the CRC of b by difference. It returns a byte
// with a single changed bit if there is one, and there is at most one. Otherwise it returns the only such byte.
func changedByte(b []byte, difference uint32) (at int, by byte, ok bool) {
	undo := undoTable()
	found := 0
	for i := len(b) - 1; i >= 0; i-- {
		// difference is now the one that a change to b[i] causes if b ends there.
		k := undo[difference>>24]
		if castagnoli[k] == difference {
			at, by = i, k
			if k&(k-1) == 0 {
				return at, by, true
			}
			found++
		}
		difference = (difference^castagnoli[k])<<8 | uint32(k)
	}
	return at, by, found == 1 && len(b) <= maxSearched
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// undoTable maps the high byte of a value in castagnoli to the index of that value.
func undoTable() (undo [256]byte) {
	for i, v := range castagnoli {
		undo[v>>24] = byte(i)
	}
	return undo
}

// seedBehind returns the seed with which sum is the checksum of b. It computes the CRC backwards.
func seedBehind(b []byte, sum uint32) layout.Seed {
	undo := undoTable()
	state := ^sum
	for i := len(b) - 1; i >= 0; i-- {
		k := undo[state>>24]
		state = (state^castagnoli[k])<<8 | uint32(k^b[i])
	}
	return layout.Seed(^state)
}
