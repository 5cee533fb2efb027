package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/tests/harness"
)

// tryStart runs a command line of the server, which stops as soon as it has started. It returns the error message, or
// "" after a success.
func tryStart(t *testing.T, line string) string {
	ctx, stop := context.WithCancel(t.Context())
	stop()
	var output harness.Output
	if run(ctx, strings.Fields(line), new(bytes.Buffer), &output) != 0 {
		return output.String()
	}
	require.NotContains(t, output.String(), "unknown file")
	return ""
}

func TestTLSStaysRequired(t *testing.T) {
	t.Parallel()
	ca, err := pki.NewCA(time.Now().Add(time.Hour))
	require.NoError(t, err)
	p, err := pki.Issue(ca, pki.Request{Hosts: []string{"localhost"}, Expires: time.Now().Add(time.Hour)})
	require.NoError(t, err)
	plain := "0 " + t.TempDir()
	secure := plain + " --tls-cert " + write(t, "cert", string(p.Cert)) + " --tls-key " + write(t, "key", string(p.Key))
	for _, byName := range []string{plain + " --tls off", secure + " --tls optional"} {
		require.Empty(t, tryStart(t, secure))
		require.Contains(t, tryStart(t, plain), "--tls off")
		require.Empty(t, tryStart(t, byName))
		require.Empty(t, tryStart(t, plain))
	}
	require.Contains(t, tryStart(t, secure+" --tls off"), "--tls off: leave out --tls-cert")

	dev := "--nodes 1 --port " + strconv.Itoa(harness.FreePorts(t, 1)[0]) + " --dir " + t.TempDir()
	runDev(t, func() {}, strings.Fields(dev+" --tls")...)
	require.Contains(t, fails(t, strings.Fields("dev "+dev)...), "--tls=false")
	runDev(t, func() {}, strings.Fields(dev+" --tls=false")...)
}

func TestVolumeIsNotMounted(t *testing.T) {
	backup, volume := t.TempDir(), t.TempDir()
	require.Empty(t, tryStart(t, "0 "+backup))
	t.Setenv("LIBMOUNT_FSTAB", write(t, "fstab", "/dev/sdz "+volume+" ext4 nofail 0 2\n"))
	dir := filepath.Join(volume, "zue")
	for _, line := range []string{
		"0 " + dir,
		"0 " + volume,
		"0 " + dir + " --join 2",
		"0 " + t.TempDir() + " --bucket file://" + dir,
		"dev --port 0 --dir " + dir,
		"restore " + backup + " " + dir,
		"salvage " + dir,
	} {
		require.Contains(t, tryStart(t, line), volume+" is not mounted", line)
	}
	created, err := os.ReadDir(volume)
	require.NoError(t, err)
	require.Empty(t, created)
}

func TestSecretInLocationIsNotPrinted(t *testing.T) {
	for _, location := range []string{
		"s3://key:hidden@name/prefix",
		"s3://key:hid/hidden@name",
		"s3://name?key=hidden",
		"https://hidden",
		"file://hidden/dir",
		"s3://key:hidden",
	} {
		for _, args := range [][]string{
			{"verify", "backup", "--bucket", location}, {"verify", "backup", "--former-bucket", location},
			{"verify", location}, {"restore", location, t.TempDir()}, {"restore", "backup", location}, {"0", t.TempDir(), "--bucket", location},
			{"0", t.TempDir(), "--bucket", location, "--bucket-keep", "0s"},
			{"0", t.TempDir(), "--bucket", "file://" + t.TempDir(), "--former-bucket", location},
		} {
			var output bytes.Buffer
			require.Equal(t, exitUsage, run(t.Context(), args, &output, &output), "%s", &output)
			require.Contains(t, output.String(), ": must ")
			require.NotContains(t, output.String(), "hidden")
		}
	}
}
