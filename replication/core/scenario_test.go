package core_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/cleaner"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// TestScenarios runs the scripts in testdata/scenarios, each with a new cluster. They show step by step what the nodes
// do. Run it with -rewrite to update the expected output.
func TestScenarios(t *testing.T) {
	datadriven.Walk(t, "testdata/scenarios", func(t *testing.T, path string) {
		cryptotest.SetGlobalRandom(t, 1) // raft draws its election timeouts from there
		s := &cluster{t: t, cut: map[[2]core.NodeID]bool{}, names: map[core.PeerID]string{}, now: time.Unix(1, 0)}
		s.retentionTicks = math.MaxInt32 // clock entries would only distract
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			s.t, s.out = t, strings.Builder{}
			s.run(d)
			return s.out.String()
		})
	})
}

// cluster is a cluster whose network delivers messages at once and in order.
type cluster struct {
	retentionTicks int           // 0: 5
	newNodesLevel  catalog.Level // the maxLevel of the nodes that grow adds

	t         *testing.T
	out       strings.Builder
	quorum    int
	nodes     []*testNode // by id, from 1
	net       []*core.Message
	cut       map[[2]core.NodeID]bool
	intercept func(*core.Message) bool // if set, returns true to keep a message from being delivered
	names     map[core.PeerID]string
	now       time.Time
	boots     uint64
}

// reservedTopic is in the nodes' core.Config.ReservedTopics.
const reservedTopic = "reserved"

// testNode is a node of a cluster.
type testNode struct {
	*cluster
	id         core.NodeID
	disk       *vfs.Mem
	mapped     int // storage.Options.MappedSegments
	ex         *executor.Manual
	log        *storage.Log
	core       *core.Core // nil: the node is down
	cleaner    *cleaner.Cleaner
	writes     []*core.Write
	begun      int
	outcomes   []core.RepairOutcome
	held       bool          // the disk does not finish writes
	recent     int           // bytes of entries in memory, in addition to the newest entry
	checkpoint int           // core.Config.CheckpointBytes
	segment    int64         // storage.Options.SegmentBytes
	wrong      time.Duration // how far the node's clock is ahead
	uploadHold func() uint64 // core.Config.BackedUpIndex

	unsynced bool
	bootID   string
	joins    bool          // core.Config.Join
	maxLevel catalog.Level // core.Config.MaxLevel; 0: the first level, so that a new level changes no scenario

	mayBootstrap func() bool // core.Config.MayBootstrap
	truncations  []core.Truncation

	repairs      []*core.Repair // steps that are not done yet
	pauseRepairs func() bool    // nil: never
	pauseLoads   bool           // responses with cleaned entries wait in unloaded
	unloaded     []*core.Message
}

func (s *cluster) printf(format string, args ...any) { fmt.Fprintf(&s.out, format, args...) }

