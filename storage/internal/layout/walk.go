package layout

import "errors"

// Walk scans and verifies the entries of one segment file. After damage, it searches for the next valid entry header
// and continues there. Set the fields, and call [Walk.Run].
type Walk struct {
	Source     *Source // reads the file
	Seed       Seed    // the initial CRC value for the entry headers, which differs for each segment
	MaxFilePos int64   // the scan stops here at the latest
	AllowGaps  bool    // entries may be missing, because the log cleaner has rewritten the segment

	// LogPos has the index, term and end offset of the last entry passed. During a callback, that is the previous
	// entry.
	LogPos Position
	// LogPosExact is true if the next entry must continue from LogPos. Skipping damaged bytes clears it until the next
	// valid entry, because those bytes may have held any number of entries.
	LogPosExact bool

	// Run calls OnEntry for each valid entry, and OnDamage for each damaged range. An error from either ends the scan.
	OnEntry  func(filePos int64, h EntryHeader, body []byte) error
	OnDamage func(d Damage) error
	// ExtraCheck, if set, can reject an entry whose checksums are correct. The entry then counts as damaged.
	ExtraCheck func(h EntryHeader, body []byte) error
	// IsEndOfLog is called where no valid entry is found. It returns true if the log just ends there, for example in
	// preallocated zeros, and false if the bytes are damaged. If it is nil, they always count as damaged.
	IsEndOfLog func(filePos int64, entryErr error) (bool, error)

	// LastReadError is the last I/O error that a search for entry headers has skipped, or nil.
	LastReadError *UnreadableError
}

// Damage is a range of damaged bytes.
type Damage struct {
	FromFilePos, ToFilePos int64  // positions of the first byte, and after the last byte
	Index                  uint64 // the entry that should be here; 0: unknown
	Offset                 uint64 // its first offset, if Index is not 0
	Err                    error  // the reason
}

// Run scans the segment from file position pos, and calls w.OnEntry for each valid entry and w.OnDamage for each
// damaged range. It returns the position where the entries end. That is w.MaxFilePos, or the position of an invalid
// entry that w.IsEndOfLog has accepted as the end of the log. endReason then says why that entry is invalid.
func (w *Walk) Run(pos int64) (stop int64, endReason error, err error) {
	// Another process may be appending, so an invalid entry is read up to three times before it counts as damaged.
	attempts := 0
	for pos < w.MaxFilePos {
		h, body, entryErr := w.EntryAt(pos)
		attempts++
		switch {
		case entryErr == nil:
			if err := w.OnEntry(pos, h, body); err != nil {
				return pos, nil, err
			}
			w.LogPos, w.LogPosExact = h.LogPosAfter(), true
			pos += EntrySize(h.BodyLen)
			attempts = 0
		case attempts == 1:
			// The entry may have been written just after the read.
			w.Source.DiscardBuffer()
		case attempts == 2 && w.IsEndOfLog != nil:
			if isEnd, err := w.IsEndOfLog(pos, entryErr); isEnd || err != nil {
				return pos, entryErr, err
			}
			// The log cannot end here, because the entry is known to be synced. That too may have happened just now.
			w.Source.DiscardBuffer()
		default:
			if pos, err = w.skipDamage(pos, h, entryErr); err != nil {
				return pos, nil, err
			}
			attempts = 0
		}
	}
	return pos, nil, nil
}

// EntryAt reads and checks the entry at pos. It returns the header even with an error, if the header itself is valid.
func (w *Walk) EntryAt(pos int64) (h EntryHeader, body []byte, err error) {
	b, err := w.Source.Read(pos, min(EntryHeaderSize, w.MaxFilePos-pos))
	if err != nil {
		return h, nil, err
	}
	if h, err = ParseEntryHeader(b, w.Seed); err != nil {
		if IsZero(b) {
			err = ErrNoEntry
		}
		return h, nil, err
	}
	size := EntrySize(h.BodyLen)
	if size > w.MaxFilePos-pos {
		return h, nil, ErrShortEntry
	}
	if b, err = w.Source.Read(pos, size); err != nil {
		return h, nil, err
	}
	if int64(len(b)) < size {
		return h, nil, ErrShortEntry
	}
	end := EntryHeaderSize + int(h.BodyLen)
	body = b[EntryHeaderSize:end:end]
	if err := CheckBody(h.Kind, body, h.BodyCRC); err != nil {
		return h, nil, err
	}
	if err := w.checkSequence(&h); err != nil {
		return h, nil, err
	}
	if w.ExtraCheck != nil {
		err = w.ExtraCheck(h, body)
	}
	return h, body, err
}

// checkSequence returns ErrOutOfSequence unless h can be the next entry of the scan. After damage, the exact position
// is unknown, so any later entry is accepted.
func (w *Walk) checkSequence(h *EntryHeader) error {
	if w.LogPosExact {
		return h.CheckContinues(w.LogPos, w.AllowGaps)
	}
	if h.Index <= w.LogPos.Index {
		return ErrOutOfSequence
	}
	return nil
}

