package core

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/watermark"
)

// ErrState is wrapped by errors for a log that this node cannot use, because its state belongs to another node, or was
// written by another program. To start from scratch, move the log's directory away.
var ErrState = errors.New("invalid state of the log")

// phase says how far a node has come in bootstrapping or joining its cluster. It is saved in the state file.
type phase byte

// Phases of a node.
const (
	phaseBlank     phase = iota // the log has no state
	phasePromised               // has promised to be an initial voter of a new cluster, and has never voted
	phaseActive                 // is or was a member: raft runs
	phaseJoining                // raft runs, but the node has never been a voter under its current raft id
	phaseBackup                 // no node uses this log: it is a backup
	phasePromoting              // a standby has left its cluster, and has not finished forming a new one
	lastPhase      = phasePromoting
)

// state is the content of a node's state file: everything that it saves besides its entries. FORMAT.md describes the
// bytes.
type state struct {
	// level is the highest format level that the log may have. It also determines the format of the state.
	level catalog.Level

	phase         phase // how far the node has come in forming or joining its cluster
	cluster       uint64
	self          PeerID
	initialVoters []PeerID
	term          uint64
	vote          uint64
	// The commit index and the applied index may be out of date.
	commit, applied uint64
	// copyTarget is set while the node copies the log from other members, and says up to where.
	copyTarget transferTarget
	// watermarks say how far the log was cleaned at the last save. Core.watermarks has the current values.
	watermarks watermark.State
	// confs has the raft memberships that a snapshot may still need. The last one is in effect at the applied index.
	confs []confAt
	// nodeList is the newest committed list of nodes that this node knows. It may be from an entry after applied.
	nodeList nodeList
	// bootID is the machine's boot id when the node last ran, and cleanShutdown says that the node then shut down
	// cleanly. A node that does not sync each append may have lost entries if cleanShutdown is false and the machine
	// has rebooted since.
	bootID        string
	cleanShutdown bool
	// requiredIndex is an entry without which the node's copy of the log is unfinished: the list of nodes that it knew
	// when it began with an empty log, or the last entry that the sender of a snapshot had applied. It is saved from
	// catalog.StandbyLevel on.
	requiredIndex uint64
	// promotion is set only in phasePromoting.
	promotion pendingPromotion
}

// confAt is a raft membership, with the index of the entry at which it took effect.
type confAt struct {
	index uint64
	conf  *pb.ConfState
}

// latestConf returns the newest membership, or nil if no membership is known.
func (s *state) latestConf() *pb.ConfState {
	if len(s.confs) == 0 {
		return nil
	}
	return s.confs[len(s.confs)-1].conf
}

// inCluster reports whether the node belongs to a cluster or is joining one, rather than still trying to form one.
func (s *state) inCluster() bool { return s.phase >= phaseActive }

// inStateTransfer reports whether the node is copying the log from other members, because it is too far behind for
// raft.
func (s *state) inStateTransfer() bool { return s.copyTarget.Index != 0 }

// isOnlyVoter reports whether the node is the only voter, so that its log is the only copy.
func (s *state) isOnlyVoter() bool {
	return slices.Equal(s.latestConf().GetVoters(), []uint64{uint64(s.self)})
}

const (
	// maxBootID is the maximum length of Config.BootID, in bytes.
	maxBootID = 64
	// levelLimit is an upper bound for the format version, which is the first byte of the saved state. A first byte of
	// 32 or more, as in text, means that another program has written the state.
	levelLimit = 32
)

func appendIDs[T ~uint64](b []byte, ids []T) []byte {
	b = binary.AppendUvarint(b, uint64(len(ids)))
	for _, id := range ids {
		b = binary.AppendUvarint(b, uint64(id))
	}
	return b
}

