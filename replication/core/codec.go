package core

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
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
	r := messageReader{b: b[1:]}
	m := &Message{Kind: Kind(r.byte("kind"))}
	m.From, m.To = NodeID(r.uint16("sender")), NodeID(r.uint16("recipient"))
	m.Cluster, m.Peer = r.uint64("cluster"), PeerID(r.uint64("peer"))
	switch m.Kind {
	case KindRaft:
		m.Raft = r.raft()
	case KindHello, KindWelcome:
		m.Phase, m.Nonce = r.byte("phase"), r.uint64("nonce")
		m.Founders = readIDs[PeerID](&r, "founders")
		m.list = r.list()
	case KindPromise, KindPromised:
		m.Founders = readIDs[PeerID](&r, "founders")
	case KindJoin, KindCampaign:
	case KindReport:
		m.Report = r.report()
	case KindFetch, KindCopy:
		m.FirstIndex, m.LastIndex = r.uvarint("first index"), r.uvarint("last index")
	case KindStored:
		m.FirstIndex, m.LastIndex = r.uvarint("first index"), r.uvarint("last index")
		r.stored(m)
	case KindEntries:
		m.FirstIndex, m.LastIndex = r.uvarint("first index"), r.uvarint("last index")
		m.Entries = r.entries(0, m.FirstIndex-1)
	default:
		r.fail("unknown kind")
	}
	if r.fault == "" && len(r.b) > 0 {
		r.fail("extra bytes at its end")
	}
	if r.fault != "" {
		return nil, fmt.Errorf("message of kind %d, of %d bytes: %s: %w", m.Kind, len(b), r.fault, ErrMessage)
	}
	return m, nil
}

// messageReader decodes the fields of a message. After the first error, all further fields are zero.
type messageReader struct {
	b     []byte
	fault string
}

func (r *messageReader) fail(fault string) {
	if r.fault == "" {
		r.fault = fault
	}
	r.b = nil
}

func (r *messageReader) take(n uint64, field string) []byte {
	if n > uint64(len(r.b)) {
		r.fail("it ends in the " + field)
		return nil
	}
	b := r.b[:n:n]
	r.b = r.b[n:]
	return b
}

func (r *messageReader) byte(field string) byte {
	if b := r.take(1, field); b != nil {
		return b[0]
	}
	return 0
}

func (r *messageReader) uint16(field string) uint16 {
	if b := r.take(2, field); b != nil {
		return binary.LittleEndian.Uint16(b)
	}
	return 0
}

func (r *messageReader) uint64(field string) uint64 {
	if b := r.take(8, field); b != nil {
		return binary.LittleEndian.Uint64(b)
	}
	return 0
}

// uvarint decodes a number, which must have its shortest encoding.
func (r *messageReader) uvarint(field string) uint64 {
	v, n := binary.Uvarint(r.b)
	switch {
	case n <= 0:
		r.fail("its " + field + " is incomplete or too large")
		return 0
	case n > 1 && r.b[n-1] == 0:
		r.fail(field + " is not in its shortest encoding")
		return 0
	}
	r.b = r.b[n:]
	return v
}

// long decodes bytes that follow their length, and returns a copy. The result is not nil.
func (r *messageReader) long(field string) []byte {
	return append([]byte{}, r.take(r.uvarint(field), field)...)
}

// readIDs decodes ids that follow their count; nil if there are no ids.
func readIDs[T ~uint64](r *messageReader, field string) (ids []T) {
	n := r.uvarint(field)
	if n > uint64(len(r.b)) { // each has at least one byte
		r.fail("it ends in the " + field)
		return nil
	}
	for ; n > 0 && r.fault == ""; n-- {
		ids = append(ids, T(r.uvarint(field)))
	}
	return ids
}

func (r *messageReader) list() nodeList {
	l, rest, ok := takeIndexedList(r.b)
	if !ok {
		r.fail("its list of nodes is invalid")
		return nodeList{}
	}
	r.b = rest
	return l
}

// raftFields has a message of raft, and the values that it points to.
type raftFields struct {
	m                                                        pb.Message
	typ                                                      pb.MessageType
	to, from, term, logTerm, index, commit, vote, rejectHint uint64
	reject                                                   bool
}

func (r *messageReader) raft() *pb.Message {
	f := &raftFields{typ: pb.MessageType(r.byte("type"))}
	m := &f.m
	m.Type = &f.typ
	switch {
	case f.typ > pb.MsgForgetLeader:
		r.fail("unknown type of a raft message")
	case f.typ >= pb.MsgStorageAppend && f.typ <= pb.MsgStorageApplyResp:
		r.fail("raft messages of this type never leave a node")
	}
	has := r.uint16("fields")
	if has&^allHas != 0 || has&(hasReject|isReject) == isReject {
		r.fail("unknown fields in a raft message")
	}
	if has&hasTo != 0 {
		f.to, m.To = r.uint64("to"), &f.to
	}
	if has&hasFrom != 0 {
		f.from, m.From = r.uint64("from"), &f.from
	}
	if has&hasVote != 0 {
		f.vote, m.Vote = r.uint64("vote"), &f.vote
	}
	if has&hasTerm != 0 {
		f.term, m.Term = r.uvarint("term"), &f.term
	}
	if has&hasLogTerm != 0 {
		f.logTerm, m.LogTerm = r.uvarint("log term"), &f.logTerm
	}
	if has&hasIndex != 0 {
		f.index, m.Index = r.uvarint("index"), &f.index
	}
	if has&hasCommit != 0 {
		f.commit, m.Commit = r.uvarint("commit"), &f.commit
	}
	if has&hasRejectHint != 0 {
		f.rejectHint, m.RejectHint = r.uvarint("reject hint"), &f.rejectHint
	}
	if has&hasReject != 0 {
		f.reject, m.Reject = has&isReject != 0, &f.reject
	}
	if has&hasContext != 0 {
		m.Context = r.long("context")
	}
	if has&hasSnapshot != 0 {
		m.Snapshot = r.snapshot()
	}
	m.Entries = r.entries(f.logTerm, f.index)
	return m
}

