package txn

import (
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

// tests/comparison has the responses to requests. These tests cover what it cannot ask: time, limits, and new leaders.

const (
	memory    = 1 << 20
	timeout   = time.Minute
	retention = time.Hour
)

// story is a machine with its log and its clock.
type story struct {
	*Machine
	t         *testing.T
	log       []batch.Record
	now       time.Time
	bootstrap uint64
}

func newStory(t *testing.T) *story {
	s := &story{t: t, now: time.Unix(1_800_000_000, 0)}
	s.load(s.now)
	return s
}

// load replaces the machine with that of a leader since the time elected.
func (s *story) load(elected time.Time) {
	quota := func() *limit.Quota { return limit.NewQuota(memory, new(limit.Counter)) }
	s.Machine = New(groups.New(groups.Config{Members: quota(), Offsets: quota()}), Config{
		Memory: quota(), Retention: func() time.Duration { return retention }, Elected: elected, BootstrapID: func() uint64 { return s.bootstrap }, MayBegin: func(int64) bool { return true },
	})
	for i := range s.log {
		require.NoError(s.t, s.Apply(&s.log[i]))
	}
	s.pass(0)
}

func (s *story) apply(c statelog.Change, err error) error {
	for _, r := range slices.Concat(c.Records, c.Control) {
		r.Offset = uint64(len(s.log))
		s.log = append(s.log, r)
		require.NoError(s.t, s.Apply(&r))
	}
	return err
}

func (s *story) pass(d time.Duration) {
	s.now = s.now.Add(d)
	s.SetClock(s.now, s.now.UnixMilli(), s.now.UnixMilli())
	_ = s.apply(s.AbortOverdue(s.now), nil)
	_ = s.apply(s.ExpireIDs(s.now), nil)
}

func (s *story) start(id, owner string) Request {
	c, p, err := s.Init(s.now, Request{ID: id, Producer: NoProducer, NewID: new(int64(len(s.log)))}, timeout, owner)
	require.NoError(s.t, s.apply(c, err))
	return Request{ID: id, Producer: p, V2: true}
}

func (s *story) add(r Request, partitions ...uint32) error {
	return s.apply(s.Add(s.now, r, partitions, false))
}

func (s *story) addOffset(r Request, next int64) error {
	commit := &groups.CommitRequest{
		Sender: groups.Sender{Generation: -1}, Offsets: map[groups.Partition]groups.Offset{{}: {Next: next}},
	}
	return s.apply(s.AddOffsets(s.now, r, "g", commit))
}

func (s *story) finish(r Request, outcome State) (Producer, error) {
	c, p, err := s.End(s.now, r, outcome)
	return p, s.apply(c, err)
}

func TestTimeouts(t *testing.T) {
	s := newStory(t)
	r := s.start("a", "")
	s.pass(10 * timeout)
	require.NoError(t, s.add(r, 1))
	s.pass(timeout)
	elected := s.now
	s.load(elected)
	s.pass(timeout)
	require.NoError(t, s.add(r, 2), "an election starts the timeout again")
	s.load(elected)
	s.pass(time.Millisecond)
	require.ErrorIs(t, s.add(r, 3), errcode.ProducerFenced, "neither a partition nor a new machine does")
	require.Equal(t, Ended{Aborts: 1, Timeouts: 1}, s.Stats(s.now).Ended)
}

func TestTimeoutInTheLastEpoch(t *testing.T) {
	s := newStory(t)
	r := s.start("a", "")
	for r.Producer.Epoch < exhaustedEpoch-1 {
		r.Producer, _ = s.finish(r, Aborted)
	}
	require.NoError(t, s.add(r, 1))
	s.pass(2 * timeout)
	require.ErrorIs(t, s.add(Request{ID: "a", Producer: Producer{r.Producer.ID, exhaustedEpoch}}, 1),
		errcode.ProducerFenced)
	_, err := s.finish(r, Aborted)
	require.ErrorIs(t, err, ErrNeedsProducerID)
	for _, r.NewID = range []*int64{new(int64(77)), nil} {
		next, err := s.finish(r, Aborted)
		require.NoError(t, err)
		require.Equal(t, Producer{77, 0}, next)
	}
}

func TestIdleIDsExpire(t *testing.T) {
	s := newStory(t)
	idle, used := s.start("idle", ""), s.start("used", "")
	s.pass(retention)
	require.Len(t, s.ids, 2)
	require.NoError(t, s.add(used, 1))
	s.pass(time.Second)
	require.ErrorIs(t, s.add(idle, 1), errcode.WrongProducerID)
	require.NoError(t, s.add(used, 2))
	s.pass(timeout)
	s.pass(2 * retention)
	require.Zero(t, s.Stats(s.now).Memory)
}

func TestFloodOfIDs(t *testing.T) {
	s := newStory(t)
	other, open, first := s.start("other", "alice"), s.start("open", "flink"), s.start("first", "flink")
	require.NoError(t, s.add(open, 1))
	for i := range 10_000 {
		s.start(fmt.Sprint(i), "flink")
	}
	s.load(s.now)
	require.Less(t, s.Stats(s.now).Memory, int64(memory*76/100))
	require.ErrorIs(t, s.add(first, 1), errcode.WrongProducerID)
	require.NoError(t, s.add(open, 2))
	require.NoError(t, s.add(other, 1))

	var many []uint32
	for p := range uint32(memory / partitionMemory) {
		many = append(many, p)
	}
	before := len(s.ids)
	require.ErrorIs(t, s.add(open, many...), errcode.Overloaded)
	require.Len(t, s.ids, before, "no id expires in vain")
}

func TestNextLeaderCommitsOffsets(t *testing.T) {
	s := newStory(t)
	earlier, later := s.start("a", ""), s.start("b", "")
	require.NoError(t, s.addOffset(earlier, 1))
	require.NoError(t, s.addOffset(later, 2))
	for _, r := range []Request{later, earlier} {
		s.load(s.now)
		require.True(t, s.Unstable("g", groups.Partition{}))
		_, err := s.finish(r, Committed)
		require.NoError(t, err)
		require.EqualValues(t, 2, maps.Collect(s.Offsets("g"))[groups.Partition{}].Next)
	}
	require.False(t, s.Unstable("g", groups.Partition{}))
}

func TestNewClusterFences(t *testing.T) {
	s := newStory(t)
	open, idle := s.start("open", ""), s.start("idle", "")
	require.NoError(t, s.addOffset(open, 1))
	s.bootstrap++
	s.load(s.now)
	require.False(t, s.Unstable("g", groups.Partition{}))
	for _, r := range []Request{open, idle} {
		require.ErrorIs(t, s.add(r, 1), errcode.ProducerFenced)
		_, err := s.finish(r, Committed)
		require.ErrorIs(t, err, errcode.ProducerFenced)
		_, _, err = s.Init(s.now, r, timeout, "")
		require.ErrorIs(t, err, errcode.ProducerFenced)
		require.NotEqual(t, r.Producer.ID, s.start(r.ID, "").Producer.ID, "the old producer may have any later epoch")
	}
	require.Empty(t, s.pendingOffsets)
}

var goldenRecord = record{
	producer: Producer{7, 2}, previous: Producer{7, 1}, state: Ongoing, timeout: time.Minute, started: 0x100, changedAt: 0x200, quotaOwner: "al",
	partitions: []uint32{3, 203}, withOffsets: true, offsetBytes: 0x68,
}

var goldenOffset = pendingRecord("a",
	groups.PendingOffset{Key: []byte("k"), Value: []byte("v"), Header: []byte("h")}, 9)

func TestGoldenRecord(t *testing.T) {
	const want = "0101" + "0000000000000009" + "00000000000000070002" + "00000000000000070001" + "0000ea60" + "0000000000000100" + "0000000000000200" +
		"0002616c" + "01" + "0000000203c801" + "00000068"
	require.Equal(t, want, hex.EncodeToString(goldenRecord.encode(9)))
	require.Equal(t, "to\x00\x01ak", string(goldenOffset.Key))
	require.Equal(t, "01"+"0000000000000009"+"0000000176"+"0000000168", hex.EncodeToString(goldenOffset.Value))
}

// A tombstone undoes any record.
func FuzzApply(f *testing.F) {
	f.Add([]byte("txa"), goldenRecord.encode(0))
	f.Add(goldenOffset.Key, goldenOffset.Value)
	f.Fuzz(func(t *testing.T, key, value []byte) {
		s := newStory(t)
		_ = s.Apply(&batch.Record{Key: key, Value: value})
		s.Transactions(s.now)
		if err := s.Apply(&batch.Record{Key: key}); err != nil {
			require.ErrorContains(t, err, "share group", "only share groups refuse the tombstone of a malformed key")
		}
		require.Equal(t, Stats{}, s.Stats(s.now))
		require.Zero(t, len(s.pendingOffsets)+len(s.unstable))
	})
}

func TestRequestWritesOnlyItsOwnOffsets(t *testing.T) {
	s := newStory(t)
	r, many := s.start("a", ""), &groups.CommitRequest{
		Sender: groups.Sender{Generation: -1}, Offsets: map[groups.Partition]groups.Offset{},
	}
	for i := range int32(1000) {
		many.Offsets[groups.Partition{Index: i}] = groups.Offset{}
	}
	require.NoError(t, s.apply(s.AddOffsets(s.now, r, "large", many)))
	before := len(s.log)
	require.NoError(t, s.addOffset(r, 1))
	require.Less(t, batch.Size(s.log[before:], 0), 500)
	s.pass(2 * timeout)
	require.Empty(t, s.pendingOffsets)
}

func TestNoFurtherPartitionsAtTheLimitOfAborts(t *testing.T) {
	s := newStory(t)
	r := s.start("a", "")
	require.NoError(t, s.add(r, 1))
	s.config.MayBegin = func(int64) bool { return false }
	require.ErrorIs(t, s.add(r, 2), errcode.Overloaded)
	require.NoError(t, s.add(r, 1))
	require.NoError(t, s.addOffset(r, 1))
}
