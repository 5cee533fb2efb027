package catalog

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
)

// newAtLatestLevel returns an empty catalog whose log can have hidden topics and stored settings.
func newAtLatestLevel(t *testing.T, maxPartitions int) *Catalog {
	c := New(maxPartitions, DefaultPolicy)
	applyControl(t, c, EncodeLevel(SafeDefaultsLevel))
	return c
}

func hide(name string) Change { return Change{Op: Delete, Name: name, HideAt: 1000} }

func undelete(name string, first uint32, newName string) Change {
	return Change{Op: Undelete, Name: name, Hidden: first, NewName: newName}
}

func TestHiddenTopicIsDeletedOnlyForClients(t *testing.T) {
	c := newAtLatestLevel(t, 3)
	name := strings.Repeat("x", MaxName)
	change(t, c, changeOf(Create, name, 2, nil))
	appendTo(t, c, 1, 2)
	all, visible := c.Reader(), c.Reader().Visible()
	topic := Topic{name, []uint32{1, 2}}
	id := all.TopicID(topic)
	change(t, c, hide(name))

	require.Equal(t, []HiddenTopic{{topic, 1000}}, all.Hidden().List(""))
	for _, r := range []*Reader{all, visible} {
		_, byName := r.Lookup(name)
		_, byHiddenName := r.Lookup(HiddenName(name, 1))
		_, byID := r.LookupID(id)
		_, hasSettings := r.Settings(HiddenName(name, 1))
		require.False(t, byName || byHiddenName || byID || hasSettings)
		require.Len(t, r.List("", 10), 1)
		require.Len(t, r.Busiest(10, time.Now()), 1)
		_, deleted := r.Deleted(2)
		_, err := r.Usage(2)
		require.Equal(t, r == visible, deleted)
		require.Equal(t, r == visible, err != nil)
	}
	_, err := c.EndOffset(2)
	require.ErrorIs(t, err, ErrUnknown)
	require.NoError(t, all.Wait(t.Context(), Position{Partition: 2, Offset: 1}), "a consumer does not wait for it")

	change(t, c, changeOf(Create, name, 2, nil)) // the hidden partitions do not count
	require.ErrorIs(t, all.Check([]Change{undelete(name, 1, name)})[0], ErrExists)
	require.ErrorIs(t, all.Check([]Change{undelete(name, 1, "other")})[0], ErrPartitions)
	change(t, c, hide(name))

	change(t, c, undelete(name, 1, name))
	require.Equal(t, id, all.TopicID(topic))
	change(t, c, hide(name))
	change(t, c, undelete(name, 1, "other"))
	require.NotEqual(t, id, all.TopicID(topic), "a client with outdated metadata must not find it")
	require.True(t, all.Hidden().HasOtherName(2, name))
	usage, err := visible.Usage(2)
	require.NoError(t, err)
	require.EqualValues(t, 1, usage.End)
}

func TestWaitCountsTowardsErasure(t *testing.T) {
	for _, test := range []struct {
		segmentMillis string
		wait, erasure time.Duration
	}{
		{"604800000", time.Hour, 23 * time.Hour},
		{"3600000", 15 * time.Minute, 45 * time.Minute},
		{"64000", 4 * time.Second, 48 * time.Second}, // the cleaner raises it to its minimum
		{"1000", 0, 750 * time.Millisecond},
	} {
		c := newAtLatestLevel(t, 3)
		change(t, c, Change{Op: Create, Name: "a", Partitions: 1, Settings: []SettingValue{set(SegmentMillis, test.segmentMillis)}})
		require.Equal(t, test.wait, c.Reader().Hidden().Wait(Topic{"a", []uint32{1}}, time.Minute))
		change(t, c, hide("a"))
		change(t, c, Change{Op: Delete, Name: "a", Hidden: 1})
		millis, deleted := c.Reader().Deleted(1)
		require.True(t, deleted)
		require.Equal(t, test.erasure.Milliseconds(), millis)
	}
}

func TestNewFormatsNeedTheirLevel(t *testing.T) {
	c := New(3, DefaultPolicy)
	applyControl(t, c, EncodeLevel(DirectLevel))
	change(t, c, changeOf(Create, "a", 1, nil))
	protect := Change{Op: Alter, Name: "a", Settings: []SettingValue{set(DeletionProtection, "true")}}
	require.ErrorIs(t, c.Reader().Check([]Change{hide("a")})[0], ErrLevel)
	require.ErrorIs(t, c.Reader().Check([]Change{protect})[0], ErrLevel)
	_, err := c.Encode(ChangeConfig(map[ConfigKey]*int64{RetentionAge: new(int64(1))}), Leader{})
	require.ErrorIs(t, err, ErrLevel)
}

