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

// Flaw describes one field in a damaged log file whose value differs from the expected one.
type Flaw struct {
	// Field is a name from FORMAT.md, such as "entry index". If it ends in "checksum", any of the bytes that the
	// checksum covers may be the damaged ones, unless another Flaw identifies them.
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

// diagnosis works out which fields of a damaged range are wrong. It is a function so that this slow analysis only runs
// on demand. A nil diagnosis reports nothing.
type diagnosis func() []Flaw

// flaws runs the analysis, if there is one, and returns the fields that are wrong.
func (c diagnosis) flaws() []Flaw {
	if c == nil {
		return nil
	}
	return c()
}

// headerOrFooter is an encoded header or footer that is being examined for damage. Its first field is a checksum of the
// others.
type headerOrFooter struct {
	name       string                   // for messages
	fields     []layout.Field           // the name, position and size of each field
	pos        int64                    // where it begins in the file
	data       []byte                   // its bytes
	computeCRC func(data []byte) uint32 // computes the checksum
}

// formatField formats the value of field f, a little-endian integer in the encoded header b.
func formatField(f layout.Field, b []byte) string {
	var v [8]byte
	copy(v[:], b[f.At:][:f.Size])
	n := binary.LittleEndian.Uint64(v[:])
	if f.Hex {
		return fmt.Sprintf("0x%0*x", 2*f.Size, n)
	}
	return fmt.Sprint(n)
}

// flaw describes field f of this header or footer as wrong, with its actual value and the given expected one.
func (s *headerOrFooter) flaw(f layout.Field, want string) Flaw {
	return Flaw{s.name + " " + f.Name, s.pos + int64(f.At), formatField(f, s.data), want}
}

// diffFields compares the encoded header or footer s with a struct of expected values. It returns a Flaw for each field
// that differs, except the first one, which is the checksum.
func (s *headerOrFooter) diffFields(want any) (flaws []Flaw) {
	b := make([]byte, len(s.data))
	_, _ = binary.Encode(b, binary.LittleEndian, want) // cannot fail: b has the right length
	for _, f := range s.fields[1:] {
		if !bytes.Equal(b[f.At:][:f.Size], s.data[f.At:][:f.Size]) {
			flaws = append(flaws, s.flaw(f, formatField(f, b)))
		}
	}
	return flaws
}

// verifyChecksum verifies the checksum in the first 4 bytes of the header or footer s. If a single wrong byte explains
// a mismatch, it reports that byte, and explained is true. Otherwise it reports the computed and the stored checksum.
func (s *headerOrFooter) verifyChecksum() (flaws []Flaw, explained bool) {
	computed, stored := s.computeCRC(s.data[4:]), binary.LittleEndian.Uint32(s.data)
	if computed == stored {
		return nil, false
	}
	if flaw, ok := s.findWrongByte(); ok {
		return []Flaw{flaw}, true
	}
	return []Flaw{checksumMismatch(s.name, s.pos, computed, stored)}, false
}

// findWrongByte tries every single-byte change to a damaged header or footer, until the checksum in its first 4 bytes
// matches. A change matches by chance with a probability of only about 2^-32.
func (s *headerOrFooter) findWrongByte() (Flaw, bool) {
	fixed := bytes.Clone(s.data)
	for i := range fixed {
		for range 255 {
			fixed[i]++
			if binary.LittleEndian.Uint32(fixed) != s.computeCRC(fixed[4:]) {
				continue
			}
			for _, f := range s.fields {
				if i >= f.At && i < f.At+f.Size {
					flaw := s.flaw(f, formatField(f, fixed))
					flaw.Position = s.pos + int64(i)
					return flaw, true
				}
			}
		}
		fixed[i] = s.data[i]
	}
	return Flaw{}, false
}

// checksumMismatch describes a wrong checksum of the named part of a file, which begins at filePos.
func checksumMismatch(name string, filePos int64, computed, stored uint32) Flaw {
	return Flaw{name + " checksum", filePos, fmt.Sprintf("0x%08x", computed), fmt.Sprintf("0x%08x", stored)}
}

// headerDiagnosis returns a function that lists the wrong fields of b, a damaged segment header or footer at file
// position pos. want is a struct with the expected values, as far as they are known.
func headerDiagnosis(name string, pos int64, b []byte, want any) diagnosis {
	return func() []Flaw {
		switch {
		case len(b) < binary.Size(want):
			return []Flaw{{Field: name, Position: pos, Found: fmt.Sprintf("%d bytes, then the file ends", len(b))}}
		case layout.IsZero(b):
			return []Flaw{{Field: name, Position: pos, Found: "zeros"}}
		}
		s := headerOrFooter{name: name, fields: layout.Fields(want), pos: pos, data: b, computeCRC: batch.Checksum}
		// If a single wrong byte explains the bad checksum, report just that byte. Otherwise compare the fields too.
		flaws, explained := s.verifyChecksum()
		if explained {
			return flaws
		}
		return append(flaws, s.diffFields(want)...)
	}
}

// segmentDiagnosis returns a function that lists the wrong fields of the damaged segment header b. If startKnown is
// true, wantStart is the log position at which the segment should start.
func segmentDiagnosis(b []byte, wantStart storage.Position, startKnown bool) diagnosis {
	want, _ := layout.ParseSegmentHeader(b) // errors do not matter here
	want.Magic, want.Version = layout.SegmentMagic, layout.Version
	if startKnown {
		want.StartLogPos = wantStart
	}
	return headerDiagnosis("segment header", 0, b, want)
}

// footerDiagnosis returns a function that lists the wrong fields of the damaged segment footer b, at file position pos.
// If endKnown is true, wantEnd is the log position after the segment's last entry.
func footerDiagnosis(b []byte, pos int64, wantEnd storage.Position, endKnown bool) diagnosis {
	want, _ := layout.ParseFooter(b, pos) // errors do not matter here
	want.Magic, want.Version = layout.FooterMagic, layout.Version
	if endKnown {
		want.EndLogPos = wantEnd
	}
	return headerDiagnosis("footer", pos, b, want)
}

// entryDiagnosis returns a function that lists the wrong fields of the entry at file position pos. The segment scan w
// has just rejected that entry with scanErr.
func entryDiagnosis(w *layout.Walk, pos int64, scanErr error) diagnosis {
	// The entry's index and offset can be predicted only if the scan knows where it is, and the cleaner has removed no
	// entries.
	predictable := w.LogPosExact && !w.AllowGaps
	prevEnd := w.LogPos
	return func() []Flaw {
		if unreadable, ok := errors.AsType[*layout.UnreadableError](scanErr); ok {
			return []Flaw{{Field: "block", Position: unreadable.From, Found: "unreadable: " + unreadable.Err.Error()}}
		}
		b, err := w.Source.Read(pos, min(layout.EntryHeaderSize, w.MaxFilePos-pos))
		if err != nil {
			return nil
		}
		if len(b) < layout.EntryHeaderSize {
			found := fmt.Sprintf("%d bytes, then the file or its entries end", len(b))
			return []Flaw{{"entry header", pos, found, "64 bytes"}}
		}
		expected := "an entry"
		if predictable {
			expected = fmt.Sprintf("entry %d, offset %d", prevEnd.Index+1, prevEnd.Offset)
		}
		if layout.IsZero(b) {
			return []Flaw{{"entry header", pos, "64 zeros", expected}}
		}
		header := headerOrFooter{
			name:       "entry",
			fields:     layout.Fields(layout.EntryHeader{}),
			pos:        pos,
			data:       bytes.Clone(b),
			computeCRC: w.Seed.Checksum,
		}
		// Test the header's checksum first. If no single changed byte explains a mismatch, test the header's fields. If
		// the header has no flaw at all, the damage is in the body.
		flaws, explained := header.verifyChecksum()
		if !explained {
			flaws = append(flaws, header.invalidEntryFields(prevEnd, predictable, w.MaxFilePos-pos)...)
		}
		if flaws == nil {
			return bodyFlaws(w.Source, pos, layout.DecodeEntryHeader(header.data), scanErr)
		}
		return flaws
	}
}

// invalidEntryFields returns a Flaw for each impossible value in the entry header s. The entry must come after the log
// position prevEnd, and directly after it if isAdjacent is true. bytesLeft is the space that the segment has for the
// entry.
func (s *headerOrFooter) invalidEntryFields(prevEnd storage.Position, isAdjacent bool, bytesLeft int64) []Flaw {
	h := layout.DecodeEntryHeader(s.data)
	want := h
	want.Zeros = [3]byte{}
	if isAdjacent {
		want.Index = prevEnd.Index + 1
		want.Offset = prevEnd.Offset
		want.ChainHash = h.ComputeChainHash(prevEnd.ChainHash)
	}
	flaws := s.diffFields(want)
	addFlaw := func(name, want string, args ...any) {
		i := slices.IndexFunc(s.fields, func(f layout.Field) bool { return f.Name == name })
		flaws = append(flaws, s.flaw(s.fields[i], fmt.Sprintf(want, args...)))
	}
	if isAdjacent && h.Term < prevEnd.Term {
		addFlaw("term", "at least %d", prevEnd.Term)
	}
	if !isAdjacent && h.Index <= prevEnd.Index {
		addFlaw("index", "more than %d", prevEnd.Index)
	}
	// A header records how far the log was synced when the entry was written, which cannot include the entry itself.
	if h.DurableIndex >= h.Index {
		addFlaw("durable index", "less than the index, %d", h.Index)
	}
	if most := min(layout.MaxEntryBytes, bytesLeft-layout.EntryHeaderSize); int64(h.BodyLen) > most {
		addFlaw("body length", "at most %d", most)
	}
	// The file format calls OffsetCount "span". A control entry holds metadata, so it takes no offsets.
	switch {
	case h.Kind < layout.KindData || h.Kind > layout.KindBatches:
		addFlaw("kind", "1, 2 or 3")
	case h.Kind == layout.KindControl && h.OffsetCount != 0:
		addFlaw("span", "0 for a control entry")
	case h.Kind != layout.KindControl && h.OffsetCount == 0:
		addFlaw("span", "at least 1 for a data entry")
	}
	slices.SortFunc(flaws, func(a, b Flaw) int { return cmp.Compare(a.Position, b.Position) })
	return flaws
}

// bodyFlaws locates the damage in the body of the entry at file position pos, whose header h is valid. scanErr is the
// error with which the entry was rejected.
func bodyFlaws(src *layout.Source, pos int64, h layout.EntryHeader, scanErr error) []Flaw {
	if errors.Is(scanErr, batch.ErrMalformed) || errors.Is(scanErr, batch.ErrUnsupported) ||
		errors.Is(scanErr, batch.ErrTooLarge) {
		return []Flaw{{"entry body", pos + layout.EntryHeaderSize, scanErr.Error(), "a record batch"}}
	}
	size := layout.EntrySize(h.BodyLen)
	b, err := src.Read(pos, size)
	if err != nil {
		return nil
	}
	if int64(len(b)) < size {
		found := fmt.Sprintf("%d bytes, then the file ends", len(b)-layout.EntryHeaderSize)
		return []Flaw{{"entry body", pos + layout.EntryHeaderSize, found, fmt.Sprintf("%d bytes", h.BodyLen)}}
	}
	body := b[layout.EntryHeaderSize:][:h.BodyLen]
	start := pos + layout.EntryHeaderSize
	if h.Kind != layout.KindBatches {
		return checksumFlaws("entry body", start, body, h.BodyCRC)
	}
	return batchFlaws(start, body, h.BodyCRC)
}

// batchFlaws locates the damage in an entry's body that consists of a table of contents and several record batches.
// tableCRC covers only the table, which has the checksum of each batch. filePos is where body begins in its file.
func batchFlaws(filePos int64, body []byte, tableCRC uint32) []Flaw {
	table, err := batch.ParseCleaned(body)
	if err != nil {
		return []Flaw{{"entry table", filePos, err.Error(), "a table of the batches"}}
	}
	flaws := checksumFlaws("entry table", filePos, table, tableCRC)
	if flaws != nil {
		return flaws // the batches' checksums cannot be trusted
	}
	filePos += int64(len(table))
	for row, data := range table.Batches(body) {
		name := fmt.Sprintf("batch of partition %d", row.Partition)
		flaws = append(flaws, checksumFlaws(name, filePos, data, row.Checksum)...)
		filePos += int64(len(data))
	}
	return flaws
}

// checksumFlaws returns nil if the checksum of b is wantCRC. Otherwise it reports the mismatch and, if it can find one,
// the likely cause: a single changed byte or a zeroed sector. filePos is where b begins in its file.
func checksumFlaws(name string, filePos int64, b []byte, wantCRC uint32) []Flaw {
	sum := batch.Checksum(b)
	if sum == wantCRC {
		return nil
	}
	flaws := []Flaw{checksumMismatch(name, filePos, sum, wantCRC)}
	if i, flippedBits, ok := changedByte(b, sum^wantCRC); ok {
		found, want := fmt.Sprintf("0x%02x", b[i]), fmt.Sprintf("0x%02x", b[i]^flippedBits)
		return append(flaws, Flaw{name, filePos + int64(i), found, want})
	}
	const sectorSize = 512
	firstWholeSector := (filePos + sectorSize - 1) / sectorSize * sectorSize
	for at := firstWholeSector; at+sectorSize <= filePos+int64(len(b)); at += sectorSize {
		if layout.IsZero(b[at-filePos:][:sectorSize]) {
			const found = "512 zeros, a whole sector: a write probably did not reach the disk"
			return append(flaws, Flaw{Field: name, Position: at, Found: found})
		}
	}
	return flaws
}

// After a CRC mismatch, the diagnosis searches for one byte whose change would explain it. maxSearchedBytes is the
// longest data for which it does so, because longer data too often has such a byte by chance. The search for a single
// flipped bit has no such limit.
const maxSearchedBytes = 64 << 10

// changedByte searches for a single corrupted byte that explains a CRC mismatch. crcXOR is the XOR of the computed and
// the stored CRC of b. If ok is true, b[at] ^= mask repairs b. A single flipped bit is unambiguous and is always
// accepted. Any other change is accepted only if it is the sole candidate and b has at most maxSearchedBytes bytes.
func changedByte(b []byte, crcXOR uint32) (at int, mask byte, ok bool) {
	undo := undoTable()
	candidates := 0
	for i := len(b) - 1; i >= 0; i-- {
		// XORing the last byte with k changes a CRC by castagnoli[k]. Each iteration runs the CRC backwards by one
		// byte, so that b[i] counts as the last one.
		k := undo[crcXOR>>24]
		if castagnoli[k] == crcXOR {
			at, mask = i, k
			if k&(k-1) == 0 { // a single bit
				return at, mask, true
			}
			candidates++
		}
		crcXOR = (crcXOR^castagnoli[k])<<8 | uint32(k)
	}
	return at, mask, candidates == 1 && len(b) <= maxSearchedBytes
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// undoTable returns a table for running CRC-32C backwards. Each step of the CRC XORs in one of the 256 values in
// castagnoli. Their high bytes all differ, so undo[crc>>24] is the index of the value that the last step used.
func undoTable() (undo [256]byte) {
	for i, v := range castagnoli {
		undo[v>>24] = byte(i)
	}
	return undo
}

// recoverSeed returns the initial CRC value for which b has the checksum sum, by running the CRC backwards.
func recoverSeed(b []byte, sum uint32) layout.Seed {
	undo := undoTable()
	state := ^sum
	for i := len(b) - 1; i >= 0; i-- {
		// A forward step is state = castagnoli[k] ^ state>>8, where k = byte(state) ^ b[i]. The result's top byte comes
		// from castagnoli[k] alone, and differs for each k, so it reveals k. XORing castagnoli[k] away then gives the
		// upper three bytes of the old state, and k^b[i] is its lowest byte.
		k := undo[state>>24]
		state = (state^castagnoli[k])<<8 | uint32(k^b[i])
	}
	return layout.Seed(^state)
}
