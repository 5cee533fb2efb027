package layout

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/cespare/xxhash/v2"

	"github.com/zue-log/zue/storage/vfs"
)

// Positions and sizes in the state file, which holds a log's metadata, in bytes.
const (
	// The file begins with two copies of the state. Each has its own page, so that writing one cannot damage the other.
	StateSlot       = 4096
	stateHeaderSize = 72
	MaxStateBytes   = StateSlot - stateHeaderSize - fingerprintsSize // what remains for the caller's data

	// The third page begins with the index up to which the log is synced.
	DurableIndexAt   = 2 * StateSlot
	DurableIndexSize = 24

	// The hint, a few numbers that the caller saves without a sync, shares that page, because both may be lost.
	HintAt    = DurableIndexAt + 64
	HintWords = 5
	hintSize  = 8 + 8*HintWords // a checksum, and the numbers

	StateFileSize = DurableIndexAt + 512
)

var stateMagic, durableIndexMagic = magic("ZUESTAT\n"), magic("ZUEMARK\n")

// User is the part of the state file that the log's caller sets; storage.State documents the fields. It is an alias of
// an unnamed struct, so that it is assignable to and from storage.State.
type User = struct {
	Data          []byte
	Replicated    bool
	HasTopics     bool
	KeepFromIndex uint64
}

// State is the metadata that a log stores in its state file.
type State struct {
	Sequence        uint64   // incremented by each change; 0: never written
	StartLogPos     Position // the log position before the first entry of the log
	ResetInProgress bool     // a reset is in progress, so all segment files must be deleted
	User            User     // the fields that the log's caller sets, such as Raft's term and vote

	// Fingerprints are hashes of the segments that the cleaner has rewritten. With them, Open detects a state file and
	// segments that were copied at different moments.
	Fingerprints Fingerprints
}

// stateHeader is the fixed-size beginning of each of the two copies of the [State] in the state file.
type stateHeader struct {
	Preamble
	Sequence      uint64   // incremented by each change, so the newer copy has the higher value
	StartLogPos   Position // where the log begins
	Flags         uint32   // flagReset and so on
	Length        uint32   // bytes that follow the header: State.Fingerprints and User.Data
	KeepFromIndex uint64   // index of the first entry that the log's user needs to rebuild its metadata
}

// Bits of the Flags field in the header of the log's state file.
const (
	flagReset        = 1 // State.ResetInProgress: the log is being emptied, so all segment files must be deleted
	flagReplicated   = 2 // User.Replicated: the log is replicated to other nodes
	flagTopics       = 4 // User.HasTopics: the log has a server's topics
	flagFingerprints = 8 // State.Fingerprints, which are hashes of the cleaned segments, follow the header
)

// Encode returns the on-disk form of s, of which the state file has two copies.
func (s *State) Encode() []byte {
	h := stateHeader{Sequence: s.Sequence, StartLogPos: s.StartLogPos, KeepFromIndex: s.User.KeepFromIndex}
	if s.ResetInProgress {
		h.Flags |= flagReset
	}
	if s.User.Replicated {
		h.Flags |= flagReplicated
	}
	if s.User.HasTopics {
		h.Flags |= flagTopics
	}
	b := make([]byte, stateHeaderSize, stateHeaderSize+fingerprintsSize+len(s.User.Data))
	if s.Fingerprints != (Fingerprints{}) {
		h.Flags |= flagFingerprints
		b = le.AppendUint64(b, s.Fingerprints.Present)
		b = le.AppendUint64(b, s.Fingerprints.Next)
	}
	b = append(b, s.User.Data...)
	h.Length = uint32(len(b) - stateHeaderSize)
	encode(b, &h, &h.Preamble, stateMagic)
	return b
}

// EncodeFile returns a whole state file: two copies of s, and the index up to which entries are durable.
func (s *State) EncodeFile(durableIndex uint64) []byte {
	b := make([]byte, StateFileSize)
	state := s.Encode()
	copy(b, state)
	copy(b[StateSlot:], state)
	copy(b[DurableIndexAt:], EncodeDurableIndex(durableIndex))
	return b
}

var (
	errStateSlot    = errors.New("state slot is not valid")
	errDurableIndex = errors.New("durable index is not valid")
)

// parseState decodes one of the two copies in the state file. If that copy was never written, its Sequence is 0.
func parseState(b []byte) (State, error) {
	var h stateHeader
	if IsZero(b) {
		return State{}, nil
	}
	if _, err := binary.Decode(b, le, &h); err != nil || int64(h.Length) > int64(len(b)-stateHeaderSize) {
		return State{}, errStateSlot
	}
	b = b[:stateHeaderSize+h.Length]
	if err := h.check(b, stateMagic, "state", errStateSlot); err != nil {
		return State{}, err
	}
	if h.Flags&^(flagReset|flagReplicated|flagTopics|flagFingerprints) != 0 {
		return State{}, fmt.Errorf("%w: state flags %#x", ErrVersion, h.Flags)
	}
	s := State{Sequence: h.Sequence, StartLogPos: h.StartLogPos, ResetInProgress: h.Flags&flagReset != 0}
	data := b[stateHeaderSize:]
	if h.Flags&flagFingerprints != 0 {
		// The data begins with two hashes of the rewritten segments. Open accepts segments that match either one.
		if len(data) < fingerprintsSize || IsZero(data[:fingerprintsSize]) {
			return State{}, errStateSlot
		}
		s.Fingerprints = Fingerprints{Present: le.Uint64(data), Next: le.Uint64(data[8:])}
		data = data[fingerprintsSize:]
	}
	if len(data) > MaxStateBytes {
		return State{}, errStateSlot
	}
	s.User = User{
		Data:          append([]byte(nil), data...),
		Replicated:    h.Flags&flagReplicated != 0,
		HasTopics:     h.Flags&flagTopics != 0,
		KeepFromIndex: h.KeepFromIndex,
	}
	return s, nil
}

