package core

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
)

// The encoding of messages between nodes. FORMAT.md describes the bytes. Most messages have entries, and protobuf is
// slow for them: decoding 64 entries of 1 KiB takes 41 us and 335 allocations with protobuf, but 21 us and 5
// allocations with this code (BenchmarkMessage). Encoding them takes 2 us, because their data is not copied.
//
// Each message has exactly one valid encoding.

const (
	messageVersion = 1
	// maxMessageBytes bounds the entries in a message of raft. A single entry may exceed it.
	maxMessageBytes = 1 << 20
	// maxMessageEntries bounds the memory that entries need in addition to their data. raft counts at least 6 bytes for each.
	maxMessageEntries = 1 << 18
	// Data of an entry that is shorter than copyBelow is copied into the message. This costs less than one more part in
	// a system call.
	copyBelow = 512
)

// Class is the kind of traffic that a message belongs to. It determines the type of the frame: see net/PROTOCOL.md.
type Class uint8

// Classes of messages.
const (
	// ClassReplicate is for messages with entries of the log, or a snapshot.
	ClassReplicate Class = iota
	// ClassReplicateResponse is for raft's responses to them.
	ClassReplicateResponse
	// ClassHeartbeat is for all other messages, which are short.
	ClassHeartbeat
	// ClassHeartbeatResponse is for responses to heartbeats of a leader.
	ClassHeartbeatResponse
)

// Class returns the message's class.
func (m *Message) Class() Class {
	switch {
	case m.Kind == KindEntries, m.Kind == KindStored:
		return ClassReplicate
	case m.Kind != KindRaft:
		return ClassHeartbeat
	}
	switch m.Raft.GetType() {
	case pb.MsgApp, pb.MsgSnap:
		return ClassReplicate
	case pb.MsgAppResp:
		return ClassReplicateResponse
	case pb.MsgHeartbeatResp:
		return ClassHeartbeatResponse
	}
	return ClassHeartbeat
}

// Urgent reports whether the message is short, and must not wait for long ones. Messages of ClassReplicate are never
// urgent, even without entries, so that they stay in order.
func (m *Message) Urgent() bool { return m.Class() != ClassReplicate }

// Bits of a raft message's second field: the fields that the message has.
const (
	hasTo = 1 << iota
	hasFrom
	hasTerm
	hasLogTerm
	hasIndex
	hasCommit
	hasVote
	hasReject
	isReject
	hasRejectHint
	hasContext
	hasSnapshot
	allHas = 1<<iota - 1
)

// Bits of a snapshot's first field.
const (
	snapData = 1 << iota
	snapMeta
	snapIndex
	snapTerm
	snapConf
	snapAutoLeave
	snapLeaves
	allSnap = 1<<iota - 1
)

// The first byte of an entry has two bits each for type, term and index, and one bit that is set if the entry has data,
// even if the data is empty.
const (
	entryTypeMask = 3 // 0: no type; otherwise the type plus 1
	entryTerm     = 2 // shift
	entryIndex    = 4 // shift
	entryData     = 1 << 6
	allEntry      = 1<<7 - 1

	numberNone  = 0
	numberNext  = 1 // the same term as the previous entry; the next index
	numberGiven = 2 // the number follows
)

// Encode returns the encoded message in parts, which must be sent one after the other. The first part begins with
// reserve bytes of value 0, for a header. Long data of entries is not copied, so neither the message nor the parts may
// be changed until they were sent. If NeedsLoad returns true, call Load first.
//
// The message must come from a [Core]. Encode omits fields that do not belong to its kind, and Responses of a raft
// message, which are for the node itself.
func (m *Message) Encode(reserve int) [][]byte {
	entries := m.entries()
	b := make([]byte, reserve, reserve+128+4*len(entries)+len(m.Raft.GetContext()))
	b = append(b, messageVersion, byte(m.Kind))
	b = binary.LittleEndian.AppendUint16(b, uint16(m.From))
	b = binary.LittleEndian.AppendUint16(b, uint16(m.To))
	b = binary.LittleEndian.AppendUint64(b, m.Cluster)
	b = binary.LittleEndian.AppendUint64(b, uint64(m.Peer))
	switch m.Kind {
	case KindRaft:
		b = appendRaft(b, m.Raft)
		return appendEntries(b, entries, m.loaded, m.Raft.GetLogTerm(), m.Raft.GetIndex())
	case KindHello, KindWelcome:
		b = append(b, m.Phase)
		b = binary.LittleEndian.AppendUint64(b, m.Nonce)
		b = appendIDs(b, m.Founders)
		b = appendIndexedList(b, &m.list)
	case KindPromise, KindPromised:
		b = appendIDs(b, m.Founders)
	case KindReport:
		r := &m.Report
		b = appendUvarints(b, r.First, r.Commit, r.End, r.Last, uint64(r.Clock), r.Compacted, r.Since, uint64(r.Room), r.Checkpoint)
		b = append(b, byte(r.MaxLevel))
	case KindFetch, KindCopy:
		b = appendUvarints(b, m.FirstIndex, m.LastIndex)
	case KindStored:
		return m.appendStored(b)
	case KindEntries:
		b = appendUvarints(b, m.FirstIndex, m.LastIndex)
		return appendEntries(b, entries, m.loaded, 0, m.FirstIndex-1)
	}
	return [][]byte{b}
}

