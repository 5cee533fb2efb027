package importer

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func (m *move) run(hooks ...kgo.Hook) {
	m.t.Helper()
	require.NoError(m.t, m.importer(hooks...).Run(m.t.Context(), RunOptions{}))
}

// produce appends a record to topic a in the source.
func (m *move) produce() {
	assert.NoError(m.t, m.kafka(m.from).ProduceSync(m.t.Context(), &kgo.Record{Topic: "a"}).FirstErr())
}

func offsetInA(at int64, metadata string) (offsets kadm.Offsets) {
	offsets.Add(kadm.Offset{Topic: "a", At: at, LeaderEpoch: noLeaderEpoch, Metadata: metadata})
	return offsets
}

// commit commits an offset in topic a, with the metadata "m".
func (m *move) commit(cluster []string, group string, at int64) {
	assert.NoError(m.t, kadm.NewClient(m.kafka(cluster)).CommitAllOffsets(m.t.Context(), group, offsetInA(at, "m")))
}

func (m *move) requireOffsets(g group, want kadm.Offsets) {
	m.t.Helper()
	got, err := m.importer().fetchOffsets(m.t.Context(), m.kafka(m.to), &g)
	require.NoError(m.t, err)
	withoutIDs := got.Sorted()
	for i := range withoutIDs {
		withoutIDs[i].TopicID = kadm.TopicID{}
	}
	require.Equal(m.t, want.Sorted(), withoutIDs, g.name)
}

func (m *move) checkpoint() checkpoint {
	all, err := m.importer().checkpoints(m.t.Context())
	require.NoError(m.t, err)
	return all["a"]
}

func TestRunCopiesOffsetsUpToTheEndOfTheCopy(t *testing.T) {
	m := beginMove(t)
	m.commit(m.from, "ahead", 5)
	m.commit(m.from, "skipped", 1)
	require.NoError(t, m.importer().Run(t.Context(), RunOptions{SkipGroups: []string{"skipped"}}))
	m.requireOffsets(group{name: "ahead"}, offsetInA(1, provisionalMark+"m"))
	m.requireOffsets(group{name: "skipped"}, nil)

	m.commit(m.from, "ahead", 0)
	m.run()
	m.requireOffsets(group{name: "ahead"}, offsetInA(0, provisionalMark+"m"))
}

func TestFollowCopiesOffsets(t *testing.T) {
	m := beginMove(t)
	m.commit(m.from, "g", 1)
	ctx, cancel := context.WithCancel(t.Context())
	const listingsPerRound = 3 * 2 // the first round takes a second snapshot after copying the settings
	secondRound := &interruption{key: kmsg.ListOffsets, n: listingsPerRound + 1, do: cancel}
	require.ErrorIs(t, m.importer(secondRound).Run(ctx, RunOptions{Follow: true}), context.Canceled)
	m.requireOffsets(group{name: "g"}, offsetInA(1, provisionalMark+"m"))
}

// The group may have written output for the input that it commits during the round, and Zue does not have that output.
func TestRunCopiesOffsetsFromBeforeTheRecords(t *testing.T) {
	m := beginMove(t)
	m.commit(m.from, "g", 0)
	m.run(&interruption{key: kmsg.Fetch, n: 1, do: func() { m.commit(m.from, "g", 1) }})
	m.requireOffsets(group{name: "g"}, offsetInA(0, provisionalMark+"m"))
}

func TestRunKeepsOffsetsCommittedInZue(t *testing.T) {
	m := beginMove(t)
	workers := group{name: "workers", kind: "share"}
	moveWorkers := func(cluster []string, at int64) {
		_, err := kadm.NewClient(m.kafka(cluster)).AlterShareGroupOffsets(t.Context(), "workers", offsetInA(at, ""))
		require.NoError(t, err)
	}
	m.commit(m.from, "moved", 0)
	moveWorkers(m.from, 0)
	m.run()
	m.requireOffsets(workers, offsetInA(0, ""))

	m.commit(m.to, "moved", 1)
	moveWorkers(m.to, 1)
	m.run()
	m.requireOffsets(group{name: "moved"}, offsetInA(1, "m"))
	m.requireOffsets(workers, offsetInA(1, ""))
	require.Equal(t, 2, m.checkpoint().SkippedGroups)
}

func TestRunRenewsUnchangedOffsetsOnlyWhenDue(t *testing.T) {
	m := beginMove(t)
	m.commit(m.from, "g", 1)
	m.run()
	im := m.importer()
	commits := &interruption{key: kmsg.OffsetCommit} // counts down from 0
	im.opts.ZueKafka = m.kafka(m.to, commits)
	schedule := groupsSchedule{renewedAt: time.Now().Add(-2 * renewalTime)}
	for _, want := range []int{2, 3} { // each round also commits the checkpoint
		_, _, err := im.copyRoundAndGroups(t.Context(), RunOptions{}, &schedule)
		require.NoError(t, err)
		commits.mu.Lock()
		assert.Equal(t, want, -commits.n)
		commits.mu.Unlock()
	}
}

func TestFinishReplacesProvisionalOffsets(t *testing.T) {
	m := beginMove(t)
	for _, name := range []string{"rewound", "deleted", "skipped"} {
		m.commit(m.from, name, 1)
	}
	m.commit(m.to, "native", 1)
	m.run()
	m.commit(m.from, "rewound", 0)
	m.commit(m.from, "skipped", 0)
	_, err := kadm.NewClient(m.kafka(m.from)).DeleteGroup(t.Context(), "deleted")
	require.NoError(t, err)

	_, err = m.importer().Finish(t.Context(), FinishOptions{SkipGroups: []string{"skipped"}})
	require.NoError(t, err)
	for name, want := range map[string]kadm.Offsets{
		"rewound":       offsetInA(0, "m"),
		"deleted":       nil,
		"skipped":       offsetInA(1, "m"),
		"native":        offsetInA(1, "m"),
		checkpointGroup: nil,
	} {
		m.requireOffsets(group{name: name}, want)
	}
}

func TestAbortLeavesNoOffsetsForLaterTopic(t *testing.T) {
	m := beginMove(t)
	m.commit(m.from, "g", 1)
	m.run()
	im := m.importer()
	groups, err := im.readGroups(t.Context(), nil)
	require.NoError(t, err)
	s, _, err := im.copyRound(t.Context())
	require.NoError(t, err)

	require.NoError(t, m.zue.AbortImports(t.Context(), map[string]uint32{"a": 0}))
	require.NoError(t, m.zue.BeginImport(t.Context(), "a", "other/topic", 1, nil))
	require.NoError(t, im.saveCheckpoint(t.Context(), s, groups)) // a round that began before the abort ends
	m.requireOffsets(group{name: "g"}, nil)
	require.Zero(t, m.checkpoint())
}