// durableIndexRecord is the part of the state file that says up to which entry index the log is known to have been
// synced.
type durableIndexRecord struct {
	Preamble
	DurableIndex uint64
}

// EncodeDurableIndex encodes, for the state file, that all entries up to durableIndex have been synced.
func EncodeDurableIndex(durableIndex uint64) []byte {
	b := make([]byte, DurableIndexSize)
	record := durableIndexRecord{DurableIndex: durableIndex}
	encode(b, &record, &record.Preamble, durableIndexMagic)
	return b
}

// parseDurableIndex decodes the index up to which entries are known to have been synced, or returns 0 if it was never
// written.
func parseDurableIndex(b []byte) (uint64, error) {
	var record durableIndexRecord
	if IsZero(b) {
		return 0, nil
	}
	_, err := binary.Decode(b, le, &record)
	if err != nil || record.check(b[:DurableIndexSize], durableIndexMagic, "durable index", errDurableIndex) != nil {
		return 0, errDurableIndex
	}
	return record.DurableIndex, nil
}

// EncodeHint encodes a hint, a few numbers that the log's caller saves in the state file without a sync, preceded by
// their checksum.
func EncodeHint(hint [HintWords]uint64) []byte {
	b := make([]byte, 8, hintSize)
	for _, word := range hint {
		b = le.AppendUint64(b, word)
	}
	le.PutUint64(b, xxhash.Sum64(b[8:]))
	return b
}

// parseHint decodes the numbers that [EncodeHint] has encoded, or returns zeros if their checksum is wrong.
func parseHint(b []byte) (hint [HintWords]uint64) {
	if le.Uint64(b) != xxhash.Sum64(b[8:]) {
		return hint
	}
	for i := range hint {
		hint[i] = le.Uint64(b[8+8*i:])
	}
	return hint
}

// StateFile is the content of a log's state file. The file stores the state twice, so that one copy survives a crash.
type StateFile struct {
	State                    // the newer valid copy
	CopyErrs        [2]error // why a copy is invalid; nil if it is valid
	DurableIndex    uint64   // entries up to this index have been synced; 0: unknown
	DurableIndexErr error    // why DurableIndex is invalid

	Hint [HintWords]uint64 // numbers that the log's user saves without a sync, such as its commit index; zero: unknown
}

// ReadState reads the state file at path. If the file does not exist, it returns the zero StateFile. It returns an
// error if the file cannot be opened. Read errors are instead reported in the result, separately for each part of the
// file: in CopyErrs for the two copies of the state, and in DurableIndexErr for the index of the last synced entry.
func ReadState(fsys vfs.FS, path string) (StateFile, error) {
	f, err := fsys.Open(path, false)
	if errors.Is(err, fs.ErrNotExist) {
		return StateFile{}, nil
	}
	if err != nil {
		return StateFile{}, err
	}
	s, _ := ParseState(f) // I/O errors are in CopyErrs and DurableIndexErr, too
	return s, f.Close()
}

// ParseState reads an open state file, and picks the newer valid one of its two copies of the state. It reports invalid
// parts in the result's CopyErrs and DurableIndexErr, and returns an error only for failed reads.
func ParseState(f io.ReaderAt) (s StateFile, err error) {
	read := func(pos, n int64) []byte {
		b, e := ReadUpTo(f, pos, n)
		err = errors.Join(err, e)
		return b
	}
	for i := range s.CopyErrs {
		var candidate State
		candidate, s.CopyErrs[i] = parseState(read(int64(i)*StateSlot, StateSlot))
		if s.CopyErrs[i] == nil && candidate.Sequence >= s.Sequence {
			s.State = candidate
		}
	}
	// Two values are stored outside the copies: the entry index up to which the log is known to be synced, and a hint,
	// which is a few numbers that the log's caller saves without a sync.
	s.DurableIndex, s.DurableIndexErr = parseDurableIndex(read(DurableIndexAt, DurableIndexSize))
	s.Hint = parseHint(read(HintAt, hintSize))
	return s, err
}

// ReadUpTo returns the n bytes of f at pos. After the end of the file they are zeros, as if the space had been
// preallocated. With an error, it returns bytes that are neither valid nor all zeros.
func ReadUpTo(f io.ReaderAt, pos, n int64) ([]byte, error) {
	b := make([]byte, n)
	if _, err := f.ReadAt(b, pos); err != nil && !errors.Is(err, io.EOF) {
		// All zeros would look like a part that was never written. Make the bytes parse as damaged instead.
		clear(b)
		b[0] = 1
		return b, err
	}
	return b, nil
}
