package core

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// The encoding of messages between nodes. FORMAT.md describes the bytes. Most messages have entries, and protobuf is
// slow for them: decoding 64 entries of 1 KiB takes 41 us and 335 allocations with protobuf, but 21 us and 5
// allocations with this code (BenchmarkMessage). Encoding them takes 2 us, because their data is not copied.
//
// Snapshots are rare, so they use protobuf. Apart from them, each message has exactly one valid encoding.

const (
	messageVersion = 1
	// maxMessageBytes limits the total size of the entries in a raft message. A single entry may exceed it.
	maxMessageBytes = 1 << 20
	// maxMessageEntries limits the number of entries in a received message, and so the memory for their structs. A
	// valid message has fewer, because raft counts at least 6 bytes for each entry.
	maxMessageEntries = 1 << 18
	// An entry with fewer than copyBelowBytes bytes of data is copied into the message's buffer. For so few bytes,
	// copying is cheaper than passing one more buffer to writev.
	copyBelowBytes = 512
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

// Class returns the kind of traffic that the message belongs to, which determines its frame type on the wire. Messages
// that fit no other class, such as votes, count as heartbeats.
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

// Urgent reports whether the message, such as a heartbeat or a vote, may overtake queued messages with log entries.
// Replication messages are never urgent, even if they have no entries, because they must stay in order.
func (m *Message) Urgent() bool { return m.Class() != ClassReplicate }

// Bits of the mask in an encoded raft message that says which optional fields are present.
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
	allFieldBits = 1<<iota - 1
)

// In an encoded message, each raft entry begins with a byte of flags. Bits 0-1 hold the entry's type. Bits 2-3 say how
// its term is encoded, and bits 4-5 how its index is. Bit 6 is set if the entry has data, even if the data is empty.
const (
	entryTypeMask   = 3 // 0: no type; otherwise the type plus 1
	entryTermShift  = 2
	entryIndexShift = 4
	entryData       = 1 << 6
	allEntryBits    = 1<<7 - 1

	// How the term or the index is encoded.
	numberNone     = 0 // it is absent
	numberImplied  = 1 // the same term as the previous entry; the next index
	numberExplicit = 2 // the number follows
)

// Encode returns the encoded message as a list of buffers, which must be sent one after the other. The first buffer
// begins with headerBytes zeros, which the caller can overwrite with a frame header. Large entries are not copied, so
// neither the message nor the buffers may be changed until they were sent. If the bodies of some entries are still on
// the disk (NeedsLoad), the caller must first read them into m.loaded with Load.
//
// The message must come from a [Core]. Encode omits fields that do not belong to its kind, and Responses of a raft
// message, which are for the node itself.
func (m *Message) Encode(headerBytes int) [][]byte {
	entries := m.entries()
	b := make([]byte, headerBytes, headerBytes+128+4*len(entries)+len(m.Raft.GetContext()))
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
		b = append(b, m.Phase, byte(m.Level))
		b = binary.LittleEndian.AppendUint64(b, m.Nonce)
		b = appendIDs(b, m.InitialVoters)
		b = appendIndexedList(b, &m.list)
	case KindPromise:
		b = append(b, byte(m.Level))
		b = appendIDs(b, m.InitialVoters)
	case KindPromised:
		b = appendIDs(b, m.InitialVoters)
	case KindReport:
		b = appendReport(b, &m.Report)
	case KindFetch, KindStateTransfer:
		b = field.AppendUvarints(b, m.FirstIndex, m.LastIndex)
	case KindCommitted:
		b = appendPosition(b, &m.Committed)
		b = field.AppendUvarints(b, m.Term)
	case KindStored:
		return m.appendStored(b)
	case KindEntries:
		b = field.AppendUvarints(b, m.FirstIndex, m.LastIndex)
		return appendEntries(b, entries, m.loaded, 0, m.FirstIndex-1)
	}
	return [][]byte{b}
}

