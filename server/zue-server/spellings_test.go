package main

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/tests/harness/spelling"
)

func TestSpellingsInFlagsAndVariables(t *testing.T) {
	spelling.CheckFlags(t, command(io.Discard))

	cmd := new(cobra.Command)
	new(config).flags(cmd.Flags())
	program.UseGrammar(cmd)
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		kind, want := spelling.OfFlag(t, f)
		kind.Check(t, envVariable(f.Name), want, func(text string) (string, error) {
			t.Setenv(envVariable(f.Name), text)
			_, err := applyEnvironment(cmd.Flags(), nil)
			return f.Value.String(), err
		})
		t.Setenv(envVariable(f.Name), "")
	})
}

func TestSpellingsInArgumentsAndFiles(t *testing.T) {
	spelling.Integer.Check(t, "<port>", "1500", func(text string) (string, error) {
		var c config
		err := c.readArguments([]string{text, "data"}, "")
		return fmt.Sprint(c.port), err
	})
	never, err := configured(t, "0 d --retention-age=1h --retention-age=never --retention-size=forever --scrub-interval=never")
	require.NoError(t, err)
	assert.Zero(t, never.member.RetentionAge)
	assert.Zero(t, never.member.RetentionBytes)
	assert.Negative(t, never.member.Server.ScrubInterval)
	spelling.Duration.Check(t, "--sync", "interval=36m0s", func(text string) (string, error) {
		policy, err := parseSync("interval=" + text)
		return policy.String(), err
	})
	for _, c := range []struct {
		kind       spelling.Kind
		line, want string
	}{
		{spelling.Integer, "node %s h 2 follower", "ID:1500 "},
		{spelling.Integer, "node 2 h %s follower", "Port:1500 "},
		{spelling.Integer, "max_lag %s", "MaxLag:1500 "},
		{spelling.Integer, "timeout %s", " Timeout:1.5s "},
		{spelling.Duration, "timeout %s", " Timeout:36m0s "},
		{spelling.Duration, "heartbeat %s", "Heartbeat:36m0s "},
		{spelling.Duration, "election_timeout %s", "ElectionTimeout:36m0s"},
	} {
		c.kind.Check(t, "cluster.conf: "+c.line, c.want, func(text string) (string, error) {
			parsed, err := conf.Parse("f", fmt.Appendf(nil, "node 1 h 1 leader\n"+c.line, text))
			return fmt.Sprintf("%+v", parsed), err
		})
	}
	for _, c := range []struct {
		kind          spelling.Kind
		setting, want string
	}{
		{spelling.Integer, "partitions", "Partitions:1500 "},
		{spelling.Integer, "flush.messages", "flush.messages:1500]"},
		{spelling.Size, "retention.bytes", "retention.bytes:1536000000]"},
		{spelling.Duration, "retention.ms", "retention.ms:2160000]"},
	} {
		c.kind.Check(t, "topics file: "+c.setting, c.want, func(text string) (string, error) {
			topics, err := parseTopics("f", []byte("t "+c.setting+"="+text))
			return fmt.Sprintf("%+v", topics), err
		})
	}
}

func TestSavedFiles(t *testing.T) {
	ca, err := pki.NewCA(time.Now().Add(time.Hour))
	require.NoError(t, err)
	node, err := pki.Issue(ca, pki.Request{Hosts: []string{"localhost"}, Node: true, Expires: time.Now().Add(time.Hour)})
	require.NoError(t, err)
	for format := range spelling.Saved("") {
		file := func(text string) string { return write(t, "file", string(spelling.Saved(text)[format])) }
		secret := file("geheim\n")
		c, err := configured(t, strings.Join([]string{
			"9001 data", file("node 1 localhost 9001 leader\ntimeout 3s\n"), "1",
			"--topics-file", file("orders retention.ms=3d cleanup.policy=\n"),
			"--admin-password-file", file("Größe 12345\n"), "--cluster-secret-file", secret,
			"--oidc-issuer https://localhost --oidc-audience zue --oidc-ca", file(string(ca.Cert)),
		}, " "))
		require.NoError(t, err, format)
		assert.Equal(t, 3*time.Second, c.member.Conf.Timeout, format)
		assert.Equal(t, server.Setup{Admin: "admin", AdminPassword: "Größe 12345", Topics: []server.Topic{
			{Name: "orders", Settings: map[string]string{"retention.ms": "259200000"}},
		}}, c.member.Setup, format)
		secrets, err := server.ReadSecrets(secret)
		require.NoError(t, err)
		assert.Equal(t, []string{"geheim"}, secrets, format)
		assert.True(t, isNodeCertificate(file(string(node.Cert)), file(string(node.Key))), format)
	}
}
