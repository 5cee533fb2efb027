//go:build console

package monitoring

import (
	"context"
	"errors"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness"
)

// faultyBucket is a directory, with functions that can delay or fail its requests.
type faultyBucket struct {
	bucket.Dir
	onPut, onManifest, onTier, onDelete diskFault
}

func (b *faultyBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	fault := &b.onPut
	if strings.HasPrefix(key, "base/") {
		fault = &b.onManifest
	} else if strings.HasPrefix(key, "tier/") {
		fault = &b.onTier
	}
	return fault.before(func() error { return b.Dir.Put(ctx, key, size, write) })
}

func (b *faultyBucket) Delete(ctx context.Context, keys []string) error {
	return b.onDelete.before(func() error { return b.Dir.Delete(ctx, keys) })
}

func unavailable() error { return errors.New("503 SlowDown") }

func available() error { return nil }

// useBucket gives all nodes a bucket. The leader looks for old objects each half second.
func (s *scene) useBucket() {
	s.bucket.Path = s.t.TempDir()
	for _, n := range s.nodes {
		n.options.Backup = replication.Backup{
			Bucket: &s.bucket, Interval: 200 * time.Millisecond, BackupRetention: 4 * time.Second,
		}
	}
}

// awaitBase waits until a restore is possible.
func (s *scene) awaitBase() { s.await("zue_bucket_newest_base_backup", 1, math.MaxFloat64) }

func failUploads(s *scene) func() {
	s.awaitBase()
	s.bucket.onPut.set(unavailable)
	s.append(s.dial(client.Options{}), 1)
	return nil
}

func refuseDeletions(s *scene) func() {
	s.bucket.onDelete.set(func() error { return errors.New("403 AccessDenied") })
	s.keepAppending(1)
	return nil
}

// keepLong keeps a damaged base in the bucket during a test.
func keepLong(_ *testing.T, o *server.MemberOptions) { o.Backup.BackupRetention = time.Hour }

// damageBucket overwrites the manifests. The server reads them when it starts to lead.
func damageBucket(s *scene) func() {
	s.awaitBase()
	restart := s.stopNodes(s.nodes...)
	manifests, err := filepath.Glob(filepath.Join(s.bucket.Path, "base", "*"))
	require.NoError(s.t, err)
	for _, path := range manifests {
		require.NoError(s.t, os.WriteFile(path, []byte("another text"), 0o600))
	}
	restart()
	return nil
}

// replaceOwner gives the bucket to another cluster.
func replaceOwner(s *scene) func() {
	s.awaitBase()
	restart := s.stopNodes(s.nodes...)
	require.NoError(s.t, os.RemoveAll(s.bucket.Path))
	require.NoError(s.t, repository.Acquire(s.t.Context(), s.bucket.Dir, 1))
	s.bucket.onPut.set(unavailable) // so the check at the start cannot see the owner
	restart()
	return nil
}

func ownBucket(t *testing.T, o *server.MemberOptions) {
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
}

// contestBucket writes the claim of another history.
func contestBucket(s *scene) func() {
	s.awaitBase()
	var cluster repository.Cluster
	require.NoError(s.t, cluster.UnmarshalText([]byte(s.nodes[0].member.Status().Cluster.ID)))
	require.NoError(s.t,
		repository.WriteClaim(s.t.Context(), s.bucket.Dir, cluster, repository.Claim{Writer: 1, Serial: 1}))
	return nil
}

func leadWithoutBucket(s *scene) func() {
	restart := s.stopNodes(s.nodes[0])
	s.nodes[0].options.Backup = replication.Backup{}
	restart()
	harness.Eventually(s.t, "a transfer", func() error { return succeeded(s.run("cluster transfer", "1")) })
	s.awaitOutput("doctor", "--bucket differs")
	return nil
}

// awaitText waits until doctor, status and the console's warnings have a text.
func (s *scene) awaitText(text string) {
	s.awaitOutput("doctor", text)
	s.awaitOutput("status", text)
	s.awaitWarning(text)
}

func (s *scene) awaitOutput(command, text string) {
	harness.Eventually(s.t, command+" prints "+text, func() error {
		if r := s.run(command); !strings.Contains(r.Stdout, text) {
			return errors.New(r.Stdout + r.Stderr)
		}
		return nil
	})
}

func (s *scene) awaitWarning(text string) {
	harness.Eventually(s.t, "the console shows "+text, func() error {
		page, err := s.get(s.nodes[0], "/v1/cluster")
		if err == nil && !strings.Contains(page[strings.LastIndex(page, `"warnings":`):], text) {
			return errors.New(page)
		}
		return err
	})
}

// Only the leader reports the upload. An outage delays erasure, and all signs of it end with it.
func TestBucketOutage(t *testing.T) {
	s := (&fault{nodes: 3, bucket: true, tune: func(t *testing.T, o *server.MemberOptions) {
		keepLong(t, o)
		shortDeadlines(t, o)
	}}).begin(t)
	s.awaitBase()
	_, followers := s.roles()
	for _, n := range followers {
		require.Contains(t, s.scrapeNode(n), "zue_bucket_failures_total{}")
		require.NotContains(t, s.scrapeNode(n), "zue_bucket_lag_seconds{}")
	}
	failUploads(s)
	_, err := s.dial(client.Options{}).Trim(t.Context(), 1)
	require.NoError(t, err)
	s.awaitText("503 SlowDown): check the bucket")
	require.Equal(t, 1, s.run("status", "--check").Code)
	s.awaitOutput("doctor", "cleaning waits for the upload to the bucket")

	s.bucket.onPut.set(available)
	s.awaitOutput("status", "has all records before global offset 1;")
	s.awaitOutput("doctor", "no problems")
	s.await("zue_bucket_failing", 0, 0)
	healthy := s.await("zue_bucket_lag", 0, 0)
	requireAlerts(t, healthy, healthy, 20)
}

func TestFirstBase(t *testing.T) {
	s := newScene(t, 1, "")
	s.useBucket()
	s.bucket.onManifest.set(func() error {
		<-t.Context().Done()
		return t.Context().Err()
	})
	s.start(s.nodes[0])
	s.awaitOutput("doctor", "the first base")
	s.awaitWarning("the first base")
	s.awaitOutput("status", "is waiting for a base backup")
	s.await("zue_bucket_needs_base_backup", 1, 1)
	require.NoError(t, succeeded(s.run("status", "--check")))
}
