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
	hardState  *pb.HardState   // the term, vote and commit index with which raft starts
	confs      []confAt        // the memberships, oldest first, up to the last applied entry
	state      *state          // the node's current state, from which snapshots are built
	watermarks *watermark.Node // how far the node has cleaned its log, which snapshots also report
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
			// The entry replaces all cached entries, or would leave a gap after them.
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

// recentEntries returns the entries [lo, hi) from the in-memory cache. It stops at maxSize bytes, but returns at least
// one entry. It returns nil if entry lo is not cached.
func (r *raftLog) recentEntries(lo, hi, maxSize uint64) []*pb.Entry {
	if len(r.recent) == 0 || lo < r.recent[0].GetIndex() || lo >= r.recent[0].GetIndex()+uint64(len(r.recent)) {
		return nil
	}
	from := lo - r.recent[0].GetIndex()
	limit := min(uint64(len(r.recent)), from+hi-lo)
	size := uint64(len(r.recent[from].GetData()))
	to := from + 1
	for ; to < limit; to++ {
		size += uint64(len(r.recent[to].GetData()))
		if size > maxSize {
			break
		}
	}
	return slices.Clone(r.recent[from:to]) // raft keeps the result, and forget changes recent
}

// Entries implements raft.Storage. It may return fewer entries than maxSize allows, because it stops at the end of a
// segment, and after maxReadEntries; raft then asks again. Records that are not cached are not read here. Their entries
// are placeholders of the right length, which [Message.Load] fills in before they are sent.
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
	if planted.Bug("boundary term lost") { // true only in tests that inject this bug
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
// If the entry is already applied, but is damaged or temporarily unreadable, the result is raft.ErrCompacted. raft then
// sends the follower a snapshot, and tries again later. Damage is recorded in r.damaged for a repair. If the entry is
// not applied, the error is fatal and is recorded in r.failed, because other nodes may have no copy to repair it from.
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

// FirstIndex implements raft.Storage. raft's log begins after the last segment that the cleaner has rewritten, because
// entries may be missing from such segments.
func (r *raftLog) FirstIndex() (uint64, error) { return r.log.CleanedEnd().Index + 1, nil }

// Snapshot implements raft.Storage. A snapshot contains no records. It consists of the position at which raft's log
// begins, which is after the last cleaned segment, the membership at that position, and the current list of nodes. If
// there are records before that position, the recipient copies them separately: see state_transfer.go.
func (r *raftLog) Snapshot() (*pb.Snapshot, error) {
	start := r.log.CleanedEnd()
	if start.Index == 0 || len(r.confAt(start.Index).GetVoters()) == 0 {
		// The log is still complete, or the membership at that position was dropped to keep the state file small.
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	data := []byte{byte(r.state.level)} // the format version
	data = binary.LittleEndian.AppendUint64(data, start.Offset)
	data = binary.LittleEndian.AppendUint64(data, start.ChainHash)
	data = binary.LittleEndian.AppendUint64(data, r.log.FirstOffset())
	// Also say how far this node has compacted its log, and dropped records that are in tiered storage.
	cleaned := r.watermarks.Current()
	data = binary.LittleEndian.AppendUint64(data, cleaned.MetLimitVersion)
	data = binary.LittleEndian.AppendUint64(data, cleaned.TieredUpTo)
	data = appendIndexedList(data, &r.state.nodeList)
	if r.state.level >= catalog.StandbyLevel {
		data = binary.LittleEndian.AppendUint64(data, max(r.applied, cleaned.CleanedAsOf))
	}
	return &pb.Snapshot{
		Data: data,
		Metadata: &pb.SnapshotMetadata{
			Index: new(start.Index), Term: new(start.Term), ConfState: r.confAt(start.Index),
		},
	}, nil
}

// snapshot is a decoded raft snapshot. It has no records, and only describes the point at which the sender's raft log
// begins.
type snapshot struct {
	storage.Position // where the sender's raft log begins

	conf        *pb.ConfState // the membership at that position
	firstOffset uint64        // offset of the first record that the sender still has
	level       catalog.Level // the sender's format version
	// The leader appends entries that raise the limit for removing tombstones. This is the index of the last such entry
	// that the sender's compaction has caught up with.
	metLimitVersion uint64
	// The sender may have dropped the records that entries up to this index have moved to tiered storage.
	tieredUpTo uint64
	nodeList   nodeList // the cluster's nodes; empty if the list could not be decoded
	// The entries up to cleanedAsOf may be the reason why the sender's log begins where it does. It is sent from
	// catalog.StandbyLevel on.
	cleanedAsOf uint64
}

// parseSnapshot decodes a raft snapshot, which has no records, and only says where the sender's raft log begins. The
// format version, s.level, is valid even after an error, so that the caller can recognize a newer format.
func parseSnapshot(from *pb.Snapshot) (s snapshot, err error) {
	meta := from.GetMetadata()
	s.Index, s.Term = meta.GetIndex(), meta.GetTerm()
	s.conf = meta.GetConfState()
	r := field.NewReader(from.GetData())
	s.level = catalog.Level(r.Byte())
	s.Offset = r.Uint64()
	s.ChainHash = r.Uint64()
	s.firstOffset = r.Uint64()
	s.metLimitVersion = r.Uint64()
	s.tieredUpTo = r.Uint64()
	if r.Failed() {
		return s, fmt.Errorf("snapshot of %d bytes: %w", len(from.GetData()), ErrMessage)
	}
	// planted.Bug is true only in tests that inject a bug.
	if planted.Bug("hash chain lost at install") {
		s.ChainHash = 0
	}
	if !planted.Bug("list lost at snapshot") {
		s.nodeList = readIndexedList(&r) // the cluster's nodes
		if s.level >= catalog.StandbyLevel {
			s.cleanedAsOf = r.Uint64()
		}
	}
	return s, nil
}

// confAt returns the raft membership that is in effect at an entry index. index must be at the beginning of a segment,
// or at or after the last change of membership. Other old memberships are discarded, because a raft snapshot always
// describes the beginning of a segment.
func (r *raftLog) confAt(index uint64) *pb.ConfState {
	for _, c := range slices.Backward(r.confs) {
		if c.index <= index {
			return c.conf
		}
	}
	return pb.EnsureConfState(nil)
}

// boundConfs returns the list of past memberships in s, shortened as far as necessary to fit into the state file. It
// drops memberships from the middle: A B C D E may become A ? D E. The stand-in "?" is a membership without voters.
//
// A stays because a raft snapshot must contain the membership at the log's beginning. After a restart, the node no
// longer knows B and C. If retention then moves the log's beginning into their period, the node can send no snapshots,
// and new nodes cannot join until the beginning reaches D.
func boundConfs(s state) []confAt {
	fits := func(confs []confAt) bool {
		s.confs = confs
		return len(s.encode()) <= storage.MaxStateBytes-stateReserve
	}
	all := s.confs
	// The shortest result has three elements: the oldest membership, the stand-in, and the newest membership.
	if len(all) <= 3 || fits(all) {
		return all
	}
	standIn := confAt{index: all[1].index, conf: pb.EnsureConfState(nil)}
	head, rest := []confAt{all[0], standIn}, all[2:]
	dropped := sort.Search(len(rest)-1, func(n int) bool { return fits(slices.Concat(head, rest[n:])) })
	return slices.Concat(head, rest[dropped:])
}

// stateReserve is the number of bytes in the state file that the list of past memberships must leave free, so that the
// other fields can grow.
const stateReserve = 512

// neededConfs drops the past raft memberships that no snapshot can need. A snapshot contains the membership at the
// beginning of the log, and the log always begins at the start of a segment. So a membership is kept if a segment
// started while it was in effect. The newest one is kept too, because it applies to future segments.
func neededConfs(log *storage.Log, confs []confAt) (needed []confAt) {
	for i, c := range confs {
		newest := i == len(confs)-1
		nextStart, ok := log.NextSegmentStart(c.index)
		if newest || ok && nextStart.Index < confs[i+1].index {
			needed = append(needed, c)
		}
	}
	return needed
}
