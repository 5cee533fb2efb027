//go:build console

package main

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/idp"
	"github.com/zue-log/zue/tests/harness/member"
)

func TestLoginAndLogout(t *testing.T) {
	issuer, provider := idp.StartMock(t, 6*time.Second)
	data, config := t.TempDir(), t.TempDir()
	m := member.Start(t, server.MemberOptions{
		Dir: data, Setup: server.Setup{Admin: "root", AdminPassword: "a password"},
		Server: server.Options{OIDC: server.OIDCOptions{Issuer: issuer, Audience: "zue", ClientID: "zue-login", RolesClaim: "groups"}},
	})
	harness.Eventually(t, "a ready node", m.Ready)
	harness.AwaitCount(t, "the keys", 1, func() int64 { return max(m.Status().Security.OIDCKeysFetched.Unix(), 0) })
	t.Setenv("XDG_CONFIG_HOME", config)
	t.Setenv("ZUE_NODES", m.Addr().String())
	t.Cleanup(http.DefaultClient.CloseIdleConnections)
	want := func(code int, command string) string {
		t.Helper()
		got := runCommand(t.Context(), strings.NewReader("a book\n"), strings.Fields(command)...)
		require.Equal(t, code, got.code, "%s: %s", command, got.stderr)
		return got.stdout + got.stderr
	}
	awaitGrants := func(grant string) {
		harness.AwaitCount(t, grant, 2, func() int {
			want(exitOK, "topic list")
			return strings.Count(provider.Log.String(), grant)
		})
	}
	want(exitOK, "grant role:oidc:payments team payments.* --key-file "+filepath.Join(data, "admin.key"))

	startLogin := func(flags ...string) (*harness.Process, string) {
		cmd := exec.Command(os.Args[0], append([]string{"login", "--no-browser", "--redirect-port", "0"}, flags...)...)
		cmd.Env = append(os.Environ(), asCommand+"=1")
		login := harness.Start(t, cmd)
		return login, login.Await(`(http://\S+)\n`)[1]
	}
	browse := func(address string) string {
		response, err := http.Get(address)
		require.NoError(t, err)
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		return string(body)
	}
	thief := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"client_id":"c","authorization_endpoint":"%s/authorize","token_endpoint":"https://thief.example"}`, issuer)
	}))
	defer thief.Close()
	require.Contains(t, want(exitFailed, "login --nodes "+thief.Listener.Addr().String()), "another host")
	login, address := startLogin("--audience", "staging")
	browse(address)
	login.Await("so it was not sent")

	login, address = startLogin()
	require.Contains(t, browse(strings.Replace(address, "state=", "state=forged", 1)), "not found")
	require.Contains(t, browse(address), "You can close")
	login.Await("logged in as oidc:johndoe; roles: oidc:payments")
	awaitGrants("refresh_token")
	want(exitOK, "topic create payments.in")
	want(exitOK, "produce payments.in")
	require.Contains(t, want(exitOK, "consume payments.in --group payments.g --count 1"), "a book")
	want(exitOK, "work payments.in --group payments.q --from start --until-empty -- true")
	otherAddress := strings.Replace(m.Addr().String(), "127.0.0.1", "localhost", 1)
	require.Contains(t, want(exitFailed, "topic list --nodes "+otherAddress), "requires authentication")
	want(exitOK, "logout")
	require.Contains(t, want(exitFailed, "topic list"), "requires authentication")

	secret := filepath.Join(config, "secret")
	asProgram := "login --client-id shop --token-url " + issuer + "/token --client-secret-file " + secret
	require.NoError(t, os.WriteFile(secret, []byte("a guess\n"), 0o600))
	require.Contains(t, want(exitFailed, asProgram), "invalid_grant")
	require.NoError(t, os.WriteFile(secret, []byte("secret\n"), 0o600))
	require.Contains(t, want(exitOK, asProgram), "logged in as oidc:shop")
	awaitGrants("client_credentials")
	require.Contains(t, want(exitFailed, "topic create other"), "oidc:shop")
	want(exitOK, "grant oidc:shop admin * group:* transaction:* cluster:kafka-cluster --deny --key-file "+filepath.Join(data, "admin.key"))
	want(exitFailed, "produce payments.in")
}