// appendReport appends the encoding of a follower's status report to b.
func appendReport(b []byte, r *Report) []byte {
	b = field.AppendUvarints(b, r.FirstOffset, r.CommitOffset, r.EndOffset, r.LastIndex, uint64(r.ClockMillis))
	b = r.CompactedUpTo.AppendTo(b)
	b = field.AppendUvarints(b,
		uint64(r.FreeSpace), r.DamagedSegmentEnd, r.WantsCleanUpTo, uint64(r.WakeAtMillis), r.AbortsPurgedUpTo)
	b = append(b, byte(r.MaxLevel))
	return field.AppendUvarints(b, r.SeenClaim, r.Retention.Millis, r.Retention.Bytes, r.Retention.BucketKeepMillis)
}

// appendWithLength appends the length of data as a uvarint, and then data.
func appendWithLength(b, data []byte) []byte {
	return append(binary.AppendUvarint(b, uint64(len(data))), data...)
}

// raftNumber describes how to encode one optional integer field of a raft message.
type raftNumber struct {
	bit      uint16 // says in the encoded mask that the field is present
	isNodeID bool   // the field is a node's raft id, which is encoded in 8 bytes; other fields are uvarints
	field    **uint64
}

// raftNumbers returns the optional integer fields of a raft message, in the order in which they are encoded.
func raftNumbers(m *pb.Message) [8]raftNumber {
	return [8]raftNumber{
		{bit: hasTo, field: &m.To, isNodeID: true},
		{bit: hasFrom, field: &m.From, isNodeID: true},
		{bit: hasVote, field: &m.Vote, isNodeID: true},
		{bit: hasTerm, field: &m.Term},
		{bit: hasLogTerm, field: &m.LogTerm},
		{bit: hasIndex, field: &m.Index},
		{bit: hasCommit, field: &m.Commit},
		{bit: hasRejectHint, field: &m.RejectHint},
	}
}

// bitIf returns bit if set is true, and otherwise 0.
func bitIf(set bool, bit uint16) uint16 {
	if set {
		return bit
	}
	return 0
}

// appendRaft appends the encoding of a raft message, without its entries, to b.
func appendRaft(b []byte, m *pb.Message) []byte {
	// The two zero bytes are for the mask of the fields that are present, which is filled in at the end.
	b = append(b, byte(m.GetType()), 0, 0)
	maskAt := len(b) - 2
	presentFields := bitIf(m.Reject != nil, hasReject) | bitIf(m.GetReject(), isReject)
	// raftNumbers lists the optional integer fields, each with its bit in the mask. Node ids take a fixed 8 bytes.
	for _, n := range raftNumbers(m) {
		if *n.field == nil {
			continue
		}
		presentFields |= n.bit
		if n.isNodeID {
			b = binary.LittleEndian.AppendUint64(b, **n.field)
		} else {
			b = binary.AppendUvarint(b, **n.field)
		}
	}
	if m.Context != nil {
		presentFields |= hasContext
		b = appendWithLength(b, m.Context)
	}
	if m.Snapshot != nil {
		presentFields |= hasSnapshot
		data, _ := proto.Marshal(m.Snapshot) // cannot fail: it has no strings, and no required fields
		b = appendWithLength(b, data)
	}
	binary.LittleEndian.PutUint16(b[maskAt:], presentFields)
	return b
}

