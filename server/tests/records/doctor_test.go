package records_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

func TestDoctorReportsExpiringCertificates(t *testing.T) {
	t.Parallel()
	soon := time.Now().AddDate(0, 0, 5)
	for _, short := range []string{"cert.pem", "ca.pem", "client-ca.pem", "none"} {
		expiry := func(name string) time.Time {
			if name == short {
				return soon
			}
			return soon.AddDate(1, 0, 0)
		}
		ca, err := pki.NewCA(expiry("ca.pem"))
		require.NoError(t, err)
		clientCA, err := pki.NewCA(expiry("client-ca.pem"))
		require.NoError(t, err)
		own, err := pki.Issue(ca, pki.Request{Node: true, Expires: expiry("cert.pem")})
		require.NoError(t, err)
		dir := t.TempDir()
		file := func(name string, contents []byte) string {
			servertest.WriteFile(t, filepath.Join(dir, name), string(contents))
			return filepath.Join(dir, name)
		}
		st := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
			o.TLS = server.TLSOptions{
				CertFile: file("cert.pem", own.Cert), KeyFile: file("key.pem", own.Key),
				CAFile: file("ca.pem", ca.Cert), ClientCAFile: file("client-ca.pem", clientCA.Cert),
			}
		}).Nodes[0].Status()
		cluster := health.Cluster{Nodes: []health.Node{{ID: 1, Status: &st}}}
		problems := fmt.Sprint(cluster.Problems())
		if short == "none" {
			require.NotContains(t, problems, "certificate")
			continue
		}
		require.Contains(t, problems, filepath.Join(dir, short))
		require.Equal(t, soon.Unix(), st.Security.FirstExpiry.Unix())
	}
}

func TestDoctorDoesNotAskToStartAnOverloadedNode(t *testing.T) {
	n := health.Node{
		ID: 2, Err: &wire.Error{Code: wire.CodeOverloaded, Message: "this server has its maximum of 10 connections"},
	}
	require.Contains(t, n.NoResponse(), "maximum of 10 connections")
	require.NotContains(t, n.NoResponse(), "start it")
}

// failingBucket refuses uploads while down is set.
type failingBucket struct {
	bucket.Dir
	down atomic.Bool
}

// Put implements [bucket.Bucket].
func (b *failingBucket) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	if b.down.Load() {
		return io.ErrClosedPipe
	}
	return b.Dir.Put(ctx, key, size, write)
}

func TestDoctorDoesNotBlameBucketForDamagedLog(t *testing.T) {
	t.Parallel()
	b := &failingBucket{Dir: bucket.Dir{Path: t.TempDir()}}
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Backup = replication.Backup{Bucket: b, Interval: 100 * time.Millisecond}
	}).Leader()
	b.down.Store(true)
	n.Dial().Append(strings.Repeat("a", 1000))
	servertest.Damage(t, n.Dir)
	b.down.Store(false)
	var warnings string
	harness.Eventually(t, "a warning about the upload", func() error {
		warnings = fmt.Sprint(health.BucketWarnings(n.Status().Bucket))
		if !strings.Contains(warnings, "checksum") {
			return errors.New(warnings)
		}
		return nil
	})
	require.Contains(t, warnings, "the leader's own log is damaged")
	require.NotContains(t, warnings, "check the bucket")
}
