package core

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"sort"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

const (
	// entryOverhead is about the memory of an entry without its data, in bytes.
	entryOverhead = 192
	// maxReadEntries bounds the entries that raft gets from the log at a time, and so the entries of a message to a
	// lagging follower. raft counts only their data, which can be far less than their memory.
	maxReadEntries = 512
)

// raftLog implements raft.Storage on top of the node's log. It only reads; the core's caller executes the writes.
type raftLog struct {
	log        *storage.Log
	hardState  *pb.HardState   // initial state
	confs      []confAt        // the last one is the membership at applied
	st         *state          // the current one, for snapshots
	watermarks *watermark.Node // for snapshots
	// applied is the index of the last applied entry.
	applied uint64
	// recent has the newest entries that raft has appended, without gaps. recentBytes is their memory. raft commits
	// and sends mostly these entries, and need not read them from the log.
	recent      []*pb.Entry
	recentBytes int
	maxRecent   int // bound of recentBytes; the last entry may exceed it
	// failed is the first error after which raft must not continue. damaged is the first damage that readError has
	// found since the last call of reportDamage.
	failed  error
	damaged *storage.CorruptionError
}

// InitialState implements raft.Storage.
func (r *raftLog) InitialState() (*pb.HardState, *pb.ConfState, error) {
	return r.hardState, r.confAt(r.applied), nil
}

// addRecent caches an entry that raft has appended. It drops cached entries with the same or a higher index, and evicts
// the oldest ones if the cache is full.
func (r *raftLog) addRecent(e *pb.Entry) {
	if n := len(r.recent); n > 0 {
		first := r.recent[0].GetIndex()
		switch i := e.GetIndex(); {
		case i <= first || i > first+uint64(n):
			r.clearRecent()
		case i < first+uint64(n):
			r.forget(r.recent[i-first:])
			r.recent = r.recent[:i-first]
		}
	}
	r.recent = append(r.recent, e)
	r.recentBytes += len(e.GetData()) + entryOverhead
	for r.recentBytes > r.maxRecent && len(r.recent) > 1 {
		r.forget(r.recent[:1])
		r.recent = r.recent[1:]
	}
}

// forget releases entries that are leaving the cache r.recent. It clears them, so that they can be garbage collected.
func (r *raftLog) forget(entries []*pb.Entry) {
	for _, e := range entries {
		r.recentBytes -= len(e.GetData()) + entryOverhead
	}
	clear(entries)
}

func (r *raftLog) clearRecent() { r.recent, r.recentBytes = nil, 0 }

// recentEntries returns the recent entries from lo to hi-1, up to maxSize bytes, but at least one. It returns nil if
// entry lo is not recent.
func (r *raftLog) recentEntries(lo, hi, maxSize uint64) []*pb.Entry {
	if len(r.recent) == 0 || lo < r.recent[0].GetIndex() || lo >= r.recent[0].GetIndex()+uint64(len(r.recent)) {
		return nil
	}
	from := lo - r.recent[0].GetIndex()
	to := from + 1
	for size := uint64(len(r.recent[from].GetData())); to < min(uint64(len(r.recent)), from+hi-lo); to++ {
		if size += uint64(len(r.recent[to].GetData())); size > maxSize {
			break
		}
	}
	return slices.Clone(r.recent[from:to]) // raft keeps the result, and forget changes recent
}

// Entries implements raft.Storage. It may return fewer entries than maxSize allows, because it stops at the end of a
// segment, and after maxReadEntries; raft then asks again. Data entries that are not recent are placeholders: see
// [Message.Load].
func (r *raftLog) Entries(lo, hi, maxSize uint64) ([]*pb.Entry, error) {
	if entries := r.recentEntries(lo, hi, maxSize); len(entries) > 0 {
		return entries, nil
	}
	stored, err := r.log.ReadHeaders(nil, lo, min(hi, lo+maxReadEntries)-1, int(min(maxSize, math.MaxInt)))
	if err != nil {
		return nil, r.readError(lo, err)
	}
	entries := make([]*pb.Entry, len(stored))
	for i := range stored {
		s := &stored[i]
		if s.Kind != storage.KindControl {
			entries[i] = Placeholder(s.Index, s.Term, s.BodyBytes)
		} else if entries[i], err = fromStored(&s.Entry); err != nil {
			return nil, r.readError(lo, err)
		}
	}
	return entries, nil
}

// Term implements raft.Storage.
func (r *raftLog) Term(i uint64) (uint64, error) {
	if planted.Bug("boundary term lost") {
		if i == r.log.CleanedEnd().Index && i > 1 {
			return 0, raft.ErrCompacted
		}
	}
	p, err := r.log.PositionAfter(i)
	if err != nil {
		return 0, r.readError(i, err)
	}
	return p.Term, nil
}

// readError translates the error from reading entry i of the log into the error that raft expects.
//
// An entry that is applied but damaged counts as compacted until it is repaired: raft sends a snapshot to a follower
// that needs the entry, and tries again later. So does one whose segment cannot be mapped now. If the entry is not
// applied, the error is fatal. Other nodes may have no copy, and this node can neither commit nor send it.
//
// raft panics if it cannot continue without the entry, and at fatal errors. Then the core fails.
func (r *raftLog) readError(i uint64, err error) error {
	var missing *storage.IndexError
	damaged := storage.DamageIn(err)
	switch {
	case errors.As(err, &missing) && i < missing.First:
		return raft.ErrCompacted
	case errors.As(err, &missing):
		return raft.ErrUnavailable
	case damaged != nil && i <= r.applied:
		if r.damaged == nil {
			r.damaged = damaged
		}
		return raft.ErrCompacted
	case errors.Is(err, storage.ErrBusy) && i <= r.applied:
		return raft.ErrCompacted
	}
	if r.failed == nil {
		r.failed = fmt.Errorf("read entry %d: %w", i, err)
	}
	return err
}

