package integration

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
)

func TestAcceptLossOfBundle(t *testing.T) {
	t.Parallel()
	bucket := t.TempDir()
	s := startServer(t, t.TempDir(), "--bucket", "file://"+bucket, "--bucket-interval", "1s")
	s.client("topic create", "clicks", "storage=direct")
	producer := s.kafka()
	for _, value := range []string{"first", "second", "third"} {
		record := &kgo.Record{Topic: "clicks", Value: []byte(value)}
		require.NoError(t, producer.ProduceSync(t.Context(), record).FirstErr())
	}
	// These two lose nothing, so there is nothing to accept: an aborted batch, and the checksum at the end of a bundle.
	aborting := s.kafka(kgo.TransactionalID("aborting"))
	require.NoError(t, aborting.BeginTransaction())
	require.NoError(t, aborting.ProduceSync(t.Context(), &kgo.Record{Topic: "clicks", Value: []byte("aborted")}).FirstErr())
	require.NoError(t, aborting.EndTransaction(t.Context(), kgo.TryAbort))
	s.Stop()
	bundles, err := filepath.Glob(filepath.Join(bucket, "direct/*/*/*"))
	require.NoError(t, err)
	for _, path := range bundles {
		switch data, _ := os.ReadFile(path); {
		case bytes.Contains(data, []byte("second")), bytes.Contains(data, []byte("aborted")):
			require.NoError(t, os.Remove(path))
		case bytes.Contains(data, []byte("third")):
			data[len(data)-2] ^= 1
			require.NoError(t, os.WriteFile(path, data, 0o600))
		}
	}

	const lost = `offsets 1 to 1 of topic "clicks", partition 0`
	out, err := exec.Command(harness.Server, "verify", s.Dir).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), lost)
	require.Contains(t, string(out), "zue-client topic accept-loss clicks\n")

	s.listen()
	s.await("an object is missing", "consume", "clicks", "--timeout", "1s")
	s.await(`(?s)offsets 1 to 1 of topic.*zue-client\s+topic\s+accept-loss`, "doctor")

	const listed = "clicks/0 has lost offsets 1 to 1\n"
	require.Equal(t, listed+"would give up 1 record of clicks\n", s.client("topic accept-loss", "clicks", "--dry-run"))
	s.await(listed+".*missing: --yes", "topic accept-loss", "clicks")
	require.Equal(t, listed+"gave up 1 record of clicks, which consumers now skip\n",
		s.client("topic accept-loss", "clicks", "--yes"))
	require.Contains(t, s.client("topic accept-loss", "clicks"), "found no records of clicks to give up")
	require.Equal(t, "first\nthird\n", s.client("consume", "clicks"))
	s.Stop()
	runServer(t, "verify", s.Dir)
	runServer(t, "verify", bucket)
}
