package core

import (
	"encoding/hex"
	"errors"
	"flag"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

var update = flag.Bool("update", false, "rewrite the golden files")

func someState() state {
	return state{
		level: 1, phase: phaseActive, cluster: 0x1122334455667788, self: newPeerID(3, 0xa1b2c3d4e5f6),
		initialVoters: []PeerID{newPeerID(1, 1), newPeerID(2, 2)},
		term:          7, vote: uint64(newPeerID(1, 1)), commit: 300, applied: 299, bootID: "boot", cleanShutdown: true,
		watermarks: watermark.State{
			Progress: watermark.Progress{CompactedUpTo: watermark.NewPerTopic(290, watermark.Exception{Topic: 3, Index: 180}), AbortsPurgedUpTo: 260}, UsedLimitVersion: 295, MetLimitVersion: 270, TieredUpTo: 250,
			CleanedAsOf: 280,
		},
		nodeList: nodeList{250, []Node{{ID: 1, Address: "a.example:9001"}, {ID: 3, Address: "b.example:9001"}, {ID: 4}}, []NodeID{4}},
		copyTarget: transferTarget{
			storage.Position{Index: 400, Term: 6, Offset: 900, ChainHash: 0x1234},
			watermark.Transfer{SourceLimitVersion: 180, LeaderMetLimitVersion: 170},
		},
		confs: []confAt{
			{1, &pb.ConfState{Voters: []uint64{1, 2}, AutoLeave: new(false)}},
			{200, &pb.ConfState{
				Voters:         []uint64{1, 3},
				Learners:       []uint64{4},
				VotersOutgoing: []uint64{1, 2},
				LearnersNext:   []uint64{2},
				AutoLeave:      new(true),
			}},
		},
	}
}

// promotingState returns a state with all fields of format level 2.
func promotingState() state {
	s := someState()
	s.level, s.phase, s.requiredIndex = catalog.StandbyLevel, phasePromoting, 240
	s.nodeList.nodes[1].Standby = true
	s.promotion = pendingPromotion{mode: catalog.Drill, lastIndex: 310}
	return s
}

// TestStateGolden pins the bytes that FORMAT.md describes.
func TestStateGolden(t *testing.T) {
	checkGoldenState(t, "state.hex", someState())
	checkGoldenState(t, "state-promoting.hex", promotingState())
}

func checkGoldenState(t *testing.T, name string, s state) {
	path := filepath.Join("testdata", "golden", name)
	b := s.encode()
	if *update {
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
		require.NoError(t, os.WriteFile(path, []byte(hex.EncodeToString(b)+"\n"), 0o644))
	}
	want, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, string(want), hex.EncodeToString(b)+"\n")
	got, err := decodeState(b)
	require.NoError(t, err)
	require.Len(t, got.confs, len(s.confs))
	for i := range s.confs {
		require.True(t, proto.Equal(s.confs[i].conf, got.confs[i].conf))
	}
	require.Equal(t, b, got.encode())
	for n := 1; n < len(b); n++ {
		_, err := decodeState(b[:n])
		require.ErrorIs(t, err, ErrState, "cut at %d", n)
	}
	_, err = decodeState(append(b, 0))
	require.ErrorIs(t, err, ErrState)
	b[0] = byte(catalog.MaxLevel + 1)
	_, err = decodeState(b)
	require.ErrorIs(t, err, catalog.ErrNewerFormat)
	blank, err := decodeState(nil)
	require.NoError(t, err)
	require.Equal(t, phaseBlank, blank.phase)
}

// The state fits into the log even with many memberships. It keeps the first one and the newest. Others may be replaced
// by a membership without voters.
func TestStateIsBounded(t *testing.T) {
	s := someState()
	s.confs = nil
	for i := range uint64(300) {
		s.confs = append(s.confs, confAt{
			10 * i,
			&pb.ConfState{Voters: []uint64{
				uint64(newPeerID(1, i)), uint64(newPeerID(2, i)), uint64(newPeerID(3, 1<<47)),
			}},
		})
	}
	first, newest := s.confs[0], s.confs[299]
	s.confs = boundConfs(s)
	require.LessOrEqual(t, len(s.encode()), storage.MaxStateBytes-stateReserve)
	require.Greater(t, len(s.confs), 50)
	require.Equal(t, newest, s.confs[len(s.confs)-1])
	require.Equal(t, first, s.confs[0])
	r := &raftLog{confs: s.confs}
	require.Equal(t, first.conf, r.confAt(9))
	require.Empty(t, r.confAt(500).GetVoters())
	require.Equal(t, newest.conf, r.confAt(5000))
	require.Equal(t, s.confs, boundConfs(s))
	s.confs = append(s.confs, newest)
	require.Equal(t, slices.Concat(s.confs[:2], s.confs[3:]), boundConfs(s), "one more displaces only the oldest")
	few := someState()
	require.Equal(t, few.confs, boundConfs(few))
}

func FuzzDecodeState(f *testing.F) {
	for _, s := range []state{someState(), promotingState()} {
		f.Add(s.encode())
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := decodeState(b)
		if err != nil {
			require.True(t, errors.Is(err, ErrState) || errors.Is(err, catalog.ErrNewerFormat), "%v", err)
			return
		}
		if len(b) > 0 {
			again, err := decodeState(s.encode())
			require.NoError(t, err)
			require.Equal(t, s.encode(), again.encode())
		}
	})
}

