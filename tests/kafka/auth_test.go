package kafka

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	kafkago "github.com/segmentio/kafka-go"
	kafkagoplain "github.com/segmentio/kafka-go/sasl/plain"
	kafkagoscram "github.com/segmentio/kafka-go/sasl/scram"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/tests/harness"
)

// authConfig says how a client connects and authenticates.
type authConfig struct {
	server, caFile            string
	tls                       *tls.Config
	mechanism, user, password string
}

// TestAuthentication authenticates over TLS with each client and mechanism. The clients must report why the server has
// refused them.
func TestAuthentication(t *testing.T) {
	t.Parallel()
	shared, admin := startSecured(t)
	for _, tested := range clients {
		t.Run(tested.name, func(t *testing.T) {
			t.Parallel()
			tested.skipIfMissing(t)
			l, topic := shared, tested.name
			l.user = tested.name
			admin(t, "topic create", topic)
			admin(t, "user add", l.user)
			admin(t, "grant", l.user, "write", topic)
			for _, l.mechanism = range []string{"SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"} {
				require.NoError(t, tested.client.produceAs(oneCall(t), &l, topic), l.mechanism)
				wrong := l
				wrong.password = "a guess"
				ctx := oneCall(t)
				refused := tested.client.produceAs(ctx, &wrong, topic)
				require.NoError(t, ctx.Err(), "the client must give up by itself: %v", refused)
				require.Error(t, refused, l.mechanism)
				if !tested.terse {
					require.Regexp(t, "wrong user name or password|SASL Authentication failed", refused, l.mechanism)
				}
			}
			if !tested.terse {
				require.Regexp(t, "(?i)topic.authorization.failed|not authorized",
					tested.client.produceAs(oneCall(t), &l, "default"))
			}
			require.Equal(t, "v\nv\nv\n", admin(t, "consume", topic))
		})
	}
}

// startSecured starts a server with TLS and users. admin runs a command of zue-client, and returns its output.
func startSecured(t *testing.T) (l authConfig, admin func(t *testing.T, command string, args ...string) string) {
	dir, port := t.TempDir(), strconv.Itoa(harness.FreePorts(t, 1)[0])
	harness.Start(t, exec.Command(harness.Server, "dev", "--tls", "--nodes", "1", "--dir", dir, "--port", port)).Await("Ctrl-C stops")
	l = authConfig{
		server:   "127.0.0.1:" + port,
		caFile:   filepath.Join(dir, "ca.pem"),
		tls:      &tls.Config{RootCAs: x509.NewCertPool()},
		password: "a password",
	}
	ca, err := os.ReadFile(l.caFile)
	require.NoError(t, err)
	l.tls.RootCAs.AppendCertsFromPEM(ca)
	admin = func(t *testing.T, command string, args ...string) string {
		first := harness.ClientArgs(command, l.server, "--tls-ca", l.caFile, "--key-file", filepath.Join(dir, "secret"))
		r := harness.RunClient(t, strings.NewReader(l.password), append(first, args...)...)
		require.Zero(t, r.Code, r.Stderr)
		return r.Stdout + r.Stderr
	}
	admin(t, "user add", "root")
	return l, admin
}

func (franz) produceAs(ctx context.Context, l *authConfig, topic string) error {
	user := scram.Auth{User: l.user, Pass: l.password}
	mechanism := user.AsSha256Mechanism()
	switch l.mechanism {
	case "SCRAM-SHA-512":
		mechanism = user.AsSha512Mechanism()
	case "PLAIN":
		mechanism = plain.Auth{User: l.user, Pass: l.password}.AsMechanism()
	}
	cl, err := kgo.NewClient(kgo.SeedBrokers(l.server), kgo.DialTLSConfig(l.tls), kgo.SASL(mechanism))
	if err != nil {
		return err
	}
	defer cl.Close()
	if err := cl.Ping(ctx); err != nil {
		return err
	}
	return cl.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: []byte("v")}).FirstErr()
}

func (segmentio) produceAs(ctx context.Context, l *authConfig, topic string) error {
	hash := kafkagoscram.SHA256
	if l.mechanism == "SCRAM-SHA-512" {
		hash = kafkagoscram.SHA512
	}
	mechanism, err := kafkagoscram.Mechanism(hash, l.user, l.password)
	if err != nil {
		return err
	}
	if l.mechanism == "PLAIN" {
		mechanism = kafkagoplain.Mechanism{Username: l.user, Password: l.password}
	}
	transport := &kafkago.Transport{TLS: l.tls, SASL: mechanism, MetadataTopics: []string{topic}}
	defer transport.CloseIdleConnections()
	w := &kafkago.Writer{
		Addr:         kafkago.TCP(l.server),
		Topic:        topic,
		Transport:    transport,
		RequiredAcks: kafkago.RequireAll,
		BatchSize:    1,
	}
	defer w.Close()
	return w.WriteMessages(ctx, kafkago.Message{Value: []byte("v")})
}

// librdkafka returns the settings of docs/guides/security.md.
func (l *authConfig) librdkafka() map[string]string {
	return map[string]string{
		"bootstrap.servers": l.server, "security.protocol": "SASL_SSL", "ssl.ca.location": l.caFile,
		"sasl.mechanism": l.mechanism, "sasl.username": l.user, "sasl.password": l.password,
	}
}

func (kcat) produceAs(ctx context.Context, l *authConfig, topic string) error {
	cmd, out := runKcat(ctx, []string{l.server}, "-P", "-t", topic)
	for name, value := range l.librdkafka() {
		cmd.Args = append(cmd.Args, "-X", fmt.Sprint(name, "=", value))
	}
	cmd.Stdin = strings.NewReader("v\n")
	return runWithOutput(cmd, out)
}

func runWithOutput(cmd *exec.Cmd, out *harness.Output) error {
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}