func appendUvarints(b []byte, values ...uint64) []byte {
	for _, v := range values {
		b = binary.AppendUvarint(b, v)
	}
	return b
}

func appendLong(b, data []byte) []byte {
	return append(binary.AppendUvarint(b, uint64(len(data))), data...)
}

// appendRaft appends a message of raft without its entries.
func appendRaft(b []byte, m *pb.Message) []byte {
	b = append(b, byte(m.GetType()))
	has := uint16(0)
	note := func(is bool, bit uint16) {
		if is {
			has |= bit
		}
	}
	if m != nil {
		note(m.To != nil, hasTo)
		note(m.From != nil, hasFrom)
		note(m.Term != nil, hasTerm)
		note(m.LogTerm != nil, hasLogTerm)
		note(m.Index != nil, hasIndex)
		note(m.Commit != nil, hasCommit)
		note(m.Vote != nil, hasVote)
		note(m.Reject != nil, hasReject)
		note(m.GetReject(), isReject)
		note(m.RejectHint != nil, hasRejectHint)
		note(m.Context != nil, hasContext)
		note(m.Snapshot != nil, hasSnapshot)
	}
	b = binary.LittleEndian.AppendUint16(b, has)
	for _, id := range [3]struct {
		bit uint16
		id  uint64
	}{{hasTo, m.GetTo()}, {hasFrom, m.GetFrom()}, {hasVote, m.GetVote()}} {
		if has&id.bit != 0 {
			b = binary.LittleEndian.AppendUint64(b, id.id)
		}
	}
	for _, v := range [5]struct {
		bit   uint16
		value uint64
	}{{hasTerm, m.GetTerm()}, {hasLogTerm, m.GetLogTerm()}, {hasIndex, m.GetIndex()}, {hasCommit, m.GetCommit()}, {hasRejectHint, m.GetRejectHint()}} {
		if has&v.bit != 0 {
			b = binary.AppendUvarint(b, v.value)
		}
	}
	if has&hasContext != 0 {
		b = appendLong(b, m.GetContext())
	}
	if has&hasSnapshot != 0 {
		b = appendSnapshot(b, m.GetSnapshot())
	}
	return b
}

func appendSnapshot(b []byte, s *pb.Snapshot) []byte {
	has := byte(0)
	note := func(is bool, bit byte) {
		if is {
			has |= bit
		}
	}
	meta, conf := s.GetMetadata(), s.GetMetadata().GetConfState()
	note(s.Data != nil, snapData)
	note(meta != nil, snapMeta)
	note(meta != nil && meta.Index != nil, snapIndex)
	note(meta != nil && meta.Term != nil, snapTerm)
	note(conf != nil, snapConf)
	note(conf != nil && conf.AutoLeave != nil, snapAutoLeave)
	note(conf.GetAutoLeave(), snapLeaves)
	b = append(b, has)
	if has&snapData != 0 {
		b = appendLong(b, s.GetData())
	}
	if has&snapIndex != 0 {
		b = binary.AppendUvarint(b, meta.GetIndex())
	}
	if has&snapTerm != 0 {
		b = binary.AppendUvarint(b, meta.GetTerm())
	}
	if has&snapConf != 0 {
		for _, ids := range [][]uint64{conf.GetVoters(), conf.GetLearners(), conf.GetVotersOutgoing(), conf.GetLearnersNext()} {
			b = appendIDs(b, ids)
		}
	}
	return b
}