// skipDamage determines how far the damage at file position pos extends, and reports it to w.OnDamage. h is the entry
// header at pos, or zero if that is invalid. It returns the position where the scan continues.
func (w *Walk) skipDamage(pos int64, h EntryHeader, entryErr error) (next int64, err error) {
	d := Damage{FromFilePos: pos, Err: entryErr}
	headerValid := h.Kind != 0
	if w.LogPosExact {
		d.Index, d.Offset = w.LogPos.Index+1, w.LogPos.Offset
	} else if headerValid {
		d.Index, d.Offset = h.Index, h.Offset
	}
	entryEnd := pos + EntrySize(h.BodyLen)
	lengthValid := headerValid && entryEnd <= w.MaxFilePos
	outOfSequence := errors.Is(entryErr, ErrOutOfSequence)
	jumpsAhead := outOfSequence && h.Index > w.LogPos.Index
	onlyBodyDamaged := lengthValid && w.checkSequence(&h) == nil
	logPos, exact := w.LogPos, false
	switch {
	case onlyBodyDamaged, lengthValid && jumpsAhead:
		// Skip just this entry, and expect the next one to follow it.
		logPos, exact = h.LogPosAfter(), true
		d.ToFilePos, next = entryEnd, entryEnd
	case lengthValid && outOfSequence:
		// The entry is intact, but has an old index. Search for the next header after it.
		d.ToFilePos = w.FindNextHeader(entryEnd, &next)
	default:
		// The length cannot be trusted, so search from the next possible position of a header.
		d.ToFilePos = w.FindNextHeader(pos+EntryAlign, &next)
	}
	err = w.OnDamage(d)
	w.LogPos, w.LogPosExact = logPos, exact
	return next, err
}

// FindNextHeader finds where the scan can continue after damage. Starting at fromPos, it searches the file for the
// header of an entry later than w.LogPos. It sets *next to that header's position, or to w.MaxFilePos if there is none.
// It returns the end of the damaged range, which is normally *next.
func (w *Walk) FindNextHeader(fromPos int64, next *int64) (damageEnd int64) {
	*next = w.MaxFilePos
	nonZeroEnd := w.searchHeaders(fromPos, func(at int64, h *EntryHeader) (keepSearching bool) {
		if EntrySize(h.BodyLen) > w.MaxFilePos-at {
			return true // the entry would extend past the limit
		}
		*next = at
		return false
	})
	if *next == w.MaxFilePos && w.IsEndOfLog != nil {
		// No entry follows, and the log may end here. The trailing zeros are then unused space, not damage.
		return min(nonZeroEnd, w.MaxFilePos)
	}
	return *next
}

// ScanLaterHeaders searches the file from pos on for valid headers of later entries, to tell damage at pos from a torn
// write. Each header records up to which index the log had been synced, and a synced entry cannot be torn. visit gets
// each header's file position and that index. The result is the file position after the last non-zero byte.
func (w *Walk) ScanLaterHeaders(pos int64, visit func(at int64, durableIndex uint64)) (nonZeroEnd int64) {
	return w.searchHeaders(pos, func(at int64, h *EntryHeader) bool {
		visit(at, h.DurableIndex)
		return true
	})
}

// alignUp rounds pos up to the next file position at which an entry can start.
func alignUp(pos int64) int64 { return (pos + EntryAlign - 1) &^ (EntryAlign - 1) }

// searchHeaders searches the file from pos on for valid headers of entries later than w.LogPos, and calls visit for
// each until visit returns false. It skips unreadable blocks. It returns the position after the last non-zero byte that
// it has seen; unreadable bytes count as non-zero.
func (w *Walk) searchHeaders(pos int64, visit func(at int64, h *EntryHeader) bool) (nonZeroEnd int64) {
	pos = alignUp(pos)
	nonZeroEnd = pos
	for pos < w.MaxFilePos {
		b, err := w.Source.Read(pos, min(walkChunk, w.MaxFilePos-pos))
		unreadable, _ := errors.AsType[*UnreadableError](err)
		if unreadable != nil && unreadable.From > pos {
			b, _ = w.Source.Read(pos, unreadable.From-pos) // b is empty if this shorter read fails too
		}
		if n := lastNonZero(b); n > 0 {
			nonZeroEnd = pos + n
			// Skip the trailing zeros, except for one header's length, because a header may end with zeros.
			if !w.scanBytes(pos, b[:min(int64(len(b)), n+EntryHeaderSize)], visit) {
				return nonZeroEnd
			}
		}
		switch {
		case unreadable != nil:
			w.LastReadError = unreadable
			nonZeroEnd = min(unreadable.To, w.MaxFilePos)
			pos = alignUp(unreadable.To)
		case len(b) < walkChunk:
			return nonZeroEnd
		default:
			// Overlap the chunks, because a header may cross their border.
			pos += walkChunk - EntryHeaderSize + EntryAlign
		}
	}
	return nonZeroEnd
}

// scanBytes searches b, which starts at file position pos, for entry headers, by trying each aligned position. It calls
// visit for each valid header whose index is beyond w.LogPos, the walk's current position in the log. If visit returns
// false, scanBytes stops and returns false.
func (w *Walk) scanBytes(pos int64, b []byte, visit func(at int64, h *EntryHeader) bool) bool {
	for ; len(b) >= EntryHeaderSize; b, pos = b[EntryAlign:], pos+EntryAlign {
		if !mayBeEntryHeader(b) {
			continue
		}
		if h, err := ParseEntryHeader(b, w.Seed); err == nil && h.Index > w.LogPos.Index && !visit(pos, &h) {
			return false
		}
	}
	return true
}
