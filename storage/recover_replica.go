package storage

import (
	"errors"
	"slices"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// A replica that cannot open its log loses its vote and all its copies, and a cluster does not survive that on a
// majority. So Open accepts some damage in a replica's log: see "Opening a replica's log" in FORMAT.md.

// isReplica reports whether the caller can repair damage with other nodes' copies of the entries. For that, it must
// open the log for writing as a replica (ManualCommit), and the state file must say that the log is replicated
// (State.Replicated).
func (r *recovering) isReplica() bool {
	return r.opts.ManualCommit && !r.opts.ReadOnly && r.state.current.User.Replicated
}

// correctBit repairs a header with a single flipped bit. It flips each bit in turn, and returns the copy that passes
// the check, or nil. At most one can pass, because two headers with a correct CRC differ in at least six bits.
func correctBit(damaged []byte, valid func(header []byte) bool) []byte {
	b := slices.Clone(damaged)
	for bit := range 8 * len(b) {
		b[bit/8] ^= 1 << (bit % 8)
		if valid(b) {
			return b
		}
		b[bit/8] ^= 1 << (bit % 8)
	}
	return nil
}

// fixSegmentHeader corrects a flipped bit in the header of a segment's file, durably. It reports whether it did.
func (r *recovering) fixSegmentHeader(path string) (fixed bool, err error) {
	f, err := r.fs.Open(path, readWrite)
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	b := make([]byte, layout.SegmentHeaderSize)
	if _, err := f.ReadAt(b, 0); err != nil {
		return false, nil // the file is too short
	}
	b = correctBit(b, func(header []byte) bool {
		_, err := layout.ParseSegmentHeader(header)
		return err == nil
	})
	if b == nil {
		return false, nil
	}
	r.opts.Logger.Warn("correcting a flipped bit in a segment's header; check the disk", "file", path)
	return true, f.WriteSync(b, 0)
}

// fixEntryHeader tries to correct a single flipped bit in the entry header at file position pos, durably. The corrected
// entry must follow the last one that the scanner w has read. It reports whether it has corrected a bit.
func (r *recovering) fixEntryHeader(s *segment, f vfs.File, w *layout.Walk, pos int64) (fixed bool, err error) {
	b := make([]byte, layout.EntryHeaderSize)
	if _, err := f.ReadAt(b, pos); err != nil {
		return false, err
	}
	b = correctBit(b, func(header []byte) bool {
		h, err := layout.ParseEntryHeader(header, s.seed)
		return err == nil && h.CheckFollows(w.LogPos) == nil
	})
	if b == nil {
		return false, nil
	}
	r.opts.Logger.Warn("correcting a flipped bit in an entry's header; check the disk", "file", s.path, "position", pos)
	// The scanner's buffer still has the damaged header.
	w.Source.DiscardBuffer()
	return true, f.WriteSync(b, pos)
}

// fixSealedHeaders corrects single flipped bits in the entry headers of a replica's sealed segments after a crash.
//
// Damage is normally repaired with copies from another node, but only in entries that are known to be committed. At
// startup, a replica may have to read the headers from entry State.KeepFromIndex on before it knows what is committed.
// So fixSealedHeaders corrects the segments with these headers locally.
func (r *recovering) fixSealedHeaders() error {
	wasCleanShutdown := r.recovery.Scanned == 0
	if !r.isReplica() || wasCleanShutdown {
		return nil
	}
	for _, s := range r.segments {
		if !s.sealed || s.cleaned || s.endLogPos.Index < r.state.current.User.KeepFromIndex {
			continue
		}
		f, err := r.fs.Open(s.path, readWrite)
		if err != nil {
			return err
		}
		if err := errors.Join(r.fixEntryHeaders(s, f), f.Close()); err != nil {
			return err
		}
	}
	return nil
}

// fixEntryHeaders corrects single flipped bits in the entry headers of s, whose file is f. It stops at any other
// damage, which is left to [Log.Repair].
func (r *recovering) fixEntryHeaders(s *segment, f vfs.File) error {
	r.source.Reset(f, s.endFilePos.Load())
	scanner := &layout.Walk{Source: &r.source, LogPos: s.startLogPos}
	for pos := int64(layout.SegmentHeaderSize); pos+layout.EntryHeaderSize <= s.endFilePos.Load(); {
		b, err := scanner.Source.Read(pos, layout.EntryHeaderSize)
		if err != nil {
			// Unreadable bytes are left to Repair, too.
			return nil
		}
		// Advance past a valid header. After correcting an invalid one, stay at pos and read it again.
		if h, err := layout.ParseEntryHeader(b, s.seed); err == nil {
			scanner.LogPos = h.LogPosAfter()
			pos += layout.EntrySize(h.BodyLen)
		} else if fixed, err := r.fixEntryHeader(s, f, scanner, pos); !fixed || err != nil {
			return err
		}
	}
	return nil
}

// keepDamaged decides what recovery does with the entry at pos, whose header h is valid and whose body is damaged. It
// reports true if the entry stays in the log, to be repaired from another node. For that, the entry must follow the
// last one that scanner has read, and must be known to have been synced. Otherwise it may be a torn write.
func (r *recovering) keepDamaged(
	s *segment, scanner *layout.Walk, pos int64, h *layout.EntryHeader,
) (kept bool, err error) {
	if h.CheckFollows(scanner.LogPos) != nil || layout.EntrySize(h.BodyLen) > scanner.MaxFilePos-pos {
		return false, nil
	}
	if r.durableIndex < h.Index {
		// Each later entry header records how far the log was synced when it was written.
		durable := false
		scanner.ScanLaterHeaders(pos, func(_ int64, durableIndex uint64) {
			durable = durable || durableIndex >= h.Index
		})
		if !durable {
			return false, nil
		}
		// That later entry may itself be torn, and Open would then remove it. So record in the state file that h was
		// synced, or the next recovery would not know.
		if err := r.state.saveDurableIndex(h.Index, withSync); err != nil {
			return false, err
		}
		r.durableIndex = h.Index
	}
	r.opts.Logger.Warn("an entry is damaged, and needs another node's copy",
		"file", s.path, "position", pos, "entry", h.Index)
	// The damaged batches cannot be indexed, so drop the segment's in-memory partition index. As a side effect, the
	// next append starts a new segment.
	s.partitionIndex.active.Store(nil)
	return true, nil
}

// nextEntry reads and verifies the entry at file position pos during recovery. entryErr says why the entry is invalid,
// whereas err aborts recovery.
//
// In an unsealed segment of a replica, it tolerates two kinds of damage. It corrects a single flipped bit in the
// header. And it accepts a synced entry with a damaged body, which is repaired later; the returned body is then nil.
func (r *recovering) nextEntry(
	s *segment, scanner *layout.Walk, pos int64,
) (h layout.EntryHeader, body []byte, entryErr, err error) {
	h, body, entryErr = scanner.EntryAt(pos)
	if entryErr == nil || s.sealed || !r.isReplica() {
		return h, body, entryErr, nil
	}
	if errors.Is(entryErr, layout.ErrNoEntry) || errors.As(entryErr, new(*layout.UnreadableError)) {
		return h, body, entryErr, nil // there are no bytes to correct
	}
	if headerInvalid := h.Kind == 0; headerInvalid {
		if fixed, err := r.fixEntryHeader(s, s.file, scanner, pos); !fixed || err != nil {
			return h, nil, entryErr, err
		}
		h, body, entryErr = scanner.EntryAt(pos)
		return h, body, entryErr, nil
	}
	if kept, err := r.keepDamaged(s, scanner, pos, &h); !kept {
		return h, nil, entryErr, err
	}
	return h, nil, nil, nil
}
