package core_test

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// transactor writes transactions to partition 1, and their markers to partition 2.
type transactor struct {
	*history
	id    int64
	epoch int16
}

func startTransactor(t *testing.T, settings ...catalog.SettingValue) *transactor {
	h := startHistory(t, settings...)
	h.create()
	return &transactor{
		history: h,
		id:      h.led.core.Catalog().Producers().ID(h.led.do(core.NewControl(catalog.IssueProducerID())).Index),
	}
}

func (p *transactor) marker(kind catalog.MarkerKind) []byte {
	m := catalog.Marker{Kind: kind, Producer: p.id, Epoch: p.epoch}
	body := batch.Append(nil, []batch.Record{{Headers: []batch.RecordHeader{m.Header()}}}, 1)
	batch.MarkControl(body)
	return body
}

// record returns the first batch of the epoch. It has the key "k".
func (p *transactor) record(value []byte) []byte {
	body := batch.Append(nil, []batch.Record{{Key: []byte("k"), Value: value}}, 1)
	require.NoError(p.t, batch.SetProducer(body, p.id, p.epoch, 0))
	batch.MarkTransactional(body)
	return body
}

// entryOf returns an append of independent batches.
func entryOf(bodies ...[]byte) *core.Append {
	batches := make([]core.Batch, len(bodies))
	for i, body := range bodies {
		batches[i] = core.Batch{Partition: 2, Checksum: batch.Checksum(body)}
		if batch.Transactional(body) {
			batches[i].Partition = 1
		}
	}
	a := core.NewAppend(batches, bodies...)
	a.Independent, a.Tag = true, "transaction"
	return &a
}

// begin begins a transaction with one record.
func (p *transactor) begin(value []byte) {
	p.epoch++
	require.NoError(p.t, p.led.do(entryOf(p.marker(catalog.Begin), p.record(value))).Batches[1].Err)
}

func (p *transactor) end(kind catalog.MarkerKind) {
	require.NoError(p.t, p.led.do(entryOf(p.marker(kind))).Err)
}

// committed returns the committed values of the key "k".
func (n *testNode) committed() (values []string) {
	r := partition.Reader{Log: n.log, Catalog: n.core.Catalog()}.With(partition.ReadCommitted)
	for rec, err := range r.Records(n.t.Context(), 1, 0, math.MaxUint64, partition.Unreserved) {
		require.NoError(n.t, err)
		if string(rec.Key) == "k" {
			values = append(values, string(rec.Value))
		}
	}
	return values
}

func TestLateBatch(t *testing.T) {
	p := startTransactor(t)
	p.led.do(entryOf(p.marker(catalog.Begin)))
	require.ErrorIs(t, p.led.do(entryOf(p.marker(catalog.Abort), p.record(nil))).Batches[1].Err,
		catalog.ErrNoTransaction, "in the same entry")

	p.led.do(entryOf(p.marker(catalog.Begin)))
	p.led.core.Append(entryOf(p.marker(catalog.Abort)))
	require.ErrorIs(t, p.led.do(entryOf(p.record(nil))).Batches[0].Err, catalog.ErrNoTransaction,
		"the marker is only proposed")

	old := p.record(nil)
	p.epoch++
	require.ErrorIs(t, p.led.do(entryOf(p.marker(catalog.Begin), old)).Batches[1].Err, catalog.ErrNoTransaction,
		"in the next transaction")
}

// A late append of the former machine has moved the end to where the marker expects it.
func TestMarkerNeedsItsRecords(t *testing.T) {
	p := startTransactor(t)
	p.begin([]byte("output"))
	a := entryOf(batch.Append(nil, []batch.Record{{Key: []byte("offset")}}, 1), p.marker(catalog.Commit))
	for i := range a.Batches {
		a.Batches[i].Conditional, a.Batches[i].ExpectedEnd = true, uint64(i)
	}
	require.ErrorIs(t, p.led.do(a).Batches[1].Err, storage.ErrNotAtEnd)
	require.Empty(t, p.led.committed())
}

func TestCompactionKeepsCommittedValues(t *testing.T) {
	for _, value := range [][]byte{[]byte("uncommitted"), nil} {
		p := startTransactor(t, compacted...)
		p.put(1, "k", []byte("old"))
		p.begin(value)
		for range 5 {
			p.cleanAll(p.nodes)
		}
		require.Equal(t, []string{"old"}, p.led.committed())
		p.end(catalog.Abort)
		p.until(func() bool { return p.led.core.Catalog().Transactions().AbortedRanges() == 0 },
			func() { p.cleanAll(p.nodes) })
		for _, n := range p.nodes {
			require.Equal(t, []string{"old"}, n.committed())
		}
		p.begin([]byte("new"))
		p.end(catalog.Commit)
		p.until(func() bool { return fmt.Sprint(p.led.committed()) == "[new]" }, func() { p.cleanAll(p.nodes) })
	}
}