// encode returns the bytes to save in the node's state file. FORMAT.md describes the fields.
func (s *state) encode() []byte {
	b := []byte{byte(s.level), byte(s.phase)}
	b = binary.LittleEndian.AppendUint64(b, s.cluster)
	b = binary.LittleEndian.AppendUint64(b, uint64(s.self))
	b = appendIDs(b, s.initialVoters)
	b = field.AppendUvarints(b, s.term, s.vote, s.commit, s.applied, uint64(len(s.confs)))
	for _, c := range s.confs {
		b = binary.AppendUvarint(b, c.index)
		conf := c.conf
		lists := [][]uint64{conf.GetVoters(), conf.GetLearners(), conf.GetVotersOutgoing(), conf.GetLearnersNext()}
		for _, ids := range lists {
			b = appendIDs(b, ids)
		}
		b = field.AppendBool(b, c.conf.GetAutoLeave())
	}
	b = binary.AppendUvarint(b, s.copyTarget.Index)
	if s.inStateTransfer() {
		t := &s.copyTarget
		b = field.AppendUvarints(b, t.Term, t.Offset, t.SourceLimitVersion, t.LeaderMetLimitVersion)
		b = binary.LittleEndian.AppendUint64(b, t.ChainHash)
	}
	b = appendIndexedList(b, &s.nodeList)
	// The watermarks say how far the log has been compacted and cleaned.
	w := &s.watermarks
	b = w.CompactedUpTo.AppendTo(b)
	b = field.AppendUvarints(b, w.UsedLimitVersion, w.MetLimitVersion, w.AbortsPurgedUpTo, w.TieredUpTo, w.CleanedAsOf)
	b = appendWithLength(b, []byte(s.bootID))
	b = field.AppendBool(b, s.cleanShutdown)
	if s.level >= catalog.StandbyLevel {
		b = binary.AppendUvarint(b, s.requiredIndex)
	}
	if s.phase == phasePromoting {
		b = field.AppendUvarints(b, uint64(s.promotion.mode), s.promotion.lastIndex)
	}
	return b
}

// decodeState decodes the data of a node's state file, which is empty if the log is new. It returns ErrBackup for the
// state of a backup, on which no node may run. All errors wrap ErrState or catalog.ErrNewerFormat.
func decodeState(b []byte) (s state, err error) {
	if s, err = decodeAnyState(b); s.phase == phaseBackup && err == nil {
		err = ErrBackup
	}
	return s, err
}

// decodeAnyState decodes the state file of a node or, unlike decodeState, of a backup.
func decodeAnyState(b []byte) (s state, err error) {
	if len(b) == 0 {
		return state{level: catalog.FirstLevel}, nil
	}
	// The first byte is the format version.
	s.level = catalog.Level(b[0])
	if s.level < catalog.FirstLevel || s.level >= levelLimit {
		return s, fmt.Errorf("%w: it begins with byte 0x%02x", ErrState, b[0])
	}
	if err := s.level.Check(catalog.MaxLevel); err != nil {
		return s, fmt.Errorf("the log has %w", err)
	}
	d := field.NewReader(b[1:])
	s.phase = phase(d.Byte())
	s.cluster, s.self = d.Uint64(), PeerID(d.Uint64())
	s.initialVoters = readIDs[PeerID](&d)
	s.term, s.vote, s.commit, s.applied = d.Uvarint(), d.Uvarint(), d.Uvarint(), d.Uvarint()
	for n := d.Uvarint(); n > 0 && !d.Failed(); n-- {
		c := confAt{index: d.Uvarint(), conf: &pb.ConfState{}}
		c.conf.Voters, c.conf.Learners = readIDs[uint64](&d), readIDs[uint64](&d)
		c.conf.VotersOutgoing, c.conf.LearnersNext = readIDs[uint64](&d), readIDs[uint64](&d)
		c.conf.AutoLeave = new(d.Bool())
		s.confs = append(s.confs, c)
	}
	s.copyTarget.Index = d.Uvarint()
	if s.inStateTransfer() {
		t := &s.copyTarget
		t.Term, t.Offset = d.Uvarint(), d.Uvarint()
		t.SourceLimitVersion, t.LeaderMetLimitVersion = d.Uvarint(), d.Uvarint()
		t.ChainHash = d.Uint64()
	}
	s.nodeList = readIndexedList(&d)
	// The watermarks say how far the node has cleaned its log.
	w := &s.watermarks
	w.CompactedUpTo = watermark.ReadPerTopic(&d)
	w.UsedLimitVersion, w.MetLimitVersion = d.Uvarint(), d.Uvarint()
	w.AbortsPurgedUpTo = d.Uvarint()
	w.TieredUpTo = d.Uvarint()
	w.CleanedAsOf = d.Uvarint()
	// Last come the machine's boot id, and whether the node has stopped cleanly.
	s.bootID = string(d.Bytes(d.UvarintUpTo(maxBootID)))
	s.cleanShutdown = d.Bool()
	if s.level >= catalog.StandbyLevel {
		s.requiredIndex = d.Uvarint()
	}
	if s.phase == phasePromoting {
		s.promotion.mode = catalog.PromotionMode(d.UvarintUpTo(uint64(catalog.WritableDrill)))
		s.promotion.lastIndex = d.Uvarint()
	}
	if s.phase == phaseBlank || s.phase > lastPhase || s.self == 0 || s.cluster == 0 {
		d.Fail("invalid phase, node or cluster")
	}
	if err := d.End(); err != nil {
		return s, fmt.Errorf(
			"%w: it is malformed, or a build with another format has written it, so do not delete it: %w",
			ErrState, err)
	}
	return s, nil
}