// do runs one command.
func (s *cluster) run(d *datadriven.TestData) {
	var ids []core.NodeID
	var words []string
	for _, a := range d.CmdArgs {
		if n, err := strconv.Atoi(a.Key); err == nil && len(a.Vals) == 0 {
			ids = append(ids, core.NodeID(n))
		} else if len(a.Vals) == 0 {
			words = append(words, a.Key)
		}
	}
	each := func(do func(*testNode)) {
		for _, id := range ids {
			do(s.nodes[id-1])
		}
	}
	switch d.Cmd {
	case "cluster":
		n := 3
		s.quorum = 2
		d.MaybeScanArgs(s.t, "nodes", &n)
		d.MaybeScanArgs(s.t, "quorum", &s.quorum)
		checkpoint := 0
		d.MaybeScanArgs(s.t, "checkpoint", &checkpoint)
		for id := range n {
			s.nodes = append(s.nodes,
				&testNode{cluster: s, id: core.NodeID(id + 1), disk: vfs.NewMem(), checkpoint: checkpoint})
		}
	case "boot":
		each((*testNode).boot)
	case "crash":
		each((*testNode).crash)
	case "new": // boots new nodes, which wait until they are added
		for _, id := range ids {
			s.nodes = append(s.nodes, &testNode{cluster: s, id: id, disk: vfs.NewMem(), joins: true})
			s.nodes[id-1].boot()
		}
	case "wipe":
		each(func(n *testNode) {
			n.crash()
			n.disk = vfs.NewMem()
		})
	case "stop":
		each(func(n *testNode) {
			n.core.Close()
			n.settle()
			require.NoError(s.t, n.log.Close())
			n.crash()
		})
	case "tick":
		n := 1
		d.MaybeScanArgs(s.t, "n", &n)
		s.tick(ids, n)
		return
	case "isolate":
		each((*testNode).isolate)
	case "heal":
		clear(s.cut)
	case "hold":
		each(func(n *testNode) { n.held = true })
	case "release":
		each(func(n *testNode) { n.held = false })
	case "append":
		each(func(n *testNode) { n.append(d, words) })
	case "producer":
		each(func(n *testNode) {
			a := core.NewControl(catalog.IssueProducerID())
			a.Tag = "producer"
			n.core.Append(a)
		})
	case "read-index":
		each(func(n *testNode) { n.core.ReadIndex(&core.ReadIndex{Tag: n.id}) })
	case "transfer":
		to, err := s.nodes[ids[0]-1].core.Transfer(ids[1])
		s.printf("%d, %v\n", to, err)
	case "remove":
		s.printf("%v\n", s.nodes[ids[0]-1].core.Remove(ids[1:]...))
	case "add": // the first node adds the second
		s.printf("%v\n", s.nodes[ids[0]-1].add(ids[1]))
	case "truncate": // remove the oldest segments, as when their records have expired
		each(func(n *testNode) { require.NoError(s.t, n.log.TruncatePrefix(n.log.LastPosition().Index+1)) })
	case "status":
		s.status()
		return
	case "list":
		each(func(n *testNode) { s.printf("%d: %v\n", n.id, n.core.Nodes()) })
	case "log":
		each((*testNode).entries)
		return
	case "read":
		each(func(n *testNode) { n.read(d) })
	default:
		s.t.Fatalf("%s: there is no command %q", d.Pos, d.Cmd)
	}
	s.settle()
}

// tick advances the clock of these nodes, or of all.
func (s *cluster) tick(ids []core.NodeID, n int) {
	for range n {
		s.now = s.now.Add(100 * time.Millisecond)
		for _, a := range s.nodes {
			if a.core != nil && (len(ids) == 0 || slices.Contains(ids, a.id)) {
				a.ex.Advance(100 * time.Millisecond)
				a.core.Tick()
			}
		}
		s.settle()
	}
}

// settle delivers messages, does writes and repairs, and responds to requests, until nothing is left.
func (s *cluster) settle() {
	for {
		busy := false
		for _, n := range s.nodes {
			busy = n.settle() || busy
		}
		net := s.net
		s.net = nil
		for _, m := range net {
			if int(m.To) > len(s.nodes) {
				continue
			}
			n := s.nodes[m.To-1]
			if n.core != nil && !s.cut[[2]core.NodeID{m.From, m.To}] && (s.intercept == nil || !s.intercept(m)) {
				busy = true
				require.NoError(s.t, n.core.Step(m))
			}
		}
		if !busy {
			return
		}
	}
}

// settle handles the node's output, and reports whether there was any.
func (n *testNode) settle() (busy bool) {
	for n.core != nil {
		out := n.core.Ready()
		for _, m := range out.Messages {
			if n.pauseLoads && m.Kind == core.KindStored {
				n.unloaded = append(n.unloaded, m)
				continue
			}
			if m.NeedsLoad() {
				m = n.load(m)
			}
			if m != nil {
				n.net = append(n.net, m)
			}
		}
		n.writes = append(n.writes, out.Writes...)
		for _, a := range out.Appends {
			n.answered(a)
		}
		for _, b := range out.ReadIndexRequests {
			n.printf("%d: read-index: end %d, %v\n", n.id, b.EndOffset, b.Err)
		}
		if err := n.core.Err(); err != nil {
			n.printf("%d: failed: %v\n", n.id, strings.SplitN(err.Error(), "\n", 2)[0])
			n.crash()
			return true
		}
		n.cleaner.NoteEntriesReplaced(out.RecompactFrom)
		n.outcomes = append(n.outcomes, out.RepairOutcomes...)
		n.truncations = append(n.truncations, out.Truncations...)
		worked := len(out.Messages)+len(out.Appends) > 0
		n.repairs = append(n.repairs, out.Repairs...)
		for len(n.repairs) > 0 && (n.pauseRepairs == nil || !n.pauseRepairs()) {
			r := n.repairs[0]
			n.repairs = n.repairs[1:]
			r.Do(n.log)
			n.core.Repaired(r)
			worked = true
		}
		for n.begun < len(n.writes) && (n.begun == 0 || !n.writes[n.begun].Exclusive()) {
			require.NoError(n.t, n.writes[n.begun].Begin(n.log))
			n.begun++
		}
		if n.begun > 0 && !n.held {
			w := n.writes[0]
			err := w.Finish(n.log)
			if !w.MayFail() {
				require.NoError(n.t, err)
			}
			n.writes = n.writes[1:]
			n.begun--
			n.core.Written(w, err)
			worked = true
		}
		if !worked {
			break
		}
		busy = true
	}
	return busy
}