func TestProtection(t *testing.T) {
	c := newAtLatestLevel(t, 3)
	change(t, c, changeOf(Create, "a", 2, nil))
	appendTo(t, c, 2)
	body, _ := c.Change([]Change{{Op: Alter, Name: "a", Settings: []SettingValue{set(DeletionProtection, "true")}}})
	propose(t, c, body)
	_, err := c.Encode(AdvanceLogStarts(0, Start{Partition: 2, Offset: 1}), Leader{})
	require.ErrorIs(t, err, ErrProtected, "even before the commit")
	c.Commit(c.NextIndex())

	change(t, c, Change{Op: Replace, Name: "a", Settings: []SettingValue{set(RetentionMillis, "1")}})
	require.ErrorIs(t, c.Reader().Check([]Change{hide("a")})[0], ErrProtected)
	require.ErrorIs(t, c.Reader().Check([]Change{{Op: Delete, Name: "a"}})[0], ErrProtected)
	_, err = c.Encode(AdvanceLogStarts(c.SettingsIndex()+1, Start{Partition: 2, Offset: 1}), Leader{})
	require.NoError(t, err, "retention still applies")
}

func TestProducerContinuesThroughHiddenTopics(t *testing.T) {
	p := newProducerLog(t)
	applyControl(t, p.Catalog, EncodeLevel(SafeDefaultsLevel))
	id := p.issue(0)
	index := p.has(inB, 0, header(id, 0, 0, 10))
	change(t, p.Catalog, hide("b"))
	change(t, p.Catalog, undelete("b", inB, "b"))
	p.check(fmt.Sprintf("duplicate of offset 0 in entry %d", index), inB, header(id, 0, 0, 10))

	const recreated = inB + 3
	change(t, p.Catalog, hide("b"))
	change(t, p.Catalog, changeOf(Create, "b", 1, nil))
	p.check(notStarted, recreated, header(id, 0, 11, 5))
	p.check("new", recreated, header(id, 0, 10, 5))
	p.has(recreated, 0, header(id, 0, 10, 5))

	change(t, p.Catalog, hide("b"))
	change(t, p.Catalog, undelete("b", inB, "b"))
	p.check("new", inB, header(id, 0, 15, 1))
	_, _, _, err := p.CheckProducer(userOfID(id), inB, header(id, 0, 16, 1))
	require.ErrorIs(t, err, ErrGap)
}

func TestSalvageKeepsHiddenTopics(t *testing.T) {
	c := newAtLatestLevel(t, 3)
	change(t, c, changeOf(Create, "a", 2, nil))
	change(t, c, hide("a"))
	s := NewSalvager(c)
	s.NoteLostRecords(0) // the lost entry may have been an undelete
	names, _ := s.Finish(c.NextIndex()+1, nil)
	require.Equal(t, []string{"recovered-1"}, names)
	topic, _ := c.Reader().Lookup("recovered-1")
	require.Equal(t, []uint32{1, 2}, topic.Partitions)
	require.Empty(t, c.Reader().Hidden().List(""))
}

// modelTopic is a topic in the model of TestRenamesAgainstModel, which has them by their first partitions.
type modelTopic struct {
	name       string
	hidden     bool
	partitions int
}

type topicsModel map[uint32]modelTopic

func (m topicsModel) has(name string) bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(m)), func(t modelTopic) bool { return t.name == name && !t.hidden })
}

// randomChange returns a change, and whether it is valid. If so, it applies it to m.
func (m topicsModel) randomChange(rng *rand.Rand, next uint32) (ch Change, valid bool) {
	name := string(rune('a' + rng.IntN(12)))
	firsts := slices.Sorted(maps.Keys(m))
	first := firsts[rng.IntN(len(firsts))]
	t := m[first]
	switch k := rng.IntN(8); {
	case first == 0 || k < 2:
		if valid = !m.has(name); valid {
			m[next] = modelTopic{name, false, 2}
		}
		return changeOf(Create, name, 2, nil), valid
	case !t.hidden && k == 2:
		m[first] = modelTopic{t.name, false, t.partitions + 1}
		return changeOf(Grow, t.name, uint32(t.partitions+1), nil), true
	case !t.hidden:
		m[first] = modelTopic{t.name, true, t.partitions}
		return hide(t.name), true
	case k == 2:
		delete(m, first)
		return Change{Op: Delete, Name: t.name, Hidden: first}, true
	}
	if valid = !m.has(name); valid {
		m[first] = modelTopic{name, false, t.partitions}
	}
	return undelete(t.name, first, name), valid
}