// appendEntries appends the headers of all entries, and then their data. loaded replaces the data of the first entries,
// if they are placeholders. A header leaves out a term or an index that follows from the previous entry. term and index
// are those before the first entry.
func appendEntries(b []byte, entries []*pb.Entry, loaded []storage.Entry, term, index uint64) [][]byte {
	b = binary.AppendUvarint(b, uint64(len(entries)))
	small, large := 0, 0
	for i, e := range entries {
		at := len(b)
		b = append(b, 0)
		first := byte(0)
		if e.Type != nil {
			first = byte(*e.Type+1) & entryTypeMask
		}
		if e.Term != nil {
			first |= numberNext << entryTerm
			if *e.Term != term {
				first ^= (numberNext ^ numberGiven) << entryTerm
				b = binary.AppendUvarint(b, *e.Term)
			}
			term = *e.Term
		}
		if e.Index != nil {
			first |= numberNext << entryIndex
			if index++; *e.Index != index {
				first ^= (numberNext ^ numberGiven) << entryIndex
				b = binary.AppendUvarint(b, *e.Index)
			}
			index = *e.Index
		}
		head, data := 0, e.Data
		if i < len(loaded) && isPlaceholder(e) {
			head, data = EnvelopeBytes, loaded[i].Body
		}
		if data != nil {
			first |= entryData
			b = binary.AppendUvarint(b, uint64(head+len(data)))
		}
		b[at] = first
		small += head
		if len(data) < copyBelow {
			small += len(data)
		} else {
			large++
		}
	}
	return appendData(slices.Grow(b, small), entries, loaded, large)
}

// appendData appends the data of the entries to b, which has enough room for the data that is copied, and returns the
// parts. large is the number of parts that are not copied.
func appendData(b []byte, entries []*pb.Entry, loaded []storage.Entry, large int) [][]byte {
	parts := make([][]byte, 0, 2*large+1)
	start := 0
	for i, e := range entries {
		data := e.Data
		if i < len(loaded) && isPlaceholder(e) {
			s := &loaded[i]
			b = appendEnveloped(b, s.Kind, s.Checksum, s.Born, nil)
			data = s.Body
		}
		if len(data) < copyBelow {
			b = append(b, data...)
			continue
		}
		if len(b) > start {
			parts = append(parts, b[start:len(b):len(b)])
			start = len(b)
		}
		parts = append(parts, data)
	}
	if len(b) > start {
		parts = append(parts, b[start:])
	}
	return parts
}

// DecodeMessage decodes a message that [Message.Encode] has encoded. b must not include the bytes that Encode reserved
// for a header. Errors wrap [ErrMessage]. [Core.Step] checks whether the message is valid in other respects.
//
// The message does not refer to b. The data of all its entries has one allocation, which is freed when the last of them
// is released. (Copying takes 17 of the 21 us for 64 entries of 1 KiB. To keep b instead would save nothing, because
// each frame would then need new memory, too.)
func DecodeMessage(b []byte) (*Message, error) {
	if len(b) == 0 || b[0] != messageVersion {
		return nil, fmt.Errorf("message of %d bytes: version is not %d: %w", len(b), messageVersion, ErrMessage)
	}
	r := messageReader{field.NewReader(b[1:])}
	m := &Message{Kind: Kind(r.Byte())}
	m.From, m.To = NodeID(r.Uint16()), NodeID(r.Uint16())
	m.Cluster, m.Peer = r.Uint64(), PeerID(r.Uint64())
	switch m.Kind {
	case KindRaft:
		m.Raft = r.raft()
	case KindHello, KindWelcome:
		m.Phase, m.Nonce = r.Byte(), r.Uint64()
		m.Founders = readIDs[PeerID](&r.Reader)
		m.list = readIndexedList(&r.Reader)
	case KindPromise, KindPromised:
		m.Founders = readIDs[PeerID](&r.Reader)
	case KindJoin, KindCampaign:
	case KindReport:
		m.Report = r.report()
	case KindFetch, KindCopy:
		m.FirstIndex, m.LastIndex = r.Uvarint(), r.Uvarint()
	case KindStored:
		m.FirstIndex, m.LastIndex = r.Uvarint(), r.Uvarint()
		r.stored(m)
	case KindEntries:
		m.FirstIndex, m.LastIndex = r.Uvarint(), r.Uvarint()
		m.Entries = r.entries(0, m.FirstIndex-1)
	default:
		r.Fail("unknown kind")
	}
	if err := r.End(); err != nil {
		return nil, fmt.Errorf("message of kind %d, of %d bytes: %w: %w", m.Kind, len(b), err, ErrMessage)
	}
	return m, nil
}

