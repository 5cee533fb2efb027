package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// runDev starts dev, calls use when the cluster is ready, stops dev, and returns its output.
func runDev(t *testing.T, use func(), args ...string) string {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	r, w := io.Pipe()
	var stderr bytes.Buffer
	code := make(chan int, 1)
	go func() {
		code <- run(ctx, append([]string{"dev"}, args...), w, &stderr)
		_ = w.Close()
	}()
	var out strings.Builder
	for lines := bufio.NewScanner(r); lines.Scan(); {
		out.WriteString(lines.Text() + "\n")
		if strings.HasPrefix(lines.Text(), "Ctrl-C") {
			use()
			stop()
		}
	}
	require.Zero(t, <-code, stderr.String())
	return out.String()
}

func TestDev(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	t.Setenv("BUILD_WORKING_DIRECTORY", "")
	port := harness.FreePorts(t, 3)[0]
	out := runDev(t, func() {
		c, err := client.Dial(t.Context(), []string{net.JoinHostPort("127.0.0.1", strconv.Itoa(port+2))},
			client.Options{})
		require.NoError(t, err)
		defer c.Close()
		offset, err := c.Append(t.Context(), nil, []byte("mine"))
		require.NoError(t, err)
		require.EqualValues(t, 1, offset)
		require.NoError(t, new(dev).readAt(t.Context(), net.JoinHostPort("127.0.0.1", strconv.Itoa(port+1)), 1, "mine"))
	}, "--port", strconv.Itoa(port))
	require.Contains(t, out, "Appended a record at offset 0.")
	require.Contains(t, out, "Read it from every node.")
	require.Equal(t, 1, strings.Count(out, "  leader "))
	require.Equal(t, 2, strings.Count(out, "  follower "))
	require.Contains(t, out, "zue-client append 127.0.0.1 "+strconv.Itoa(port)+" user-17")
	left, err := os.ReadDir(os.Getenv("TMPDIR"))
	require.NoError(t, err)
	require.Empty(t, left, "dev must remove its data")
}

func TestDevSuggestsAClientThatTheUserHas(t *testing.T) {
	t.Setenv("BUILD_WORKING_DIRECTORY", "")
	require.Equal(t, "zue-client", clientCommand("/usr/bin/zue-server"))
	require.Equal(t, "go run ./client/zue-client", clientCommand("/tmp/go-build123/b001/exe/zue-server"))
	require.Equal(t, "go run ./client/zue-client", clientCommand("/home/ann/.cache/go-build/3f/3f12-d/zue-server"))
	t.Setenv("BUILD_WORKING_DIRECTORY", "/home/ann/zue")
	require.Equal(t, "tools/bazel run //client:zue-client --", clientCommand("zue-server"))
}

func TestDevKeepsItsDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "cluster")
	port := strconv.Itoa(harness.FreePorts(t, 1)[0])
	require.Contains(t, runDev(t, func() {}, "--port", port, "--dir", dir, "--nodes", "1"),
		"Appended a record at offset 0.")
	require.Contains(t, runDev(t, func() {}, "--dir", dir), "Appended a record at offset 1.",
		"dev must use the existing cluster.conf")

	var stdout, stderr bytes.Buffer
	require.Equal(t, exitFailed, run(t.Context(), []string{"dev", "--dir", dir, "--nodes", "2"}, &stdout, &stderr))
	require.Contains(t, stderr.String(), "has 1 node: omit --nodes")
}

// The nodes work although they cannot resolve the host that clients get, as in a container. The image's variables have
// no effect.
func TestDevListensOnAllAddresses(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has 127.0.0.2")
	}
	for name, value := range map[string]string{"ZUE_PORT": "1", "ZUE_DATA_DIR": "/nowhere", "ZUE_LISTEN": "192.0.2.1"} {
		t.Setenv(name, value)
	}
	for host, flags := range map[string][]string{"127.0.0.1": nil, "zue.invalid": {"--advertise", "zue.invalid"}} {
		ports := harness.FreePorts(t, 3)
		var want []string
		for _, port := range ports {
			want = append(want, net.JoinHostPort(host, strconv.Itoa(port)))
		}
		out := runDev(t, func() {
			for _, port := range ports {
				require.ElementsMatch(t, want, brokersAt(t, net.JoinHostPort("127.0.0.2", strconv.Itoa(port))))
			}
		}, append(flags, "--listen", "0.0.0.0", "--port", strconv.Itoa(ports[0]))...)
		require.Contains(t, out, "Open http://"+want[0])
		require.Contains(t, out, "anyone who can connect")
	}
	port := strconv.Itoa(harness.FreePorts(t, 3)[0])
	require.Contains(t, runDev(t, func() {}, "--tls", "--advertise", "zue.invalid", "--port", port),
		"Read it from every node.")
}