func (r *messageReader) snapshot() *pb.Snapshot {
	s := &pb.Snapshot{}
	has := r.byte("snapshot")
	if has&^allSnap != 0 || has&snapMeta == 0 && has&^snapData != 0 || has&snapConf == 0 && has&snapAutoLeave != 0 || has&(snapAutoLeave|snapLeaves) == snapLeaves {
		r.fail("unknown fields in a snapshot")
		return s
	}
	if has&snapData != 0 {
		s.Data = r.long("snapshot's data")
	}
	if has&snapMeta != 0 {
		s.Metadata = &pb.SnapshotMetadata{}
	}
	if has&snapIndex != 0 {
		s.Metadata.Index = new(r.uvarint("snapshot's index"))
	}
	if has&snapTerm != 0 {
		s.Metadata.Term = new(r.uvarint("snapshot's term"))
	}
	if has&snapConf != 0 {
		conf := &pb.ConfState{}
		for _, ids := range []*[]uint64{&conf.Voters, &conf.Learners, &conf.VotersOutgoing, &conf.LearnersNext} {
			*ids = readIDs[uint64](r, "snapshot's membership")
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
	n := r.uvarint("count of entries")
	if n > uint64(len(r.b)) { // each has at least one byte
		r.fail("it ends in its entries")
		return nil
	}
	if n > maxMessageEntries {
		r.fail(fmt.Sprintf("it has %d entries: must have at most %d", n, maxMessageEntries))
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
	if r.fault == "" && total != uint64(len(r.b)) {
		r.fail(fmt.Sprintf("its entries have %d bytes of data, but %d follow", total, len(r.b)))
	}
	if r.fault != "" {
		return nil
	}
	data := append([]byte{}, r.b...)
	r.b = nil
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
	first := r.byte("entry")
	typ, termMode, indexMode := first&entryTypeMask, first>>entryTerm&3, first>>entryIndex&3
	if first&^allEntry != 0 || termMode > numberGiven || indexMode > numberGiven {
		r.fail("unknown fields in an entry")
	}
	if typ > 0 {
		f.typ = pb.EntryType(typ - 1)
		f.e.Type = &f.typ
	}
	if termMode != numberNone {
		f.term, f.e.Term = *term, &f.term
		if termMode == numberGiven {
			if f.term = r.uvarint("entry's term"); f.term == *term {
				r.fail("the term of an entry is redundant")
			}
		}
		*term = f.term
	}
	if indexMode != numberNone {
		f.index, f.e.Index = *index+1, &f.index
		if indexMode == numberGiven {
			if f.index = r.uvarint("entry's index"); f.index == *index+1 {
				r.fail("the index of an entry is redundant")
			}
		}
		*index = f.index
	}
	if first&entryData != 0 {
		n := r.uvarint("entry's data")
		if n > math.MaxInt32 {
			r.fail("the data of an entry is too long")
			n = 0
		}
		f.length, f.e.Data = int(n), []byte{}
	}
}

func (r *messageReader) report() Report {
	s := Report{First: r.uvarint("first"), Commit: r.uvarint("commit"), End: r.uvarint("end"), Last: r.uvarint("last index"), Clock: int64(r.uvarint("clock"))}
	s.Compacted, s.Since = r.uvarint("compacted"), r.uvarint("since")
	if s.Room = Room(r.byte("room")); s.Room > RoomForNone {
		r.fail("room is more than 2")
	}
	s.Checkpoint, s.MaxLevel = r.uvarint("checkpoint"), catalog.Level(r.byte("level"))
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
	switch r.byte("stored") {
	case 0:
		return
	case 1:
	default:
		r.fail("stored is neither 0 nor 1")
	}
	s, from := &storage.Stored{}, &m.Source
	from.Compacted, from.Since, from.Moved = r.uvarint("compacted"), r.uvarint("since"), r.uvarint("moved")
	m.Stored, s.Through = s, r.uvarint("through")
	from.Origin, s.Upto = r.place(), r.place()
	s.Format, s.Seed = r.byte("format"), uint32(r.uint16("seed"))|uint32(r.uint16("seed"))<<16
	s.Bytes = r.long("entries")
}

func (r *messageReader) place() storage.Place {
	return storage.Place{Index: r.uvarint("index"), Term: r.uvarint("term"), Offset: r.uvarint("offset"), Chain: r.uint64("chain")}
}