// LastIndex implements raft.Storage.
func (r *raftLog) LastIndex() (uint64, error) { return r.log.LastPosition().Index, nil }

// FirstIndex implements raft.Storage.
func (r *raftLog) FirstIndex() (uint64, error) { return r.log.CleanedEnd().Index + 1, nil }

// Snapshot implements raft.Storage. A snapshot contains no records. It consists of the position at which raft's log
// begins, which is after the last cleaned segment, the membership at that position, and the current list of nodes. If
// there are records before that position, the recipient copies them separately: see state_transfer.go.
func (r *raftLog) Snapshot() (*pb.Snapshot, error) {
	p := r.log.CleanedEnd()
	if p.Index == 0 || len(r.confAt(p.Index).GetVoters()) == 0 {
		// No entries were removed, or boundConfs has dropped the membership.
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	data, current := []byte{byte(r.st.level)}, r.watermarks.Current()
	for _, v := range []uint64{p.Offset, p.ChainHash, r.log.FirstOffset(), current.MetRaise, current.Tiered} {
		data = binary.LittleEndian.AppendUint64(data, v)
	}
	return &pb.Snapshot{
		Data: appendIndexedList(data, &r.st.list),
		Metadata: &pb.SnapshotMetadata{
			Index: new(p.Index), Term: new(p.Term), ConfState: r.confAt(p.Index),
		},
	}, nil
}

// snapshot is a decoded raft snapshot. It has no records, and only describes the point at which the sender's raft log
// begins.
type snapshot struct {
	storage.Position               // at which it restarts a log
	conf             *pb.ConfState // the membership there
	first            uint64        // offset of the first record that the sender still has
	level            catalog.Level // this field and the later ones are from the sender's state
	metRaise         uint64        // index of the last increase of the tombstone limit up to which it has compacted
	tiered           uint64        // index of the last entry whose tiered records it may have dropped
	list             nodeList      // empty if it is invalid
}

// parseSnapshot decodes a raft snapshot. s.level is valid even after an error, so that the caller can recognize a
// snapshot in a newer format.
func parseSnapshot(from *pb.Snapshot) (s snapshot, err error) {
	meta, r := from.GetMetadata(), field.NewReader(from.GetData())
	s.Index, s.Term, s.conf = meta.GetIndex(), meta.GetTerm(), meta.GetConfState()
	s.level = catalog.Level(r.Byte())
	s.Offset, s.ChainHash, s.first, s.metRaise, s.tiered = r.Uint64(), r.Uint64(), r.Uint64(), r.Uint64(), r.Uint64()
	if r.Failed() {
		return s, fmt.Errorf("snapshot of %d bytes: %w", len(from.GetData()), ErrMessage)
	}
	if planted.Bug("chain lost at install") {
		s.ChainHash = 0
	}
	if !planted.Bug("list lost at snapshot") {
		s.list = readIndexedList(&r)
	}
	return s, nil
}

// confAt returns the raft membership that is in effect at an entry index. The result is reliable only at the beginning
// of a segment and from the last change on, because neededConfs discards the other memberships.
func (r *raftLog) confAt(index uint64) *pb.ConfState {
	for _, c := range slices.Backward(r.confs) {
		if c.index <= index {
			return c.conf
		}
	}
	return pb.EnsureConfState(nil)
}

// boundConfs returns the history of memberships in s, shortened as far as necessary to fit into the state file. It
// keeps the oldest one, which snapshots contain, and the newest ones. A membership without voters stands for the
// dropped ones.
//
// After a restart, the node does not know the dropped memberships. If the log then begins where one of them was in
// effect, the node can send no snapshots, and new nodes cannot join until retention moves the beginning further.
func boundConfs(s state) []confAt {
	fits := func(confs []confAt) bool {
		s.confs = confs
		return len(s.encode()) <= storage.MaxStateBytes-stateReserve
	}
	all := s.confs
	if len(all) <= 3 || fits(all) {
		return all
	}
	head, rest := []confAt{all[0], {index: all[1].index, conf: pb.EnsureConfState(nil)}}, all[2:]
	dropped := sort.Search(len(rest)-1, func(n int) bool { return fits(slices.Concat(head, rest[n:])) })
	return slices.Concat(head, rest[dropped:])
}

// stateReserve is the number of bytes in the state file that the history of memberships must leave free, so that the
// other fields can grow.
const stateReserve = 512

// neededConfs returns the memberships that a snapshot may still need: the one at each point where the log begins or may
// begin later, and the newest. Future segments begin after the entry that changed the membership last, because that
// entry is committed and durable. So there are at most as many memberships as segments, plus one.
func neededConfs(log *storage.Log, confs []confAt) (needed []confAt) {
	for i, c := range confs {
		newest := i == len(confs)-1
		if start, ok := log.StartFrom(c.index); newest || ok && start.Index < confs[i+1].index {
			needed = append(needed, c)
		}
	}
	return needed
}
