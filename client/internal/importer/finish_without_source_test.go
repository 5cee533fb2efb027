package importer

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
)

// finishAlone runs FinishWithoutSource in an importer that knows nothing about the source.
func (m *move) finishAlone(ctx context.Context, o WithoutSourceOptions, hooks ...kgo.Hook) (*Unverified, error) {
	warn := func(message string) { m.warnings = append(m.warnings, message) }
	im := New(Options{Zue: m.zue, ZueKafka: m.kafka(m.to, hooks...), Timeout: time.Minute, Warn: warn})
	return im.FinishWithoutSource(ctx, o)
}

func (m *move) requireImporting(want bool) {
	m.t.Helper()
	topics, err := ZueTopics(m.t.Context(), m.zue)
	require.NoError(m.t, err)
	require.Equal(m.t, want, topics["a"].Importing)
}

func TestFinishWithoutSourceNeedsConsent(t *testing.T) {
	// saveAged saves a checkpoint whose records and groups were seen some time ago.
	saveAged := func(m *move, records, groups time.Duration) {
		s, err := m.importer().takeSnapshot(m.t.Context())
		require.NoError(m.t, err)
		s.takenAt = s.takenAt.Add(-records)
		require.NoError(m.t, m.importer().saveCheckpoint(m.t.Context(), s, &groupReading{at: time.Now().Add(-groups)}))
	}
	incomplete := WithoutSourceOptions{AllowIncomplete: true}
	for name, c := range map[string]struct {
		prepare func(*move)
		message string
		consent WithoutSourceOptions
	}{
		"reachable": {func(*move) {}, "--allow-reachable", WithoutSourceOptions{AllowReachable: true}},
		"round fails": {func(m *move) {
			m.produce()
			im := m.importer(&interruption{key: kmsg.Fetch, n: 1, do: func() {
				assert.NoError(m.t, m.source.DeleteTopics(m.t.Context(), "a"))
			}})
			im.opts.SkipSchemas = true // so that the first fetch comes after the snapshot
			_, _, err := im.copyRoundAndGroups(m.t.Context(), RunOptions{skipAllGroups: true}, &groupsSchedule{})
			require.Error(m.t, err)
		}, "behind the source by 1 offset", incomplete},
		"old records": {func(m *move) { saveAged(m, 2*maxCheckpointAge, 0) }, "last saw it in the source", incomplete},
		"old groups":  {func(m *move) { saveAged(m, 0, 2*maxCheckpointAge) }, "have not been copied", incomplete},
		"skipped group": {func(m *move) {
			m.commit(m.from, "g", 0)
			m.commit(m.to, "g", 1)
			m.run()
		}, "could not copy the offsets of 1 group", incomplete},
		"no checkpoint": {func(m *move) {
			_, err := kadm.NewClient(m.kafka(m.to)).DeleteGroup(m.t.Context(), checkpointGroup)
			require.NoError(m.t, err)
		}, "topic a: Zue has no record", incomplete},
		"expiring": {func(m *move) {
			m.commit(m.from, "g", 0)
			m.run()
			require.NoError(m.t, m.zue.AlterTopics(m.t.Context(), client.Settings{"retention.bytes": "1"}, "a"))
		}, "--allow-expired", WithoutSourceOptions{AllowExpired: true}},
	} {
		t.Run(name, func(t *testing.T) {
			m := beginMove(t)
			c.prepare(m)
			if !c.consent.AllowReachable {
				m.killSource()
			}
			report, err := m.finishAlone(t.Context(), WithoutSourceOptions{})
			require.Error(t, err)
			require.Contains(t, fmt.Sprint(m.warnings, err), c.message)
			require.False(t, report.Finished)
			m.requireImporting(true)

			_, err = m.finishAlone(t.Context(), c.consent)
			require.NoError(t, err)
			m.requireImporting(false)
		})
	}
}

func TestFinishWithoutSourceRefusesTopicsOfSeveralSources(t *testing.T) {
	m := beginMove(t)
	m.killSource()
	require.NoError(t, m.zue.BeginImport(t.Context(), "c", "other/topic", 1, nil))
	_, err := m.finishAlone(t.Context(), WithoutSourceOptions{AllowIncomplete: true})
	require.ErrorContains(t, err, "several clusters")
}

func TestFinishWithoutSourceCanBeRepeated(t *testing.T) {
	m := beginMove(t)
	m.commit(m.from, "first", 1)
	m.commit(m.from, "second", 0)
	m.run()
	m.killSource()
	ctx, cancel := context.WithCancel(t.Context())
	_, err := m.finishAlone(ctx, WithoutSourceOptions{}, &interruption{key: kmsg.OffsetCommit, n: 1, do: cancel})
	require.ErrorIs(t, err, context.Canceled)
	m.requireImporting(true)

	_, err = m.finishAlone(t.Context(), WithoutSourceOptions{})
	require.NoError(t, err)
	m.requireOffsets(group{name: "first"}, offsetInA(1, "m"))
	m.requireOffsets(group{name: "second"}, offsetInA(0, "m"))
}

// The source was only cut off, and a round that began before the finish continues after it.
func TestRunChangesNothingAfterFinishWithoutSource(t *testing.T) {
	m := beginMove(t)
	m.produce()
	m.commit(m.from, "late", 2)
	im := m.importer(&interruption{key: kmsg.Fetch, n: 1, do: func() {
		_, err := m.finishAlone(t.Context(), WithoutSourceOptions{AllowReachable: true})
		assert.NoError(t, err)
		assert.NoError(t, m.kafka(m.to).ProduceSync(t.Context(), &kgo.Record{Topic: "a"}).FirstErr())
	}})
	im.opts.SkipSchemas = true // so that the first fetch comes after the snapshot
	_, _, err := im.copyRoundAndGroups(t.Context(), RunOptions{}, &groupsSchedule{})
	require.ErrorContains(t, err, "not being imported")
	require.NoError(t, im.Run(t.Context(), RunOptions{}))
	require.Zero(t, im.Progress().Records)
	m.requireOffsets(group{name: "late"}, nil)
	require.Zero(t, m.checkpoint())
}