// forge appends four bytes, so that the CRC-32C of the result is sum.
func forge(b []byte, sum uint32) []byte {
	table := crc32.MakeTable(crc32.Castagnoli)
	state := ^sum
	var index [4]byte
	for i := 3; i >= 0; i-- {
		for j, v := range table {
			if v>>24 == state>>24 {
				index[i], state = byte(j), (state^v)<<8
				break
			}
		}
	}
	now := ^crc32.Checksum(b, table)
	for _, j := range index {
		b = append(b, byte(now)^j)
		now = now>>8 ^ table[j]
	}
	return b
}

// Entries survive the conversion from raft to the log and back, even if their checksum happens to be 0, like that of an
// empty body.
func TestEntriesKeepTheirBytes(t *testing.T) {
	zero := forge([]byte{0x10}, 0)
	require.Zero(t, batch.Checksum(zero))
	body := bodyWith("v")
	sum := batch.Checksum(body[:batch.TableBytes(1)])
	for _, e := range []*pb.Entry{
		{Type: pb.EntryNormal.Enum()},
		{Type: pb.EntryNormal.Enum(), Data: appendEnveloped(nil, storage.KindControl, 0, 0, zero)},
		{Type: pb.EntryNormal.Enum(), Data: appendEnveloped(nil, storage.KindBatches, sum, sum, body)},
		{Type: pb.EntryConfChange.Enum(), Data: []byte{1, 2}},
		{Type: pb.EntryConfChangeV2.Enum()},
	} {
		e.Index, e.Term = new(uint64(5)), new(uint64(2))
		require.NoError(t, verify(e))
		s, err := toStored(e)
		require.NoError(t, err)
		require.NoError(t, storage.CheckBody(s.Kind, s.Body, s.Checksum))
		back, err := fromStored(&s)
		require.NoError(t, err)
		if len(e.Data) == 0 {
			e.Data = nil
		}
		if len(back.Data) == 0 {
			back.Data = nil
		}
		require.True(t, proto.Equal(e, back), "%v, %v", e, back)
	}
	bad := appendEnveloped(nil, storage.KindBatches, sum, sum, body)
	bad[len(bad)-1] ^= 1
	require.ErrorIs(t, verify(&pb.Entry{Data: bad}), ErrEntry)
	require.ErrorIs(t, verify(&pb.Entry{Data: bad[:5]}), ErrEntry)
	require.ErrorIs(t, verify(&pb.Entry{Data: append([]byte{9}, bad[1:]...)}), ErrEntry)
	_, err := fromStored(&storage.Entry{Kind: storage.KindControl})
	require.ErrorIs(t, err, ErrEntry)
}

func FuzzEntry(f *testing.F) {
	f.Add(appendEnveloped(nil, storage.KindBatches, 1, 2, []byte("body")), uint8(0))
	f.Fuzz(func(t *testing.T, data []byte, kind uint8) {
		e := &pb.Entry{Index: new(uint64(1)), Term: new(uint64(1)), Type: pb.EntryType(kind % 3).Enum(), Data: data}
		s, err := toStored(e)
		if err != nil {
			require.ErrorIs(t, err, ErrEntry)
			return
		}
		if _, err := fromStored(&s); err != nil {
			require.ErrorIs(t, err, ErrEntry)
		}
	})
}

func TestValidate(t *testing.T) {
	_, err := New(Config{
		Self:             4,
		Nodes:            []Node{{ID: 1}, {ID: 1}, {}},
		Preferred:        9,
		Quorum:           1,
		MaxInFlightBytes: -1,
		BootID:           string(make([]byte, 65)),
	})
	for _, want := range []string{"node 4 is not among", "leader 9", "node 1 is listed twice", "node 0", "quorum 1: must be between 2 and 3", "ElectionTicks", "MaxInFlightBytes", "Log and Rand", "BootID"} {
		require.ErrorContains(t, err, want)
	}
}

// TestBackupStateGolden pins the bytes of a backup's state.
func TestBackupStateGolden(t *testing.T) {
	path := filepath.Join("testdata", "golden", "state_backup.hex")
	s := someState()
	s.copyTarget = transferTarget{}
	b, err := BackupState(s.encode())
	require.NoError(t, err)
	if *update {
		require.NoError(t, os.WriteFile(path, []byte(hex.EncodeToString(b)+"\n"), 0o644))
	}
	want, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, string(want), hex.EncodeToString(b)+"\n")
}

// TestSnapshotData pins the bytes that FORMAT.md describes.
func TestSnapshotData(t *testing.T) {
	data := []byte{0: 1, 1: 10, 9: 20, 17: 5, 25: 30, 33: 40, 40: 0}
	s, err := parseSnapshot(&pb.Snapshot{Data: data})
	require.NoError(t, err)
	require.Equal(t, snapshot{
		Position: storage.Position{Offset: 10, ChainHash: 20}, firstOffset: 5, level: 1,
		metLimitVersion: 30, tieredUpTo: 40,
	}, s)
	_, err = parseSnapshot(&pb.Snapshot{Data: data[:40]})
	require.ErrorIs(t, err, ErrMessage)
}
