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

// Positions and sizes in the state file, in bytes. Each part has its own page, so that a write to one cannot damage
// another.
const (
	stateHeaderSize  = 72
	StateSlot        = 4096 // distance between the two copies of the state
	DurableIndexAt   = 2 * StateSlot
	DurableIndexSize = 24
	HintAt           = DurableIndexAt + 64 // shares the page of the durable mark, because both may be lost
	HintWords        = 5
	hintSize         = 8 + 8*HintWords
	StateFileSize    = DurableIndexAt + 512
	MaxStateBytes    = StateSlot - stateHeaderSize - fingerprintsSize
)

var stateMagic, markMagic = magic("ZUESTAT\n"), magic("ZUEMARK\n")

// User is storage.State. It is an unnamed type for the same reason as Place.
type User = struct {
	Data   []byte
	Shared bool
	Topics bool
	Keep   uint64
}

// State is what a log stores outside its segments.
type State struct {
	Sequence uint64   // incremented by each change; 0: never written
	Origin   Position // the place before the first entry of the log
	Reset    bool     // all segments are void
	User     User     // what the log's user stores

	Fingerprints Fingerprints
}

type stateHeader struct {
	Preamble
	Sequence uint64
	Origin   Position
	Flags    uint32
	Length   uint32 // of the fingerprints and the user's data, which follow the header
	Keep     uint64
}

const (
	flagReset        = 1
	flagShared       = 2
	flagTopics       = 4
	flagFingerprints = 8
)

// Encode returns a copy of the state as it is stored in the file.
func (s *State) Encode() []byte {
	h := stateHeader{Sequence: s.Sequence, Origin: s.Origin, Keep: s.User.Keep}
	if s.Reset {
		h.Flags |= flagReset
	}
	if s.User.Shared {
		h.Flags |= flagShared
	}
	if s.User.Topics {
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

// EncodeFile returns a whole state file with s and the durable mark.
func (s *State) EncodeFile(mark uint64) []byte {
	b := make([]byte, StateFileSize)
	state := s.Encode()
	copy(b, state)
	copy(b[StateSlot:], state)
	copy(b[DurableIndexAt:], EncodeDurableIndex(mark))
	return b
}

var (
	errStateSlot = errors.New("state slot is not valid")
	errMark      = errors.New("durable mark is not valid")
)

// parseState decodes one copy of the state. If it was never written, its sequence is 0.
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
	if h.Flags&^(flagReset|flagShared|flagTopics|flagFingerprints) != 0 {
		return State{}, fmt.Errorf("%w: state flags %#x", ErrVersion, h.Flags)
	}
	s := State{Sequence: h.Sequence, Origin: h.Origin, Reset: h.Flags&flagReset != 0}
	data := b[stateHeaderSize:]
	if h.Flags&flagFingerprints != 0 {
		if len(data) < fingerprintsSize || IsZero(data[:fingerprintsSize]) {
			return State{}, errStateSlot
		}
		s.Fingerprints = Fingerprints{Present: le.Uint64(data), Next: le.Uint64(data[8:])}
		data = data[fingerprintsSize:]
	}
	if len(data) > MaxStateBytes {
		return State{}, errStateSlot
	}
	s.User = User{Data: append([]byte(nil), data...), Shared: h.Flags&flagShared != 0, Topics: h.Flags&flagTopics != 0, Keep: h.Keep}
	return s, nil
}

type markRecord struct {
	Preamble
	DurableIndex uint64
}

// EncodeDurableIndex returns the durable mark as it is stored in the file. All entries up to the index mark were durable.
func EncodeDurableIndex(mark uint64) []byte {
	b, m := make([]byte, DurableIndexSize), markRecord{DurableIndex: mark}
	encode(b, &m, &m.Preamble, markMagic)
	return b
}

// parseMark decodes the durable mark, or returns 0 if it was never written.
func parseMark(b []byte) (uint64, error) {
	var m markRecord
	if IsZero(b) {
		return 0, nil
	}
	if _, err := binary.Decode(b, le, &m); err != nil || m.check(b[:DurableIndexSize], markMagic, "durable mark", errMark) != nil {
		return 0, errMark
	}
	return m.DurableIndex, nil
}

// EncodeHint returns the user's hint as it is stored in the file.
func EncodeHint(hint [HintWords]uint64) []byte {
	b := make([]byte, 8, hintSize)
	for _, word := range hint {
		b = le.AppendUint64(b, word)
	}
	le.PutUint64(b, xxhash.Sum64(b[8:]))
	return b
}

// parseHint decodes the user's hint, or returns zeros if it is not valid.
func parseHint(b []byte) (hint [HintWords]uint64) {
	if le.Uint64(b) != xxhash.Sum64(b[8:]) {
		return hint
	}
	for i := range hint {
		hint[i] = le.Uint64(b[8+8*i:])
	}
	return hint
}

// StateFile is the content of a state file.
type StateFile struct {
	State                    // the newer valid copy
	Copies          [2]error // why a copy is invalid; nil if it is valid
	DurableIndex    uint64   // the durable mark; 0: unknown
	DurableIndexErr error    // why Mark is invalid

	Hint [HintWords]uint64 // zero: unknown
}

// ReadState reads the state file at path. If the file does not exist, it returns the zero StateFile. It returns an
// error if the file cannot be opened. I/O errors are in Copies and DurableIndexErr.
func ReadState(fsys vfs.FS, path string) (StateFile, error) {
	f, err := fsys.Open(path, false)
	if errors.Is(err, fs.ErrNotExist) {
		return StateFile{}, nil
	}
	if err != nil {
		return StateFile{}, err
	}
	s, _ := ParseState(f) // I/O errors are in Copies and DurableIndexErr, too
	return s, f.Close()
}

// ParseState is like ReadState, for an open file. It returns I/O errors, too.
func ParseState(f io.ReaderAt) (s StateFile, err error) {
	read := func(pos, n int64) []byte {
		b, e := ReadUpTo(f, pos, n)
		err = errors.Join(err, e)
		return b
	}
	for i := range s.Copies {
		var now State
		if now, s.Copies[i] = parseState(read(int64(i)*StateSlot, StateSlot)); s.Copies[i] == nil && now.Sequence >= s.Sequence {
			s.State = now
		}
	}
	s.DurableIndex, s.DurableIndexErr = parseMark(read(DurableIndexAt, DurableIndexSize))
	s.Hint = parseHint(read(HintAt, hintSize))
	return s, err
}

// ReadUpTo returns the n bytes of f at pos. After the end of the file they are zeros, as if the space had been
// preallocated. With an error, it returns bytes that are neither valid nor all zeros.
func ReadUpTo(f io.ReaderAt, pos, n int64) ([]byte, error) {
	b := make([]byte, n)
	if _, err := f.ReadAt(b, pos); err != nil && !errors.Is(err, io.EOF) {
		clear(b)
		b[0] = 1
		return b, err
	}
	return b, nil
}
