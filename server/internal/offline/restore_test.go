package offline

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// paymentsWithRecentRecords returns a running server whose topic "payments" has 100 records in the first segment, and
// 10 in a later one. Among them are the records of an aborted and of an open transaction.
func paymentsWithRecentRecords(t *testing.T) (s running, dir string, payments *client.Partition) {
	original, dir := t.TempDir(), t.TempDir()
	open := func(dir string, records int) {
		s = startIn(t, dir, "")
		if dir == original {
			require.NoError(t, s.CreateTopics(t.Context(), 1, "payments"))
		}
		topic, err := s.Topic(t.Context(), "payments")
		require.NoError(t, err)
		payments = topic.Partitions()[0]
		encoded, err := client.EncodeBatch(make([]client.Record, records), batch.CodecNone)
		require.NoError(t, err)
		_, err = payments.AppendBatch(t.Context(), encoded)
		require.NoError(t, err)
	}
	open(original, 100)
	s.stop()
	succeeds(t, "restore", original, dir) // a restored log may be cleaned at once
	open(dir, 10)
	add, end := s.transaction("aborted")
	add("aborted")
	end(kgo.TryAbort)
	add, _ = s.transaction("open")
	add("open")
	return s, dir, payments
}

// eraseFirstSegment removes the records of "payments" from the first segment, as the cleaner would.
func eraseFirstSegment(t *testing.T, dir string) {
	log, err := storage.Open(dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	first := log.Sealed()[0]
	require.NoError(t, log.Clean(first.StartLogPos.Index, first.EndLogPos.Index,
		func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
			if row.Count == 100 {
				return nil, nil
			}
			return body, nil
		}))
	require.NoError(t, log.Close())
}

func TestRestoreOfErasedTopicNeedsConsent(t *testing.T) {
	t.Parallel()
	s, dir, _ := paymentsWithRecentRecords(t)
	require.NoError(t, client.PurgeTopics(t.Context(), s.Client, "payments"))
	s.stop()
	const deletion = "--before-deletion-of=payments"
	require.Contains(t, succeeds(t, "restore", dir, t.TempDir(), deletion), "which has 110 records")

	eraseFirstSegment(t, dir)
	target := filepath.Join(t.TempDir(), "restored")
	refusal := fails(t, "restore", dir, target, deletion)
	require.Contains(t, refusal, `topic "payments" has only 10 records`)
	require.Contains(t, refusal, "--accept-loss records")
	require.NoFileExists(t, filepath.Join(target, "state"))
	require.Contains(t, refused(t, "restore", dir, target, deletion, "--accept-loss=record"),
		"must be records or users")

	report := succeeds(t, "restore", dir, target, deletion, "--accept-loss=records", "--json")
	require.Contains(t, report, `"accepted_loss":["records"]`)
	require.Contains(t, report, `"deletion":{"topic":"payments","records":10,`)
}

func TestRestoreBeforeErasedTrimNeedsConsent(t *testing.T) {
	t.Parallel()
	s, dir, payments := paymentsWithRecentRecords(t)
	beforeTrim := fmt.Sprint("--until=", s.member.Status().EndOffset)
	_, err := payments.Trim(t.Context(), 100)
	require.NoError(t, err)
	s.stop()
	eraseFirstSegment(t, dir)
	require.Contains(t, fails(t, "restore", dir, t.TempDir(), beforeTrim),
		"topic payments, partition 0 may be missing records")
	require.Contains(t, succeeds(t, "restore", dir, t.TempDir(), beforeTrim, "--accept-loss=records"),
		"has the remaining records")
}
