package catalog

import (
	"cmp"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// model is a simple catalog. It is built by applying all entries from the first one on.
type model struct {
	histories map[uint32]watermark.PolicyChanges // by first partition
	topics    map[string][]uint32
	usage     map[uint32]Usage
	settings  map[string]map[Setting]string // of topics that have some
	clockState
	marks     []timePoint
	next      uint32
	keep      uint64
	firstPart uint64
	producers map[producerPartition]*producer // none is forgotten
}

func newModel() *model {
	return &model{topics: map[string][]uint32{Default: {0}}, usage: map[uint32]Usage{0: {}}, settings: map[string]map[Setting]string{}, next: 1,
		keep: 1, producers: map[producerPartition]*producer{}}
}

func (m *model) batch(index uint64, r *batch.Row, h *batch.Header) {
	u := m.usage[r.Partition]
	m.usage[r.Partition] = Usage{u.Start, u.End + uint64(r.Count), u.Bytes + uint64(r.Length)}
	if h.ProducerID < 0 {
		return
	}
	k := producerPartition{h.ProducerID, r.Partition}
	p := m.producers[k]
	if p == nil {
		p = &producer{producerPartition: k}
		m.producers[k] = p
	}
	p.add(h.ProducerEpoch, storedBatch{h.BaseSequence, h.Count, r.Offset, index})
}

// change applies a change, and returns the kind of its error.
func (m *model) change(ch Change, maxPartitions int) error {
	old := m.topics[ch.Name]
	switch {
	case ch.Name == "" || ch.Name == ".." || ch.Name == "ä":
		return ErrInvalid
	case ch.Op == Create && old != nil:
		return ErrExists
	case ch.Op != Create && old == nil:
		return ErrUnknown
	case (ch.Op == Create || ch.Op == Alter) && slices.Contains(ch.Settings, set(CleanupPolicy, "4")):
		return ErrInvalid
	case ch.Op == Delete && ch.Name == Default:
		return ErrInvalid
	case ch.Op == Delete:
		for _, n := range old {
			delete(m.usage, n)
		}
		delete(m.topics, ch.Name)
		delete(m.settings, ch.Name)
		return nil
	case ch.Op == Alter:
		m.alter(&ch)
		return nil
	case ch.Partitions == 0 || int(ch.Partitions) < len(old) || len(m.usage)+int(ch.Partitions)-len(old) > maxPartitions:
		return ErrInvalid
	}
	topic := slices.Clone(old)
	for len(topic) < int(ch.Partitions) {
		topic = append(topic, m.next)
		m.usage[m.next] = Usage{}
		m.next++
	}
	m.topics[ch.Name] = topic
	if ch.Op == Create {
		m.alter(&ch)
	}
	return nil
}

func (m *model) alter(ch *Change) {
	altered := maps.Clone(m.settings[ch.Name])
	if altered == nil {
		altered = map[Setting]string{}
	}
	for _, v := range ch.Settings {
		if altered[v.Setting] = v.Value; v.Op == Unset {
			delete(altered, v.Setting)
		}
	}
	if m.settings[ch.Name] = altered; len(altered) == 0 {
		delete(m.settings, ch.Name)
	}
}

// policy returns the policy of a topic.
func (m *model) policy(name string) Policy {
	get := func(s Setting, otherwise int64) int64 {
		if v, ok := m.settings[name][s]; ok {
			n, _ := strconv.ParseInt(v, 10, 64)
			return n
		}
		return otherwise
	}
	p := testPolicy
	cleanup := cmp.Or(m.settings[name][CleanupPolicy], "delete")
	p.Delete, p.Compact = cleanup != "compact", cleanup != "delete"
	p.RetentionMillis, p.RetentionBytes = -1, -1
	if p.Delete {
		p.RetentionMillis, p.RetentionBytes = get(RetentionMillis, testPolicy.RetentionMillis), get(RetentionBytes, -1)
	}
	p.MaxMessageBytes = get(MaxMessageBytes, testPolicy.MaxMessageBytes)
	return p
}

// olderThan is the rule of ClockReader.LastIndexOlderThan, without limits.
func (m *model) olderThan(now, age int64) (found timePoint) {
	for _, mark := range m.marks {
		if mark.unixMillis <= now && mark.unixMillis > now-age {
			break
		}
		if mark.unixMillis <= now {
			found = mark
		}
	}
	return found
}

// noteAltered is called after the entry with this index has changed the settings of a topic.
func (m *model) noteAltered(name string, index uint64, wasCompacted bool) {
	first := m.topics[name][0]
	history, limit := m.histories[first], m.limits.TombstoneLimit.Of(first)
	switch compacted := m.policy(name).Compact; {
	case compacted && !wasCompacted:
		history.TurnedOnIndex = index
	case wasCompacted && !compacted && limit >= history.TurnedOnIndex:
		history.FrozenTombstoneLimit = limit
	}
	if m.histories == nil {
		m.histories = map[uint32]watermark.PolicyChanges{}
	}
	m.histories[first] = history
}

// logged is an entry with its effect on the model.
type logged struct {
	storage.Entry
	offset uint64
	apply  func(*model)
}

// history is a random log with its catalog.
type history struct {
	*testing.T
	rng       *rand.Rand
	log       []logged
	offset    uint64 // the end of the log
	committed uint64
	c         *Catalog
	limit     int // of producers
	running   bool
	changed   uint64 // index of the last change of topics
	stats     map[string]int
}

const (
	testPartitions = 30
	testIDBase     = 1000 // of producer ids
)

// testPolicy differs from the default.
var testPolicy = Policy{
	RetentionMillis: 7, RetentionBytes: -1, Delete: true, DeleteRetentionMillis: 3, MaxMessageBytes: 9,
}

func (h *history) newCatalog() *Catalog {
	c := New(testPartitions, testPolicy)
	c.producers.maxPairs = h.limit
	c.Reset(storage.Position{})
	return c
}

// model returns the model after the entry with this index.
func (h *history) model(index uint64) *model {
	m := newModel()
	for i := range h.log[:index] {
		h.log[i].apply(m)
	}
	return m
}

func (h *history) last() uint64 { return uint64(len(h.log)) }

func (h *history) append(kind storage.Kind, body []byte, records uint64, apply func(*model)) {
	e := logged{storage.NewEntry(h.last()+1, 1, kind, body), h.offset, apply}
	h.log = append(h.log, e)
	h.offset += records
	h.add(h.c, &e)
}

// add adds a copy of an entry, and overwrites its body afterwards.
func (h *history) add(c *Catalog, e *logged) {
	copied := e.Entry
	copied.Body = slices.Clone(e.Body)
	require.NoError(h, c.Add(&copied, e.offset))
	clear(copied.Body)
}

// newBatch returns a batch for a partition, whose producer may retry or skip some.
func (h *history) newBatch(partition uint32) (body []byte, header batch.Header) {
	count := 1 + h.rng.IntN(3)
	body = batch.Append(nil, make([]batch.Record, count), 1)
	if h.rng.IntN(3) > 0 {
		id, epoch := UserHash(h.rng.IntN(3)).id(testIDBase+h.rng.Uint64N(2)), int16(h.rng.IntN(2)*h.rng.IntN(2))
		sequence := int32(0)
		if p := h.c.producers.latest(producerPartition{id, partition}); p.batchCount > 0 && p.epoch >= epoch {
			epoch, sequence = p.epoch, wrapSequence(int64(p.last().baseSequence)+int64(p.last().count))
		}
		require.NoError(h, batch.SetProducer(body, id, epoch, sequence))
	}
	header, err := batch.ParseHeader(body)
	require.NoError(h, err)
	if header.ProducerID >= 0 {
		_, _, duplicate, err := h.c.CheckProducer(userOfID(header.ProducerID), partition, &header)
		require.NoError(h, err)
		require.False(h, duplicate)
	}
	return body, header
}

func (h *history) appendTable() {
	var rows []batch.Row
	var headers []batch.Header
	var batches []byte
	partitions := slices.Sorted(maps.Keys(h.model(h.last()).usage))
	records := uint64(0)
	for range 1 + h.rng.IntN(4) {
		n := partitions[h.rng.IntN(len(partitions))]
		body, header := h.newBatch(n)
		if slices.ContainsFunc(headers, func(o batch.Header) bool { return o.ProducerID >= 0 && o.ProducerID == header.ProducerID }) {
			continue // its sequence number would be the same
		}
		end, err := h.c.EndOffset(n)
		require.NoError(h, err)
		require.Equal(h, end, h.c.Reserve(n, uint64(header.Count)))
		rows = append(rows, batch.Row{
			Partition: n, Offset: end, Count: uint32(header.Count), Length: uint32(len(body)),
		})
		headers, batches = append(headers, header), append(batches, body...)
		records += uint64(header.Count)
	}
	if h.rng.IntN(8) == 0 {
		h.c.ForgetReserved()
		return
	}
	body, _ := h.c.CheckpointPart(true, 100)
	require.Nil(h, body, "batches are reserved")
	index := h.last() + 1
	h.append(storage.KindBatches, append(batch.AppendTable(nil, rows), batches...), records, func(m *model) {
		for i := range rows {
			m.batch(index, &rows[i], &headers[i])
		}
	})
}

func (h *history) appendChange() {
	if h.committed < h.changed {
		return // one change at a time
	}
	names := []string{Default, "a", "b", "c", "d", "e", "..", "ä", ""}
	changes := make([]Change, 1+h.rng.IntN(4))
	for i := range changes {
		changes[i] = changeOf(Op(1+h.rng.IntN(4)), names[h.rng.IntN(len(names))], uint32(h.rng.IntN(8)),
			h.newSettings())
	}
	slices.SortFunc(changes, func(a, b Change) int { return cmp.Compare(a.Name, b.Name) })
	changes = slices.CompactFunc(changes, func(a, b Change) bool { return a.Name == b.Name })
	before := h.model(h.last())
	after := h.model(h.last())
	body, errs := h.c.Change(changes)
	for i, ch := range changes {
		if err := after.change(ch, testPartitions); err != nil {
			require.ErrorIs(h, errs[i], err, "%+v", ch)
		} else {
			require.NoError(h, errs[i], "%+v", ch)
		}
	}
	for n := range before.usage {
		_, err := h.c.EndOffset(n)
		_, exists := after.usage[n]
		require.Equal(h, exists, err == nil, "a deletion is in flight")
	}
	switch {
	case body == nil:
		require.Equal(h, before, after)
	case h.rng.IntN(8) == 0:
		h.c.ForgetReserved()
	default:
		part, _ := h.c.CheckpointPart(true, 100)
		require.Nil(h, part, "a change is in flight")
		index := h.last() + 1
		h.changed = index
		h.append(storage.KindControl, body, 0, func(m *model) {
			for _, ch := range changes {
				wasCompacted := m.policy(ch.Name).Compact
				if m.change(ch, testPartitions) == nil && ch.Op == Alter {
					m.noteAltered(ch.Name, index, wasCompacted)
				}
			}
		})
	}
}

// newSettings returns changes of settings, which are invalid now and then.
func (h *history) newSettings() (changes []SettingValue) {
	for _, s := range []Setting{MaxMessageBytes, RetentionMillis, CleanupPolicy, RetentionBytes} {
		values := []string{"1", "2", "3"}
		if s == CleanupPolicy {
			values = []string{"delete", "compact", "compact,delete"}
		}
		if h.rng.IntN(3) == 0 {
			changes = append(changes, set(s, values[h.rng.IntN(3)]))
			if h.rng.IntN(3) == 0 {
				changes[len(changes)-1] = unset(s)
			}
		}
	}
	if h.rng.IntN(20) == 0 {
		return []SettingValue{set(CleanupPolicy, "4")}
	}
	return changes
}

func (h *history) appendStarts() {
	var starts []Start
	for range 1 + h.rng.IntN(4) {
		starts = append(starts, Start{Partition: uint32(h.rng.IntN(12)), Offset: h.rng.Uint64N(20)})
	}
	h.append(storage.KindControl, EncodeStarts(starts), 0, func(m *model) {
		for _, s := range starts {
			if u, exists := m.usage[s.Partition]; exists {
				u.Start = max(u.Start, min(s.Offset, u.End))
				m.usage[s.Partition] = u
			}
		}
	})
}

// someTimes are times of clocks, most of which are right.
var someTimes = []int64{math.MinInt64, -1, 0, 5, 1000, 1010, 1020, 1030, 1040, 9000, math.MaxInt64}

func (h *history) appendClockEntry() {
	l := ClockEntry{
		Latest: someTimes[h.rng.IntN(len(someTimes))], Grant: watermark.Grant{CleanableUpTo: h.rng.Uint64N(100)},
	}
	l.TombstoneLimit = watermark.NewPerTopic(h.rng.Uint64N(h.last()+1),
		watermark.Exception{Topic: h.rng.Uint32N(5), Index: h.rng.Uint64N(100)})
	if l.Earliest = l.Latest; l.Earliest > 0 {
		l.Earliest -= h.rng.Int64N(3)
	}
	index := h.last() + 1
	h.append(storage.KindControl, l.Encode(), 0, func(m *model) {
		m.earliest, m.latest = l.Earliest, l.Latest
		m.limits.Apply(index, l.Grant)
		m.marks = append(m.marks,
			timePoint{index: index, unixMillis: l.Latest, tombstoneLimit: m.limits.TombstoneLimit})
	})
}

func (h *history) appendPart() {
	first := !h.running || h.rng.IntN(20) == 0
	body, last := h.c.CheckpointPart(first, 1+h.rng.IntN(200))
	require.NotNil(h, body)
	h.running = !last
	index := h.last() + 1
	h.append(storage.KindControl, body, 0, func(m *model) {
		if first {
			m.firstPart = index
		}
		if last {
			m.keep = m.firstPart
		}
	})
}

func (h *history) truncate() {
	if h.last() == h.committed {
		return
	}
	index := h.committed + 1 + h.rng.Uint64N(h.last()-h.committed)
	h.offset = h.log[index-1].offset
	h.log = h.log[:index-1]
	h.changed = min(h.changed, h.last())
	h.running = false
	h.c.Truncate(index)
}

func (h *history) commit() {
	h.committed += h.rng.Uint64N(h.last() - h.committed + 1)
	h.c.Commit(h.committed)
}

// compare compares what readers of a catalog see after committed, and what the leader sees at the end of the log.
func (h *history) compare(c *Catalog, committed uint64) {
	m := h.model(committed)
	require.True(h, c.Reader().FullyLoaded())
	var topics []Topic
	policies := []Policy{testPolicy}
	for _, name := range slices.Sorted(maps.Keys(m.topics)) {
		if p := m.policy(name); !slices.Contains(policies, p) {
			policies = append(policies, p)
		}
		topics = append(topics, Topic{name, m.topics[name]})
		found, ok := c.Reader().Lookup(name)
		require.True(h, ok)
		require.Equal(h, topics[len(topics)-1], found)
		h.compareSettings(c, m, name)
	}
	require.ElementsMatch(h, policies, c.Reader().Policies())
	require.Equal(h, m.clockState, c.clock.state.committed)
	for _, now := range someTimes[2:] {
		for _, age := range []int64{0, 10, 25, 1000} {
			want := m.olderThan(now, age)
			require.Equal(h, want.index, c.Reader().Clock().LastIndexOlderThan(now, age), "now %d, age %d", now, age)
			require.Equal(h, want.tombstoneLimit, c.Reader().Clock().PastTombstoneLimit(now, age),
				"now %d, age %d", now, age)
		}
	}
	require.Equal(h, topics, c.Reader().List("", 100))
	_, ok := c.Reader().Lookup("unknown")
	require.False(h, ok)
	n, partitions := c.Reader().Counts()
	require.Equal(h, []int{len(m.topics), len(m.usage)}, []int{n, partitions})
	end := h.model(h.last())
	for n := range max(m.next, end.next) + 2 {
		u, err := c.Reader().Usage(n)
		want, exists := m.usage[n]
		require.Equal(h, exists, err == nil)
		require.Equal(h, want, u)
		offset, err := c.EndOffset(n)
		want, exists = end.usage[n]
		require.Equal(h, exists, err == nil)
		require.Equal(h, want.End, offset)
	}
	require.Equal(h, end.next, c.topics.counters.latest().nextPartition)
}

// compareSettings compares the settings and starts of a topic.
func (h *history) compareSettings(c *Catalog, m *model, name string) {
	values, exists := c.Reader().Settings(name)
	require.True(h, exists)
	require.Len(h, values, len(m.settings[name]))
	for _, v := range values {
		require.Equal(h, m.settings[name][v.Setting], v.Value)
	}
	for _, n := range m.topics[name] {
		p, start, exists := c.Reader().Policy(n)
		require.True(h, exists)
		require.Equal(h, m.policy(name), p)
		require.Equal(h, m.usage[n].Start, start)
		require.Contains(h, c.Reader().Policies(), p)
		require.Equal(h, p.RetentionBytes >= 0 && m.usage[n].Bytes > uint64(p.RetentionBytes),
			slices.Contains(c.Reader().Oversized(retentionBytes), n))
		if !c.Reader().FullyLoaded() {
			continue
		}
		compactable, err := c.Reader().Compaction().Partition(n)
		require.NoError(h, err)
		first := m.topics[name][0]
		require.Equal(h, watermark.Topic{ID: first, Compact: p.Compact, PolicyChanges: m.histories[first]}, compactable.Topic)
	}
}

// compareProducers checks that each pair has its latest batch after all entries, or is known to be forgotten.
func (h *history) compareProducers(c *Catalog) {
	m := h.model(h.last())
	c.Commit(h.last())
	for k, want := range m.producers {
		p := c.producers.latest(k)
		if _, exists := m.usage[k.partition]; !exists {
			continue
		}
		if p.batchCount == 0 {
			require.Greater(h, len(m.producers), h.limit)
			position, _ := c.producers.issueOrder(k.id)
			require.Less(h, position, c.producers.neverEvictedFrom(k))
			h.stats["forgotten"]++
			continue
		}
		require.Equal(h, want.epoch, p.epoch)
		require.Equal(h, want.last(), p.last())
		if len(m.producers) <= h.limit {
			require.Equal(h, want.batches[:want.batchCount], p.batches[:p.batchCount])
		}
	}
}

// replay compares a catalog that is built from a random position on.
func (h *history) replay() {
	from := h.rng.Uint64N(h.last() + 1)
	c := h.newCatalog()
	position := storage.Position{Index: from, Offset: h.offset}
	if from < h.last() {
		position.Offset = h.log[from].offset
	}
	c.Reset(position)
	require.Equal(h, from+1, c.NextIndex())
	for i := from; i < h.last(); i++ {
		h.add(c, &h.log[i])
		switch h.rng.IntN(6) {
		case 0, 1:
			c.Commit(i + 1 - h.rng.Uint64N(min(i-from+1, 4)))
		case 2:
			c.Commit(i)
			c.Truncate(i + 1)
			h.add(c, &h.log[i])
		}
	}
	c.Commit(h.last())
	m := h.model(h.last())
	if from > 0 && !(from <= 1 && position.Offset == 0) && m.keep <= from {
		require.False(h, c.Reader().FullyLoaded())
		h.stats["incomplete"]++
		for _, t := range c.Reader().List("", 100) {
			require.Equal(h, m.topics[t.Name], t.Partitions)
			h.compareSettings(c, m, t.Name)
			for _, n := range t.Partitions {
				u, err := c.Reader().Usage(n)
				require.NoError(h, err)
				require.Equal(h, m.usage[n], u)
			}
		}
		return
	}
	h.stats["complete"]++
	h.compare(c, h.last())
	h.compareProducers(c)
	require.Equal(h, max(m.keep, from+1), c.KeepFromIndex())
}

// TestHistory compares catalogs with a simple model, after random histories of entries, commits, truncations and
// checkpoints.
func TestHistory(t *testing.T) {
	stats := map[string]int{}
	for seed := range uint64(100) {
		rng := rand.New(rand.NewPCG(seed, 1))
		h := &history{T: t, rng: rng, limit: 3 + rng.IntN(40), stats: stats}
		h.c = h.newCatalog()
		h.append(storage.KindControl, []byte{1}, 0, func(*model) {}) // stands for the initial voters, or changes the membership
		h.append(storage.KindControl, h.c.producers.encodeID(testIDBase), 0, func(*model) {})
		h.committed = 2
		h.c.Commit(2)
		for range 100 {
			switch k := rng.IntN(24); {
			case k < 7:
				h.appendTable()
			case k < 10:
				h.appendChange()
			case k < 14:
				h.appendPart()
			case k < 18:
				h.commit()
			case k < 19:
				h.truncate()
			case k < 21:
				h.appendStarts()
			case k < 23:
				h.appendClockEntry()
			default:
				h.replay()
			}
			h.compare(h.c, h.committed)
		}
		h.compareProducers(h.c)
		require.LessOrEqual(t, len(h.c.producers.states), h.limit)
		require.Equal(t, h.model(h.last()).keep, h.c.KeepFromIndex())
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}
	require.Positive(t, stats["forgotten"])
	t.Log(stats)
}
