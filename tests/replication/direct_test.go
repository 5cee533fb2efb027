//go:build buckets

package replication

import (
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/seaweed"
)

var directTopic = client.Settings{"storage": "direct"}

func TestDirectTopics(t *testing.T) {
	s3 := seaweed.Start(t, t.TempDir())
	for i, test := range []struct {
		name string
		run  func(t *testing.T, s3 *seaweed.Server, prefix string)
	}{
		{"clients see no difference", testDirectLikeLocal},
		{"restore", testRestoreOfDirect},
		{"bundles are deleted", testBundlesAreDeleted},
	} {
		t.Run(test.name, func(t *testing.T) { test.run(t, s3, "test"+strconv.Itoa(i)) })
	}
}

func (u *uploading) bundles() []bucket.Object {
	objects, err := u.s3.Direct(u.prefix).List(u.t.Context(), "direct", "")
	require.NoError(u.t, err)
	return objects
}

// Two topics get the same transactions, under two leaders and with a flaky bucket. A node then loses its disk, and
// serves both.
func testDirectLikeLocal(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3)
	require.NoError(t, u.dial().CreateTopicsWith(t.Context(), 3, directTopic, "direct"))
	require.NoError(t, u.dial().CreateTopics(t.Context(), 3, "local"))
	k := u.kafka(kgo.TransactionalID("both"), kgo.ManualFlushing())
	began, committed := time.Now().Add(-time.Hour).UnixMilli(), 0
	const rounds, each = 9, 60
	for round := range rounds {
		require.NoError(t, k.BeginTransaction())
		failed := kgo.AbortingFirstErrPromise(k)
		for i := range each {
			for _, topic := range []string{"direct", "local"} {
				k.Produce(t.Context(), &kgo.Record{
					Topic: topic, Partition: int32(round % 3), Key: fmt.Append(nil, round, "-", i),
					Value:     fmt.Appendf(nil, "%-20d in %.5s", i, topic),
					Timestamp: time.UnixMilli(began + int64(100*round+i*7%each)),
				}, failed.Promise())
			}
		}
		require.NoError(t, k.Flush(t.Context()))
		require.NoError(t, failed.Err())
		// A search by time finds aborted records until the cleaner removes them, which can happen at any moment. So
		// these rounds are in the middle of their partitions, where none of the searches below ends.
		commit := round != 4 && round != 5
		require.NoError(t, k.EndTransaction(t.Context(), kgo.TransactionEndTry(commit)))
		if commit {
			committed += each
		}
		if round == rounds/2 {
			_, err := u.dial().Transfer(t.Context(), 0)
			require.NoError(t, err)
			u.waitHealthy()
		}
	}
	wiped := u.nodes[u.leader().ID%3]
	wiped.Kill()
	wiped.Wipe()
	wiped.Start()
	u.waitHealthy()
	u.waitEqual()
	require.NoError(t, wiped.CheckErased("in direc"))
	for _, command := range [][]string{{"cluster", "verify"}, {"consume", "--all"}, {"topic", "describe", "direct"}} {
		r := run(t, append(command, "--nodes", wiped.Address())...)
		require.Zero(t, r.Code, r.Stderr)
		require.Regexp(t, `the same: |in direc|storage +direct`, r.Stdout)
	}

	times := []int64{0, began + 115, began + 633, began + 100*rounds}
	want := u.readEverywhere(wiped, "local", committed, times)
	s3.SetFaults(flaky)
	got := u.readEverywhere(wiped, "direct", committed, times)
	require.Len(t, want["order=newest"], committed)
	for how := range want {
		assert.Equal(t, want[how], got[how], how)
	}
}

func testRestoreOfDirect(t *testing.T, s3 *seaweed.Server, prefix string) {
	old := newUploading(t, s3, prefix, 1)
	n := old.newCounted("direct", 2, directTopic)
	old.awaitUpload()
	n.produce(500)
	require.NoError(t, old.dial().DeleteTopics(t.Context(), "direct"))
	_, err := old.dial().Append(t.Context(), nil, []byte("after the deletion"))
	require.NoError(t, err)
	old.awaitUpload()
	old.nodes[0].Stop() // the next leader collects garbage
	old.nodes[0].Start()
	old.awaitBucket("a listing", func(b *api.BucketStatus) bool { return b.StoredBytes > 0 })
	old.loseDisks()

	u := &uploading{old.restore("--before-deletion-of", "direct"), s3, prefix + "-new"}
	restart := func(flags ...string) {
		u.nodes[0].Stop()
		u.nodes[0].Flags = flags
		u.nodes[0].Start()
		u.waitHealthy()
	}
	require.Equal(t, kerr.KafkaStorageError.Code, u.fetchCode("direct", 0), "without a bucket")
	restart("--bucket", s3.Location(u.prefix))
	u.awaitBucket("a refusal", func(b *api.BucketStatus) bool {
		return b.Refused && strings.Contains(b.Problem, "--former-bucket")
	})

	s3.SetFaults(func(r *http.Request) seaweed.Fault {
		if r.Method == http.MethodPut && strings.Contains(r.URL.Path, "/direct/") {
			return seaweed.Fault{Status: http.StatusForbidden}
		}
		return seaweed.Fault{}
	})
	restart("--bucket", s3.Location(u.prefix), "--former-bucket", s3.Location(prefix))
	u.awaitBucket("folders to copy", func(b *api.BucketStatus) bool {
		return b.Tier.Direct.FoldersToCopy > 0 && b.Tier.Direct.Problem != ""
	})
	n.cluster = u.cluster
	n.consume(0)
	u.awaitUpload()
	verify := func(flags ...string) (string, error) {
		out, err := exec.Command(harness.Server,
			append([]string{"verify", s3.Location(u.prefix)}, flags...)...).CombinedOutput()
		return string(out), err
	}
	out, err := verify()
	require.Error(t, err)
	require.Contains(t, out, `records of the direct topic "direct": an object is missing`)
	out, err = verify("--former-bucket", s3.Location(prefix))
	require.NoError(t, err, out)
	require.Contains(t, out, "The former bucket is still needed")

	s3.SetFaults(nil)
	u.awaitBucket("the copies", func(b *api.BucketStatus) bool { return b.Tier.Direct.FoldersToCopy == 0 })
	restart("--bucket", s3.Location(u.prefix))
	n.produce(500)
	n.consume(0)
	u.awaitUpload()
	out, err = verify()
	require.NoError(t, err, out)

	// The leader reports a missing bundle, and reads fail.
	oldest := old.bundles()[0].Key
	require.NoError(t, s3.Direct(u.prefix).Delete(t.Context(), []string{oldest}))
	restart("--bucket", s3.Location(u.prefix))
	u.awaitBucket("the missing bundle", func(b *api.BucketStatus) bool {
		return strings.Contains(b.Tier.Direct.Damage, oldest)
	})
	require.Equal(t, kerr.KafkaStorageError.Code, u.fetchCode("direct", 0))
}

func testBundlesAreDeleted(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 1, "--bucket-keep", "4s")
	kept := u.newCounted("kept", 1, directTopic)
	kept.produce(10)
	needed := u.bundles()
	u.newCounted("expiring", 2, client.Settings{"storage": "direct", "retention.ms": "1000"}).produce(100)
	require.Greater(t, len(u.bundles()), len(needed))
	u.eventually("the deletion", func() error {
		return errorUnless(slices.Equal(needed, u.bundles()), fmt.Sprint(u.bundles()))
	})
	kept.consume(0)
}