// load loads a message, and returns it as the recipient decodes it; nil if nothing can be sent.
func (n *testNode) load(m *core.Message) (onWire *core.Message) {
	loaded, release, err := m.Load(n.log)
	if err != nil {
		n.core.LoadFailed(m, err)
	}
	if loaded == nil {
		return nil
	}
	onWire, err = core.DecodeMessage(bytes.Join(loaded.Encode(0), nil))
	require.NoError(n.t, err)
	release()
	return onWire
}

func (n *testNode) address() string { return fmt.Sprintf("node%d:9000", n.id) }

// add adds another node to the cluster.
func (n *testNode) add(id core.NodeID) error {
	return n.core.AddNode(core.Node{ID: id, Address: n.nodes[id-1].address()}, n.address())
}

// grow boots new nodes, and adds them to the cluster that n leads.
func (n *testNode) grow(ids ...core.NodeID) {
	n.t.Helper()
	for _, id := range ids {
		n.nodes = append(n.nodes,
			&testNode{cluster: n.cluster, id: id, disk: vfs.NewMem(), joins: true, maxLevel: n.newNodesLevel})
		n.nodes[id-1].boot()
		for errors.Is(n.add(id), core.ErrChanging) {
			n.tick(nil, 1)
		}
		n.tick(nil, 20)
	}
}

func (n *testNode) boot() {
	n.ex = executor.NewManual(n.now)
	sync := storage.SyncAlways()
	if n.unsynced {
		sync = storage.SyncNever()
	}
	log, err := storage.Open("log", storage.Options{
		FS: n.disk, Executor: n.ex, ManualCommit: true, SegmentBytes: max(n.segment, storage.MinSegmentBytes), Sync: sync, MappedSegments: n.mapped,
	})
	require.NoError(n.t, err)
	n.log = log
	nodes := []core.Node{{ID: n.id, Address: n.address()}}
	for _, o := range n.nodes {
		if o != n && !n.joins {
			nodes = append(nodes, core.Node{ID: o.id, Address: o.address()})
		}
	}
	preferred := core.NodeID(1)
	if n.joins {
		preferred = n.id
	}
	n.boots++
	n.core, err = core.New(core.Config{
		Self: n.id, Nodes: nodes, Join: n.joins, Preferred: preferred, Quorum: n.quorum,
		MaxLevel: cmp.Or(n.maxLevel, catalog.FirstLevel),
		MaxLag:   100, ElectionTicks: 10, ReportTicks: 5, TimeoutTicks: 30, RecentBytes: 1 + n.recent, CheckpointBytes: n.checkpoint,
		Unsynced: n.unsynced, BootID: n.bootID, BackedUpIndex: n.uploadHold, MayBootstrap: n.mayBootstrap,
		RetentionTicks: cmp.Or(n.retentionTicks, 5), AwayTicks: 50, SegmentBytes: storage.MinSegmentBytes, ReservedTopics: []string{reservedTopic},
		Now: func() (time.Duration, time.Duration) {
			d := time.Duration(n.cluster.now.Unix()) * time.Second
			return 60*365*24*time.Hour + d + n.wrong, d + 1
		},
		Log: log, Rand: rand.New(rand.NewPCG(uint64(n.id), n.boots)),
	})
	require.NoError(n.t, err)
	n.cleaner = cleaner.New(cleaner.Options{
		Log: log, Catalog: n.core.Catalog(), SegmentBytes: storage.MinSegmentBytes,
		CompactedUpTo: n.core.Watermarks().Current().CompactedUpTo,
	})
}

// crash simulates a power failure. Data that was not synced is lost.
func (n *testNode) crash() {
	n.disk = n.disk.Crash(nil)
	n.core, n.log, n.writes, n.begun = nil, nil, nil, 0
}

// isolate cuts the node's connections.
func (n *testNode) isolate() {
	for _, o := range n.nodes {
		n.cut[[2]core.NodeID{n.id, o.id}], n.cut[[2]core.NodeID{o.id, n.id}] = true, true
	}
}