func (m topicsModel) check(t *testing.T, r *Reader) {
	got := topicsModel{}
	partitions := 0
	listed := r.List("", 1000)
	for _, topic := range listed {
		got[topic.Partitions[0]] = modelTopic{topic.Name, false, len(topic.Partitions)}
		partitions += len(topic.Partitions)
		found, _ := r.Lookup(topic.Name)
		byID, _ := r.LookupID(r.TopicID(topic))
		byNumber, _ := r.Visible().TopicOf(topic.Partitions[len(topic.Partitions)-1])
		require.Equal(t, []Topic{topic, topic, topic}, []Topic{found, byID, byNumber})
	}
	for _, topic := range r.Hidden().List("") {
		got[topic.Partitions[0]] = modelTopic{topic.Name, true, len(topic.Partitions)}
		require.EqualValues(t, 1000, topic.DeletedAt)
		_, err := r.Visible().View(topic.Partitions[len(topic.Partitions)-1])
		require.ErrorIs(t, err, ErrUnknown)
	}
	require.Equal(t, m, got)
	gotTopics, gotPartitions := r.Counts()
	require.Equal(t, []int{len(listed), partitions}, []int{gotTopics, gotPartitions})
}

// The leader hides, undeletes and purges topics between the parts of its checkpoints. One follower loads its catalog
// from each checkpoint, and another commits late, and truncates its log.
func TestRenamesAgainstModel(t *testing.T) {
	for seed := range uint64(40) {
		rng := rand.New(rand.NewPCG(seed, 0))
		leader, late, loading := newAtLatestLevel(t, 10_000), newAtLatestLevel(t, 10_000), newAtLatestLevel(t, 10_000)
		model := topicsModel{0: {Default, false, 1}}
		bodies, models := map[uint64][]byte{}, map[uint64]topicsModel{late.NextIndex() - 1: maps.Clone(model)}
		inCheckpoint, version := false, uint64(0)
		for range 200 {
			var body []byte
			if rng.IntN(2) == 0 {
				if !inCheckpoint && rng.IntN(2) == 0 {
					loading.Reset(storage.Position{Index: leader.NextIndex() - 1, Offset: 1})
				}
				var last bool
				body, last = leader.CheckpointPart(!inCheckpoint, 1+rng.IntN(100))
				inCheckpoint = !last
			} else {
				ch, valid := model.randomChange(rng, leader.topics.counters.committed.nextPartition)
				var errs []error
				body, errs = leader.Change([]Change{ch})
				require.Equal(t, valid, errs[0] == nil, "seed %d: %+v: %v", seed, ch, errs[0])
			}
			if body == nil {
				continue
			}
			bodies[leader.NextIndex()], models[leader.NextIndex()] = body, maps.Clone(model)
			applyControl(t, leader, body)
			applyControl(t, loading, body)
			model.check(t, leader.Reader())
			require.Equal(t, body[0] == controlChange || version == 0, leader.Reader().TopicsVersion() > version)
			version = leader.Reader().TopicsVersion()
			if loading.Reader().FullyLoaded() {
				model.check(t, loading.Reader())
			}

			applied := late.Reader().AppliedIndex()
			someUncommitted := applied + 1 + rng.Uint64N(late.NextIndex()-applied)
			switch rng.IntN(8) {
			case 0:
				late.Commit(someUncommitted - 1)
			case 1:
				late.Truncate(someUncommitted)
			default:
				for late.NextIndex() < leader.NextIndex() {
					propose(t, late, bodies[late.NextIndex()])
				}
			}
			models[late.Reader().AppliedIndex()].check(t, late.Reader())
			for first, topic := range models[late.NextIndex()-1] {
				_, err := late.EndOffset(first)
				require.Equal(t, topic.hidden, err != nil, "seed %d", seed)
			}
		}
	}
}