// messageReader decodes the fields of a message.
type messageReader struct{ field.Reader }

// long decodes bytes that follow their length, and returns a copy. The result is not nil.
func (r *messageReader) long() []byte { return append([]byte{}, r.Bytes(r.Uvarint())...) }

// readIDs decodes ids that follow their count; nil if there are no ids.
func readIDs[T ~uint64](r *field.Reader) (ids []T) {
	for n := r.Uvarint(); n > 0 && !r.Failed(); n-- {
		ids = append(ids, T(r.Uvarint()))
	}
	return ids
}

// raftFields has a message of raft, and the values that it points to.
type raftFields struct {
	m                                                        pb.Message
	typ                                                      pb.MessageType
	to, from, term, logTerm, index, commit, vote, rejectHint uint64
	reject                                                   bool
}

func (r *messageReader) raft() *pb.Message {
	f := &raftFields{typ: pb.MessageType(r.Byte())}
	m := &f.m
	m.Type = &f.typ
	switch {
	case f.typ > pb.MsgForgetLeader:
		r.Fail("unknown type of a raft message")
	case f.typ >= pb.MsgStorageAppend && f.typ <= pb.MsgStorageApplyResp:
		r.Fail("raft messages of this type never leave a node")
	}
	has := r.Uint16()
	if has&^allHas != 0 || has&(hasReject|isReject) == isReject {
		r.Fail("unknown fields in a raft message")
	}
	if has&hasTo != 0 {
		f.to, m.To = r.Uint64(), &f.to
	}
	if has&hasFrom != 0 {
		f.from, m.From = r.Uint64(), &f.from
	}
	if has&hasVote != 0 {
		f.vote, m.Vote = r.Uint64(), &f.vote
	}
	if has&hasTerm != 0 {
		f.term, m.Term = r.Uvarint(), &f.term
	}
	if has&hasLogTerm != 0 {
		f.logTerm, m.LogTerm = r.Uvarint(), &f.logTerm
	}
	if has&hasIndex != 0 {
		f.index, m.Index = r.Uvarint(), &f.index
	}
	if has&hasCommit != 0 {
		f.commit, m.Commit = r.Uvarint(), &f.commit
	}
	if has&hasRejectHint != 0 {
		f.rejectHint, m.RejectHint = r.Uvarint(), &f.rejectHint
	}
	if has&hasReject != 0 {
		f.reject, m.Reject = has&isReject != 0, &f.reject
	}
	if has&hasContext != 0 {
		m.Context = r.long()
	}
	if has&hasSnapshot != 0 {
		m.Snapshot = r.snapshot()
	}
	m.Entries = r.entries(f.logTerm, f.index)
	return m
}

func (r *messageReader) snapshot() *pb.Snapshot {
	s := &pb.Snapshot{}
	has := r.Byte()
	if has&^allSnap != 0 || has&snapMeta == 0 && has&^snapData != 0 || has&snapConf == 0 && has&snapAutoLeave != 0 || has&(snapAutoLeave|snapLeaves) == snapLeaves {
		r.Fail("unknown fields in a snapshot")
		return s
	}
	if has&snapData != 0 {
		s.Data = r.long()
	}
	if has&snapMeta != 0 {
		s.Metadata = &pb.SnapshotMetadata{}
	}
	if has&snapIndex != 0 {
		s.Metadata.Index = new(r.Uvarint())
	}
	if has&snapTerm != 0 {
		s.Metadata.Term = new(r.Uvarint())
	}
	if has&snapConf != 0 {
		conf := &pb.ConfState{}
		for _, ids := range []*[]uint64{&conf.Voters, &conf.Learners, &conf.VotersOutgoing, &conf.LearnersNext} {
			*ids = readIDs[uint64](&r.Reader)
		}
		if has&snapAutoLeave != 0 {
			conf.AutoLeave = new(has&snapLeaves != 0)
		}
		s.Metadata.ConfState = conf
	}
	return s
}

// entryFields has an entry, and the values that it points to.
type entryFields struct {
	e           pb.Entry
	typ         pb.EntryType
	term, index uint64
	length      int // of its data
}

