package offline

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/harness/s3mock"
	"github.com/zue-log/zue/tests/harness/tiered"
)

func mustOpen(t *testing.T, url string) bucket.Bucket {
	b, err := location.Open(t.Context(), url, location.DefaultFileMode)
	require.NoError(t, err)
	return b
}

// The bucket and the prefix have the same names at both providers.
func TestMoveToAnotherProvider(t *testing.T) {
	oldProvider, newProvider := s3mock.Start(t, "old-key"), s3mock.Start(t, "new-key")
	profiles := filepath.Join(t.TempDir(), "credentials")
	require.NoError(t, os.WriteFile(profiles, []byte("[old]\naws_access_key_id = old-key\naws_secret_access_key = secret\n"+
		"[new]\naws_access_key_id = new-key\naws_secret_access_key = secret\nendpoint_url = "+newProvider.URL), 0o600))
	for i, move := range []struct {
		environment *s3mock.Server
		from, to    string // the options
	}{
		{oldProvider, "", "?profile=new"},
		{newProvider, "?endpoint=" + oldProvider.URL + "&profile=old", ""},
	} {
		name := fmt.Sprintf("s3://backups/zue-%d", i)
		from, to := name+move.from, name+move.to
		oldProvider.SetEnvironment(t)
		o := server.MemberOptions{Dir: t.TempDir(), Storage: storage.Options{SegmentBytes: 1 << 20}}
		o.Backup.Bucket = mustOpen(t, name)
		member.Stop(t, tiered.Start(t, o, 1))

		move.environment.SetEnvironment(t)
		t.Setenv("AWS_SHARED_CREDENTIALS_FILE", profiles)
		o.Backup.Bucket, o.Backup.FormerBuckets = mustOpen(t, to), []bucket.Bucket{mustOpen(t, from)}
		o.Backup.Interval = 100 * time.Millisecond
		s := connectTo(t, member.Start(t, o), o.Dir)
		s.upload("after the move")
		harness.Eventually(t, "the copy", func() error {
			st, err := s.Status(t.Context())
			if err == nil && (st.Bucket.Tier.ObjectsToCopy > 0 || st.Bucket.Location != to) {
				return fmt.Errorf("%+v", st.Bucket)
			}
			return err
		})
		s.stop()
		require.Contains(t, succeeds(t, "verify", to, "--json"), `"tiered":{"objects":1,`)
		require.NotContains(t, succeeds(t, "verify", o.Dir, "--former-bucket", from+","+from), "still needed")
		if move.from != "" {
			require.Contains(t, succeeds(t, "restore", from, t.TempDir()), "--former-bucket '"+from+"'\n")
		}
	}
}

func TestCommandsWaitForTheBucket(t *testing.T) {
	provider := s3mock.Start(t, "key")
	provider.SetEnvironment(t)
	o := server.MemberOptions{Storage: storage.Options{SegmentBytes: 1 << 20}}
	o.Backup.Bucket = mustOpen(t, "s3://backups/zue")
	member.Stop(t, tiered.Start(t, o, 1))
	for _, args := range [][]string{{"restore", "s3://backups/zue", t.TempDir()}, {"verify", "s3://backups/zue"}} {
		var stderr bytes.Buffer
		require.Zero(t, run(t.Context(), args, io.Discard, provider.RecoverOnMessage(&stderr)), "%s", &stderr)
		require.Regexp(t, "^zue-server: waiting for the bucket, .*: 503 SlowDown", stderr.String())
	}
}