func TestOpenTransactionHoldsOnlyItsTopic(t *testing.T) {
	p := startTransactor(t, compacted...)
	p.create(compacted...)
	p.put(1, "k", []byte("old"))
	p.begin(nil)
	p.put(3, "gone", []byte("old"))
	p.put(3, "gone", nil)
	p.until(func() bool { return !p.anyHas("gone:3") && !p.anyHas("gone:0") }, func() { p.cleanAll(p.nodes) })
	require.Equal(t, []string{"old"}, p.led.committed())

	p.restartAll()
	p.end(catalog.Commit)
	p.until(func() bool { return !p.anyHas("k:0") }, func() { p.cleanAll(p.nodes) })
	require.False(t, p.anyHas("k:3"))
}

func TestRangesWaitForAllMembers(t *testing.T) {
	p := startTransactor(t)
	p.begin([]byte("aborted"))
	p.away.isolate()
	p.end(catalog.Abort)
	p.leaveBehind(func() { p.cleanAll(p.others) })
	for range 5 {
		p.cleanAll(p.others)
	}
	require.NotContains(t, p.led.records(), "k:7")
	require.Equal(t, 1, p.led.core.Catalog().Transactions().AbortedRanges())
	require.Empty(t, p.away.committed())
	p.until(func() bool { return p.away.core.Catalog().Transactions().AbortedRanges() == 0 },
		func() { p.cleanAll(p.nodes) })
	require.NotContains(t, p.away.records(), "k:7")
}

// The leader relies on a report that the node's files contradict, as after a return to an old image of its disk.
func TestOutdatedNodeStartsEmpty(t *testing.T) {
	p := startTransactor(t)
	p.begin([]byte("aborted"))
	p.end(catalog.Abort)
	former := p.away.core.Status().Self
	p.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindReport && m.Peer == former {
			m.Report.AbortsPurgedUpTo = m.Report.LastIndex
		}
		return false
	}
	p.until(func() bool { return p.away.core.Status().Self != former }, func() { p.cleanAll(p.others) })
	p.tick(nil, 100)
	p.requireSame()
	require.NotContains(t, p.away.records(), "k:7")
}

// An outdated voter would give up its log, and one lost disk would then end the majority.
func TestOutdatedLearnerGetsNoVote(t *testing.T) {
	p := startTransactor(t)
	p.put(1, "kept", []byte("v"))
	p.begin([]byte("aborted"))
	p.end(catalog.Abort)
	p.until(func() bool { return p.led.core.Catalog().Watermarks().AbortsForgottenUpTo > 0 },
		func() { p.cleanAll(p.nodes) })
	p.intercept = func(m *core.Message) bool {
		if m.Kind == core.KindReport && m.From == p.away.id {
			m.Report.AbortsPurgedUpTo = 0
		}
		return false
	}
	p.wipe(p.away)
	require.Contains(t, p.led.core.Status().Learners, p.away.core.Status().Self)
	p.intercept = nil
	p.tick(nil, 20)
	require.Contains(t, p.led.core.Status().Voters, p.away.core.Status().Self)
}

// The receiver of a state transfer reports that it has no aborted batches, so a sender that still has some must leave
// them out.
func TestStateTransferOmitsAbortedBatches(t *testing.T) {
	p := startTransactor(t)
	p.put(1, "kept", []byte("v"))
	p.begin([]byte("aborted"))
	p.end(catalog.Abort)
	aborted := p.led.log.LastPosition().Index
	p.until(func() bool { return p.led.log.CleanedEnd().Index > aborted }, func() {
		p.fill(20)
		p.led.reportCleaned()
		p.led.rewrite(math.MaxUint64)
	})
	require.Contains(t, p.led.records(), "k:7")
	p.wipe(p.away)
	p.requireSame()
	require.NotContains(t, p.away.records(), "k:7", "the aborted batch was transferred")
}

// The copy has the state file and the sealed segments from before a purge, so their fingerprint is right. Its newest
// entries forget the range.
func TestOutdatedSingleServerRefusesToStart(t *testing.T) {
	s, n := newSolo(t)
	n.checkpoint = 500
	n.boot()
	s.settle()
	h := &history{cluster: s, led: n}
	h.create()
	h.create()
	p := &transactor{
		history: h, id: n.core.Catalog().Producers().ID(n.do(core.NewControl(catalog.IssueProducerID())).Index),
	}
	p.begin([]byte("aborted"))
	p.end(catalog.Abort)
	beforePurge := n.log.State()
	p.until(func() bool { return p.limits().AbortsForgottenUpTo > 0 }, func() { p.cleanAll(p.nodes) })
	n.stop()
	for _, c := range []struct{ unsynced, shared bool }{{}, {unsynced: true}, {shared: true}} {
		log, err := storage.Open("log", storage.Options{FS: n.disk, ManualCommit: true})
		require.NoError(t, err)
		beforePurge.Replicated = c.shared
		require.NoError(t, log.SetState(beforePurge))
		assert.ErrorIs(t, startAlone(log, c.unsynced), core.ErrStateOutdated, "%+v", c)
	}

	src, err := rebuild.Open(t.Context(), "log", rebuild.Options{FS: n.disk, Salvage: true})
	require.NoError(t, err)
	require.True(t, src.InconsistentFiles)
	_, err = src.Replace(t.Context(), "log", "log/old/damaged")
	require.NoError(t, err)
	n.maxLevel = catalog.MinLevel // the level of a salvaged log
	n.boot()
}