// brokersAt returns the addresses that a node gives Kafka's clients.
func brokersAt(t *testing.T, address string) (brokers []string) {
	kafka, err := kgo.NewClient(kgo.SeedBrokers(address))
	require.NoError(t, err)
	defer kafka.Close()
	metadata, err := kmsg.NewPtrMetadataRequest().RequestWith(t.Context(), kafka.SeedBrokers()[0])
	require.NoError(t, err)
	for _, b := range metadata.Brokers {
		brokers = append(brokers, net.JoinHostPort(b.Host, strconv.Itoa(int(b.Port))))
	}
	return brokers
}

func TestDevFaults(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	var stdout, stderr bytes.Buffer
	require.Equal(t, exitUsage, run(t.Context(), []string{"dev", "--nodes", "10", "--port", "-1", "--listen", "0.0.0.0:9001", "--advertise", "0.0.0.0", "--sync", "often", "--log-level", "all"}, &stdout, &stderr))
	for _, flag := range []string{
		"--nodes 10", "--port -1", "--listen 0.0.0.0:9001", "--advertise 0.0.0.0", "--sync often", "--log-level all",
	} {
		require.Contains(t, stderr.String(), flag+": ")
	}
	stderr.Reset()
	require.Equal(t, exitUsage, run(t.Context(), []string{"dev", "9001"}, &stdout, &stderr))
	require.Contains(t, stderr.String(), "takes no arguments")

	l := harness.Listen(t)
	defer l.Close()
	stderr.Reset()
	port := strconv.Itoa(l.Addr().(*net.TCPAddr).Port)
	require.Equal(t, exitFailed, run(t.Context(), []string{"dev", "--nodes", "1", "--port", port}, &stdout, &stderr))
	require.Contains(t, stderr.String(), "stop the program that uses port "+port+", or choose another port with --port")
	require.Equal(t, exitFailed,
		run(t.Context(), []string{"dev", "--listen", "192.0.2.1", "--port", "0"}, &stdout, &stderr))
	require.Contains(t, stderr.String(), "set --listen to an address of this machine")
	left, err := os.ReadDir(os.Getenv("TMPDIR"))
	require.NoError(t, err)
	require.Empty(t, left)
}

// The demo's consumers use Kafka's protocol, and so need their own TLS, routes and authentication.
func TestDevDemo(t *testing.T) {
	dir := t.TempDir()
	port := strconv.Itoa(harness.FreePorts(t, 1)[0])
	out := runDev(t, func() {
		ca, err := os.ReadFile(filepath.Join(dir, "ca.pem"))
		require.NoError(t, err)
		options := client.Options{TLS: &tls.Config{RootCAs: x509.NewCertPool()}, NoRetry: true}
		options.TLS.RootCAs.AppendCertsFromPEM(ca)
		c, err := client.Dial(t.Context(), []string{"127.0.0.1:" + port}, options)
		require.NoError(t, err)
		defer c.Close()
		require.Eventually(t, func() bool {
			g, err := c.Group(t.Context(), "mailer")
			return err == nil && len(g.Members) == 1
		}, time.Minute, 20*time.Millisecond)
	}, "--demo", "--nodes", "1", "--tls", "--advertise", "zue.invalid", "--port", port, "--dir", dir)
	require.Contains(t, out, "zue-client group redrive mailer")

	// Without its state, the demo must take its own topics for those of a user.
	require.NoError(t, os.Remove(filepath.Join(dir, "demo.json")))
	var stdout, stderr bytes.Buffer
	require.Equal(t, exitFailed, run(t.Context(), []string{"dev", "--demo", "--tls", "--dir", dir}, &stdout, &stderr))
	require.Contains(t, stderr.String(), `--demo: the cluster already has topic "orders", `)
}