// entries decodes the entries, which are the last field of a message; nil if there are no entries.
func (r *messageReader) entries(term, index uint64) []*pb.Entry {
	n := r.Uvarint()
	if n > uint64(r.Len()) { // each has at least one byte
		r.Fail("it ends in its entries")
		return nil
	}
	if n > maxMessageEntries {
		r.Fail(fmt.Sprintf("it has %d entries: must have at most %d", n, maxMessageEntries))
		return nil
	}
	if n == 0 {
		return nil
	}
	fields := make([]entryFields, n)
	entries := make([]*pb.Entry, n)
	total := uint64(0)
	for i := range fields {
		f := &fields[i]
		entries[i] = &f.e
		r.entry(f, &term, &index)
		total += uint64(f.length)
	}
	if !r.Failed() && total != uint64(r.Len()) {
		r.Fail(fmt.Sprintf("its entries have %d bytes of data, but %d follow", total, r.Len()))
	}
	if r.Failed() {
		return nil
	}
	data := append([]byte{}, r.Bytes(total)...)
	for i := range fields {
		if f := &fields[i]; f.e.Data != nil {
			f.e.Data, data = data[:f.length:f.length], data[f.length:]
		}
	}
	return entries
}

// entry decodes the header of an entry. The data of all entries follows the last header. term and index belong to the
// previous entry, and are updated.
func (r *messageReader) entry(f *entryFields, term, index *uint64) {
	first := r.Byte()
	typ, termMode, indexMode := first&entryTypeMask, first>>entryTerm&3, first>>entryIndex&3
	if first&^allEntry != 0 || termMode > numberGiven || indexMode > numberGiven {
		r.Fail("unknown fields in an entry")
	}
	if typ > 0 {
		f.typ = pb.EntryType(typ - 1)
		f.e.Type = &f.typ
	}
	if termMode != numberNone {
		f.term, f.e.Term = *term, &f.term
		if termMode == numberGiven {
			if f.term = r.Uvarint(); f.term == *term {
				r.Fail("the term of an entry is redundant")
			}
		}
		*term = f.term
	}
	if indexMode != numberNone {
		f.index, f.e.Index = *index+1, &f.index
		if indexMode == numberGiven {
			if f.index = r.Uvarint(); f.index == *index+1 {
				r.Fail("the index of an entry is redundant")
			}
		}
		*index = f.index
	}
	if first&entryData != 0 {
		n := r.Uvarint()
		if n > math.MaxInt32 {
			r.Fail("the data of an entry is too long")
			n = 0
		}
		f.length, f.e.Data = int(n), []byte{}
	}
}

func (r *messageReader) report() Report {
	s := Report{First: r.Uvarint(), Commit: r.Uvarint(), End: r.Uvarint(), Last: r.Uvarint(), Clock: int64(r.Uvarint())}
	s.Compacted, s.Since = r.Uvarint(), r.Uvarint()
	if s.Room = Room(r.Byte()); s.Room > RoomForNone {
		r.Fail("room is more than 2")
	}
	s.Checkpoint, s.MaxLevel = r.Uvarint(), catalog.Level(r.Byte())
	return s
}

// appendStored appends the fields of a KindStored, and returns the parts of the message.
func (m *Message) appendStored(b []byte) [][]byte {
	b = appendUvarints(b, m.FirstIndex, m.LastIndex)
	if m.Stored == nil {
		return [][]byte{append(b, 0)}
	}
	s, from := m.Stored, &m.Source
	b = appendUvarints(append(b, 1), from.Compacted, from.Since, from.Moved, s.Through)
	b = appendPlace(appendPlace(b, &from.Origin), &s.Upto)
	b = append(b, s.Format)
	b = binary.LittleEndian.AppendUint32(b, s.Seed)
	return [][]byte{binary.AppendUvarint(b, uint64(len(s.Bytes))), s.Bytes}
}

func appendPlace(b []byte, p *storage.Place) []byte {
	return binary.LittleEndian.AppendUint64(appendUvarints(b, p.Index, p.Term, p.Offset), p.Chain)
}

func (r *messageReader) stored(m *Message) {
	if !r.Bool() {
		return
	}
	s, from := &storage.Stored{}, &m.Source
	from.Compacted, from.Since, from.Moved = r.Uvarint(), r.Uvarint(), r.Uvarint()
	m.Stored, s.Through = s, r.Uvarint()
	from.Origin, s.Upto = r.place(), r.place()
	s.Format, s.Seed = r.Byte(), r.Uint32()
	s.Bytes = r.long()
}

func (r *messageReader) place() storage.Place {
	return storage.Place{Index: r.Uvarint(), Term: r.Uvarint(), Offset: r.Uvarint(), Chain: r.Uint64()}
}
