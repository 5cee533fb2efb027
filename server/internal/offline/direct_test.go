package offline

import (
	"errors"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

// The stubs of the topic "recovered-2" name a folder of the topic whose first partition was 1.
func TestSalvageKeepsBundlesOfLostTopic(t *testing.T) {
	t.Parallel()
	dir, old, next := t.TempDir(), bucket.Dir{Path: t.TempDir()}, bucket.Dir{Path: t.TempDir()}
	o := server.MemberOptions{Dir: dir, Backup: replication.Backup{Bucket: old, Interval: 100 * time.Millisecond}}
	m := member.Start(t, o)
	s := connectTo(t, m, dir)
	require.NoError(t, s.CreateTopicsWith(t.Context(), 2, client.Settings{"storage": "direct"}, "clickstream"))
	producer, err := kgo.NewClient(kgo.SeedBrokers(m.Addr().String()), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(t, err)
	defer producer.Close()
	record := &kgo.Record{Topic: "clickstream", Partition: 1, Value: []byte("value")}
	require.NoError(t, producer.ProduceSync(t.Context(), record).FirstErr())
	s.stop()
	damageText(t, dir+"/*.log", "clickstream")
	require.Contains(t, succeeds(t, "salvage", dir, "--yes", "--accept-loss=tiered,users,schemas"), "recovered-2")

	o.Backup.Bucket, o.Backup.FormerBuckets = next, []bucket.Bucket{old}
	member.Start(t, o)
	var contents *repository.Contents
	harness.Eventually(t, "a base backup, and the copy of the bundle", func() (err error) {
		copies, _ := filepath.Glob(next.Path + "/direct/1/*/[0-9a-f]*") // the pattern is valid
		manifests, _ := filepath.Glob(next.Path + "/base/[0-9]*Z")
		if len(copies) == 0 || len(manifests) == 0 {
			return errors.New("not yet")
		}
		contents, err = repository.List(t.Context(), next, repository.Transfer{})
		return err
	})
	folders, err := repository.ListFolders(t.Context(), next)
	require.NoError(t, err)
	require.True(t, contents.NeedsFolder()(folders[0]), "a live bundle will be deleted")
}