// appendEntries encodes the headers of all entries after b, and then their data, and returns the message as a list of
// buffers. A header is a byte of flags, followed by the term and the index unless they follow from the previous entry,
// and the length of the data. If entries[i] is a placeholder without a body, loaded[i] has the body from the disk.
func appendEntries(b []byte, entries []*pb.Entry, loaded []storage.Entry, prevTerm, prevIndex uint64) [][]byte {
	b = binary.AppendUvarint(b, uint64(len(entries)))
	var bytesToCopy, largeEntries int // large entries become buffers of their own, and the rest is copied into b
	for i, e := range entries {
		flagsAt := len(b)
		b = append(b, 0)
		var flags, mode byte
		if e.Type != nil {
			flags = byte(*e.Type+1) & entryTypeMask // plus 1, because 0 means no type
		}
		if e.Term != nil {
			b, mode = appendUnlessImplied(b, *e.Term, prevTerm)
			flags |= mode << entryTermShift
			prevTerm = *e.Term
		}
		if e.Index != nil {
			b, mode = appendUnlessImplied(b, *e.Index, prevIndex+1)
			flags |= mode << entryIndexShift
			prevIndex = *e.Index
		}
		prefixBytes, data := 0, e.Data
		if i < len(loaded) && isPlaceholder(e) {
			// appendData will put the entry's kind and checksums in front of the body.
			prefixBytes, data = EnvelopeBytes, loaded[i].Body
		}
		if data != nil {
			flags |= entryData
			b = binary.AppendUvarint(b, uint64(prefixBytes+len(data)))
		}
		b[flagsAt] = flags
		bytesToCopy += prefixBytes
		if len(data) < copyBelowBytes {
			bytesToCopy += len(data)
		} else {
			largeEntries++
		}
	}
	return appendData(slices.Grow(b, bytesToCopy), entries, loaded, largeEntries)
}

// appendUnlessImplied appends an entry's term or index to b, unless it equals the value that the decoder infers from
// the previous entry. mode tells the decoder which is the case.
func appendUnlessImplied(b []byte, value, implied uint64) (_ []byte, mode byte) {
	if value == implied {
		return b, numberImplied
	}
	return binary.AppendUvarint(b, value), numberExplicit
}