// append appends a batch with one record for each word.
func (n *testNode) append(d *datadriven.TestData, words []string) {
	size := 0
	d.MaybeScanArgs(n.t, "size", &size)
	records := make([]batch.Record, len(words))
	for i, w := range words {
		records[i].Value = append([]byte(w), make([]byte, size)...)
	}
	body := batch.Append(nil, records, 1)
	if d.HasArg("id") {
		var id, sequence int
		d.ScanArgs(n.t, "id", &id)
		d.ScanArgs(n.t, "sequence", &sequence)
		require.NoError(n.t, batch.SetProducer(body, n.core.Catalog().Producers().ID(uint64(id)), 0, int32(sequence)))
	}
	a := tagged(body, strings.Join(words, " "))
	if d.HasArg("at") {
		a.Batches[0].Conditional = true
		d.ScanArgs(n.t, "at", &a.Batches[0].ExpectedEnd)
	}
	n.core.Append(a)
}

func (n *testNode) answered(a *core.Append) {
	if a.Err != nil {
		n.printf("%d: %v: %v", n.id, a.Tag, a.Err)
		if errors.Is(a.Err, core.ErrNotLeader) {
			n.printf(" (leader %d)", a.Leader)
		}
		n.printf("\n")
		return
	}
	var b core.Batch // zero for a new producer
	if len(a.Batches) > 0 {
		b = a.Batches[0]
	}
	n.printf("%d: %v: offset %d, entry %d, term %d, on %d, duplicate %t\n", n.id, a.Tag, b.BaseOffset, a.Index, a.Term,
		a.Copies, b.Duplicate)
}

func (n *testNode) read(d *datadriven.TestData) {
	var offset uint64
	d.ScanArgs(n.t, "offset", &offset)
	rec, lease, err := n.log.Read(offset)
	if err != nil {
		n.printf("%d: %v\n", n.id, err)
		return
	}
	n.printf("%d: %s\n", n.id, strings.TrimRight(string(rec.Value), "\x00"))
	lease.Release()
}

// name returns a short name for an incarnation of a node: 3 for the first one, 3' for the second, and so on.
func (s *cluster) name(p core.PeerID) string {
	if p == 0 {
		return "-"
	}
	if s.names[p] == "" {
		name := fmt.Sprint(p.Node())
		for _, other := range s.names {
			if strings.TrimRight(other, "'") == fmt.Sprint(p.Node()) {
				name += "'"
			}
		}
		s.names[p] = name
	}
	return s.names[p]
}

func (s *cluster) nameAll(peers []core.PeerID) string {
	var names []string
	for _, p := range slices.Sorted(slices.Values(peers)) {
		names = append(names, s.name(p))
	}
	return strings.Join(names, ",")
}

func (s *cluster) status() {
	for _, n := range s.nodes {
		if n.core == nil {
			s.printf("%d: down\n", n.id)
			continue
		}
		st := n.core.Status()
		s.printf("%s: %s", s.name(st.Self), st.Role)
		if len(st.Missing) > 0 {
			s.printf(", waits for %v", st.Missing)
		}
		if st.Cluster != 0 {
			s.printf(", term %d, leader %s, last %d, committed %d, end %d, voters %s", st.Term, s.name(st.Leader),
				st.LastIndex, st.CommitIndex, st.EndOffset, s.nameAll(st.Voters))
		}
		if len(st.Learners) > 0 {
			s.printf(", learners %s", s.nameAll(st.Learners))
		}
		for _, r := range st.Replicas {
			if !r.InSync {
				s.printf(", %s not in sync", s.name(r.Peer))
			}
		}
		s.printf("\n")
	}
}

// entries prints the node's log.
func (n *testNode) entries() {
	first, last := n.log.CleanedEnd().Index, n.log.LastPosition().Index
	n.printf("%d:", n.id)
	for i := first + 1; i <= last; i++ {
		entries, lease, err := n.log.ReadEntries(nil, i, i, 1)
		require.NoError(n.t, err)
		e := entries[0]
		n.printf(" %d/%d", e.Index, e.Term)
		if e.Kind == storage.KindBatches {
			r, err := e.Records()
			require.NoError(n.t, err)
			var values []string
			for rec := (storage.Record{}); ; {
				more, err := r.Next(&rec)
				require.NoError(n.t, err)
				if !more {
					break
				}
				values = append(values, strings.TrimRight(string(rec.Value), "\x00"))
			}
			n.printf(":%s", strings.Join(values, "+"))
		}
		lease.Release()
	}
	n.printf("\n")
}
