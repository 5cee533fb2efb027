package core

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/storage"
)

// ErrEntry is wrapped by errors for invalid entries, from raft or from the log.
var ErrEntry = errors.New("invalid entry")

// Types of control entries, which hold metadata instead of records. The type is the first byte of the entry's body.
// FORMAT.md also lists the types that package catalog defines.
const (
	controlNoop   = 0x01 // a leader's first entry
	controlConf   = 0x02 // followed by a raftpb.ConfChange
	controlConfV2 = 0x03 // followed by a raftpb.ConfChangeV2, which may be empty
	controlNodes  = 0x04 // followed by the list of nodes
)

// EnvelopeBytes is the length of the header (envelope) that precedes the body in the data of a raft entry. raft's
// entries have no checksum, so the envelope lets each node detect bits that changed on the way.
//
// A log entry has two checksums, because compaction can rewrite its body. Here they are equal, because raft never sends
// rewritten entries. The byte positions are:
//
//	0  kind of the log entry
//	1  CRC-32C of the body
//	5  CRC-32C of the body as first appended
//	9  body
const EnvelopeBytes = 9

// appendEnveloped appends the data of a raft entry to dst: a header with the kind and two checksums, and then body.
// originalChecksum is the checksum that the body had when it was first appended, before any cleaning.
func appendEnveloped(dst []byte, kind storage.Kind, checksum, originalChecksum uint32, body []byte) []byte {
	dst = append(dst, byte(kind))
	dst = binary.LittleEndian.AppendUint32(dst, checksum)
	dst = binary.LittleEndian.AppendUint32(dst, originalChecksum)
	return append(dst, body...)
}

// appendNewEnvelope appends the header of a new raft entry to dst. A header has both the body's current checksum and
// its original one, which are equal until the entry is compacted.
func appendNewEnvelope(dst []byte, kind storage.Kind, checksum uint32) []byte {
	return appendEnveloped(dst, kind, checksum, checksum, nil)
}

// toStored converts a raft entry to the form in which the log stores it. raft's own entries, which are changes of
// membership and a new leader's empty entry, become control (metadata) entries. The body of any other entry is not
// copied, and its checksum is verified only when it is appended.
func toStored(e *pb.Entry) (storage.Entry, error) {
	data := e.GetData()
	control := func(kind byte) storage.Entry {
		return storage.NewEntry(e.GetIndex(), e.GetTerm(), storage.KindControl, append([]byte{kind}, data...))
	}
	switch {
	case e.GetType() == pb.EntryConfChange:
		return control(controlConf), nil
	case e.GetType() == pb.EntryConfChangeV2:
		return control(controlConfV2), nil
	case len(data) == 0:
		return control(controlNoop), nil
	case len(data) < EnvelopeBytes,
		storage.Kind(data[0]) != storage.KindControl && storage.Kind(data[0]) != storage.KindBatches:
		return storage.Entry{}, fmt.Errorf("entry %d of term %d, of %d bytes: %w",
			e.GetIndex(), e.GetTerm(), len(data), ErrEntry)
	}
	s := unenvelope(data)
	s.Index, s.Term = e.GetIndex(), e.GetTerm()
	return s, nil
}

// unenvelope splits the data of a raft entry into the kind, checksums and body of a log entry. The caller sets the
// index and term. The body is a slice of data.
func unenvelope(data []byte) storage.Entry {
	// OriginalChecksum is the checksum that the body had when it was first appended, before any compaction.
	return storage.Entry{
		Kind: storage.Kind(data[0]), Body: data[EnvelopeBytes:],
		Checksum: binary.LittleEndian.Uint32(data[1:]), OriginalChecksum: binary.LittleEndian.Uint32(data[5:]),
	}
}

// controlBodyIn returns the body of a raft entry if it is one of Zue's control (metadata) entries, and otherwise nil.
func controlBodyIn(e *pb.Entry) []byte {
	data := e.GetData()
	if e.GetType() != pb.EntryNormal || len(data) <= EnvelopeBytes || storage.Kind(data[0]) != storage.KindControl {
		return nil
	}
	return data[EnvelopeBytes:]
}

// fromStored converts a log entry to an entry of raft. It copies the body.
func fromStored(s *storage.Entry) (*pb.Entry, error) {
	e := &pb.Entry{Index: new(s.Index), Term: new(s.Term), Type: pb.EntryNormal.Enum()}
	if s.Kind == storage.KindControl {
		if len(s.Body) == 0 {
			return nil, fmt.Errorf("control entry %d without a kind: %w", s.Index, ErrEntry)
		}
		switch s.Body[0] {
		case controlNoop:
			return e, nil
		case controlConf:
			e.Type, e.Data = pb.EntryConfChange.Enum(), bytes.Clone(s.Body[1:])
			return e, nil
		case controlConfV2:
			e.Type, e.Data = pb.EntryConfChangeV2.Enum(), bytes.Clone(s.Body[1:])
			return e, nil
		}
	}
	// A raft entry has only Data, so put the kind and two checksums in front of the body. Checksum is that of the
	// current body, and OriginalChecksum is the one that the body had before any compaction.
	e.Data = appendEnveloped(make([]byte, 0, EnvelopeBytes+len(s.Body)), s.Kind, s.Checksum, s.OriginalChecksum, s.Body)
	return e, nil
}

// verify checks that an entry from another node is well-formed and, if it holds records, that its checksum is correct.
func verify(e *pb.Entry) error {
	s, err := toStored(e)
	if err == nil && s.Kind != storage.KindControl && storage.CheckBody(s.Kind, s.Body, s.Checksum) != nil {
		err = fmt.Errorf("entry %d of term %d: its checksum is wrong: %w", s.Index, s.Term, ErrEntry)
	}
	return err
}