// appendData adds the data of the entries to the encoded message b, and returns the message as a list of buffers. Short
// data is copied into b, which must have the capacity for it. Long data becomes a buffer of its own, and largeCount is
// the number of such entries.
//
// An entry that was not in memory is only a placeholder, without its data. loaded[i] then has entry i as read from
// disk.
func appendData(b []byte, entries []*pb.Entry, loaded []storage.Entry, largeCount int) [][]byte {
	parts := make([][]byte, 0, 2*largeCount+1)
	start := 0
	for i, e := range entries {
		data := e.Data
		if i < len(loaded) && isPlaceholder(e) {
			// Prefix the body with its kind, its checksum, and its checksum when it was first appended.
			s := &loaded[i]
			b = appendEnveloped(b, s.Kind, s.Checksum, s.OriginalChecksum, nil)
			data = s.Body
		}
		if len(data) < copyBelowBytes {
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
// The caller may reuse b, because the data of all entries is copied into one new allocation. For 64 entries of 1 KiB,
// the copy takes 17 us out of 21. Pointing into b would be no faster, because the caller would then need a new buffer
// for each message.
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
		m.Phase, m.Level, m.Nonce = r.Byte(), r.level(), r.Uint64()
		m.InitialVoters = readIDs[PeerID](&r.Reader)
		m.list = readIndexedList(&r.Reader)
	case KindPromise:
		m.Level = r.level()
		m.InitialVoters = readIDs[PeerID](&r.Reader)
	case KindPromised:
		m.InitialVoters = readIDs[PeerID](&r.Reader)
	case KindJoin, KindCampaign:
	case KindCommitted:
		m.Committed, m.Term = r.position(), r.Uvarint()
	case KindReport:
		m.Report = r.report()
	case KindFetch, KindStateTransfer:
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

// bytesWithLength decodes a length-prefixed byte string, and returns a copy, which is never nil.
func (r *messageReader) bytesWithLength() []byte { return append([]byte{}, r.Bytes(r.Uvarint())...) }

// readIDs decodes a count and then that many ids, all as uvarints. It returns nil if the count is 0.
func readIDs[T ~uint64](r *field.Reader) (ids []T) {
	for n := r.Uvarint(); n > 0 && !r.Failed(); n-- {
		ids = append(ids, T(r.Uvarint()))
	}
	return ids
}

// raftFields holds a decoded raft message and the values that its pointer fields refer to, so that they share one
// allocation.
type raftFields struct {
	m       pb.Message
	typ     pb.MessageType
	numbers [8]uint64 // the values of m's integer fields, such as To, From and Term, in the order of raftNumbers
	reject  bool
}

// raft decodes a raft message with its entries.
func (r *messageReader) raft() *pb.Message {
	// The fields of a pb.Message are pointers. f holds the message and their values in one allocation.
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
	rejectValueWithoutField := has&isReject != 0 && has&hasReject == 0
	if has&^allFieldBits != 0 || rejectValueWithoutField {
		r.Fail("unknown fields in a raft message")
	}
	// Read each integer field that is present into f, and point the message at it. Node ids take a fixed 8 bytes.
	for i, n := range raftNumbers(m) {
		if has&n.bit == 0 {
			continue
		}
		if n.isNodeID {
			f.numbers[i] = r.Uint64()
		} else {
			f.numbers[i] = r.Uvarint()
		}
		*n.field = &f.numbers[i]
	}
	if has&hasReject != 0 {
		f.reject = has&isReject != 0
		m.Reject = &f.reject
	}
	if has&hasContext != 0 {
		m.Context = r.bytesWithLength()
	}
	if has&hasSnapshot != 0 {
		m.Snapshot = &pb.Snapshot{}
		if proto.Unmarshal(r.Bytes(r.Uvarint()), m.Snapshot) != nil {
			r.Fail("its snapshot is malformed")
		}
	}
	m.Entries = r.entries(m.GetLogTerm(), m.GetIndex())
	return m
}

// level decodes a format level, which may be higher than those that this program knows.
func (r *messageReader) level() catalog.Level {
	l := catalog.Level(r.Byte())
	if l < catalog.FirstLevel {
		r.Fail("its format level is 0")
	}
	return l
}

// entryFields holds a decoded raft entry and the values that its pointer fields refer to, so that they share one
// allocation.
type entryFields struct {
	e           pb.Entry
	typ         pb.EntryType
	term, index uint64
	length      int // of its data
}

// entries decodes the raft entries at the end of a message, or returns nil if there are none. All headers come first,
// followed by all data. term and index belong to the entry before the first, because each header is encoded relative to
// the previous entry.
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

// entry decodes the header of a raft entry into f. Its term and index are encoded relative to prevTerm and prevIndex,
// which it updates. The data of all entries follows the last header.
func (r *messageReader) entry(f *entryFields, prevTerm, prevIndex *uint64) {
	flags := r.Byte()
	// Two bits each say whether the number is absent, follows from the previous entry, or is written out.
	termMode := flags >> entryTermShift & 0b11
	indexMode := flags >> entryIndexShift & 0b11
	if flags&^allEntryBits != 0 || termMode > numberExplicit || indexMode > numberExplicit {
		r.Fail("unknown fields in an entry")
	}
	if typePlusOne := flags & entryTypeMask; typePlusOne > 0 {
		f.typ = pb.EntryType(typePlusOne - 1)
		f.e.Type = &f.typ
	}
	if termMode != numberNone {
		f.term = *prevTerm
		if termMode == numberExplicit {
			if f.term = r.Uvarint(); f.term == *prevTerm {
				r.Fail("the term of an entry is redundant")
			}
		}
		f.e.Term = &f.term
		*prevTerm = f.term
	}
	if indexMode != numberNone {
		f.index = *prevIndex + 1
		if indexMode == numberExplicit {
			if f.index = r.Uvarint(); f.index == *prevIndex+1 {
				r.Fail("the index of an entry is redundant")
			}
		}
		f.e.Index = &f.index
		*prevIndex = f.index
	}
	if flags&entryData != 0 {
		n := r.Uvarint()
		if n > math.MaxInt32 {
			r.Fail("the data of an entry is too long")
			n = 0
		}
		f.length = int(n)
		f.e.Data = []byte{} // not nil, which tells the caller to fill it in
	}
}

// report decodes the status report that a follower sends to its leader.
func (r *messageReader) report() Report {
	s := Report{FirstOffset: r.Uvarint(), CommitOffset: r.Uvarint(), EndOffset: r.Uvarint(), LastIndex: r.Uvarint()}
	s.ClockMillis = int64(r.Uvarint())
	s.CompactedUpTo = watermark.ReadPerTopic(&r.Reader)
	if s.FreeSpace = FreeSpace(r.Byte()); s.FreeSpace > SpaceForNone {
		r.Fail("the level of free space is more than 2")
	}
	s.DamagedSegmentEnd = r.Uvarint()
	s.WantsCleanUpTo = r.Uvarint()
	s.WakeAtMillis = int64(r.Uvarint())
	s.AbortsPurgedUpTo = r.Uvarint()
	s.MaxLevel = catalog.Level(r.Byte())
	s.SeenClaim = r.Uvarint()
	s.Retention = RetentionLimits{Millis: r.Uvarint(), Bytes: r.Uvarint(), BucketKeepMillis: r.Uvarint()}
	return s
}

// appendStored encodes a KindStored message after b, and returns it as a list of buffers. Such a message carries
// entries to a node that is copying the log, and says how far the sender has cleaned them (m.Source).
func (m *Message) appendStored(b []byte) [][]byte {
	b = field.AppendUvarints(b, m.FirstIndex, m.LastIndex)
	hasEntries := m.Stored != nil
	b = field.AppendBool(b, hasEntries)
	if !hasEntries {
		return [][]byte{b}
	}
	b = appendCleaningProgress(b, &m.Source)
	b = binary.AppendUvarint(b, m.Stored.ThroughIndex)
	b = appendPosition(b, &m.Origin)
	b = appendPosition(b, &m.Stored.LastKnownLogPos)
	// The entries stay in their on-disk encoding, so they come with its version and the seed of their checksums.
	b = append(b, m.Stored.Format)
	b = binary.LittleEndian.AppendUint32(b, m.Stored.Seed)
	b = binary.AppendUvarint(b, uint64(len(m.Stored.Bytes)))
	return [][]byte{b, m.Stored.Bytes}
}

// appendCleaningProgress encodes the entry indexes that tell a recipient of entries which old values, tombstones,
// aborted batches and tiered batches the sender may have removed.
func appendCleaningProgress(b []byte, s *watermark.Source) []byte {
	b = s.CompactedUpTo.AppendTo(b)
	return field.AppendUvarints(b,
		s.TombstoneLimitVersion, s.AbortsPurgedUpTo, s.AbortsForgottenUpTo, s.TieredUpTo, s.CleanedAsOf)
}

func appendPosition(b []byte, p *storage.Position) []byte {
	return binary.LittleEndian.AppendUint64(field.AppendUvarints(b, p.Index, p.Term, p.Offset), p.ChainHash)
}

// stored decodes the entries of a KindStored message (the response to a state transfer request) into m, together with
// the description of how far the sender has cleaned its log.
func (r *messageReader) stored(m *Message) {
	if hasEntries := r.Bool(); !hasEntries {
		return
	}
	m.Source = watermark.Source{
		CompactedUpTo:         watermark.ReadPerTopic(&r.Reader),
		TombstoneLimitVersion: r.Uvarint(),
		AbortsPurgedUpTo:      r.Uvarint(),
		AbortsForgottenUpTo:   r.Uvarint(),
		TieredUpTo:            r.Uvarint(),
		CleanedAsOf:           r.Uvarint(),
	}
	m.Stored = &storage.Stored{ThroughIndex: r.Uvarint()}
	m.Origin = r.position()
	m.Stored.LastKnownLogPos = r.position()
	// The entries are in their on-disk encoding, so they come with its version and the seed of their checksums.
	m.Stored.Format = r.Byte()
	m.Stored.Seed = r.Uint32()
	m.Stored.Bytes = r.bytesWithLength()
}

func (r *messageReader) position() storage.Position {
	return storage.Position{Index: r.Uvarint(), Term: r.Uvarint(), Offset: r.Uvarint(), ChainHash: r.Uint64()}
}
