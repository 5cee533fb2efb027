//go:build console

package page

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/idp"
	"github.com/zue-log/zue/tests/harness/member"
)

func TestProviderFailsToRenew(t *testing.T) {
	type response struct {
		status int
		body   string
	}
	var renewal atomic.Pointer[response]
	keys := idp.NewFake(t)
	provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Access-Control-Allow-Origin", "*")
		if self := "http://" + r.Host; r.URL.Path != "/token" {
			_ = json.NewEncoder(w).Encode(map[string]any{
				"issuer": self, "jwks_uri": self, "authorization_endpoint": self, "token_endpoint": self + "/token",
				"keys": []any{keys.Key.Load().Public()},
			})
			return
		}
		next := renewal.Load()
		w.WriteHeader(next.status)
		_, _ = io.WriteString(w, next.body)
	}))
	t.Cleanup(provider.Close)
	token := keys.Token(time.Hour, idp.Claims{"iss": provider.URL})
	granted := &response{http.StatusOK, fmt.Sprintf(`{"access_token":%q}`, token)}
	m := member.Start(t, server.MemberOptions{
		Setup: server.Setup{Admin: "root", AdminPassword: password},
		Server: server.Options{OIDC: server.OIDCOptions{
			Issuer: provider.URL, Audience: "zue", ClientID: "zue-login", RolesClaim: "groups", AdminRole: "payments",
		}},
	})
	harness.Eventually(t, "a ready node", m.Ready)
	harness.AwaitCount(t, "the keys", 1, func() int64 { return max(m.Status().Security.OIDCKeysFetched.Unix(), 0) })
	b := newBrowser(t, m.Addr().String(), "")
	b.see("#sso")
	setToken := func(token string) {
		evaluate[string](b, `sessionStorage.tokens = JSON.stringify({ access_token: %s, refresh_token: "r" })`, token)
	}
	expired := keys.Token(-time.Hour, idp.Claims{"iss": provider.URL})
	setToken(token)
	b.reload()
	b.click("Roles")
	b.click("Create a role")
	b.fill("dialog [name=principal]", "support")
	b.fill("dialog [name=pattern]", "tickets")
	b.check("read")

	for _, failure := range []response{
		{http.StatusServiceUnavailable, `{"error":"temporarily_unavailable"}`},
		{http.StatusOK, "<html>Maintenance</html>"},
		{http.StatusForbidden, "<html>Blocked</html>"},
		{http.StatusOK, "{}"},
	} {
		renewal.Store(&failure)
		setToken(expired)
		b.see("#headline", "the identity provider has failed")
		b.click("Add")
		b.see("dialog .problem", "the identity provider has failed")
		require.NotRegexp(t, "Unexpected|may have been applied", evaluate[string](b, `document.body.innerText`))
		renewal.Store(granted)
		b.see("#headline", "One server")
	}
	b.click("Add")
	b.see("#acls", "tickets")

	renewal.Store(&response{http.StatusBadRequest, `{"error":"invalid_grant"}`})
	setToken(expired)
	b.see("#login .problem", "invalid_grant")
}

func TestProxyRespondsWithHTML(t *testing.T) {
	var status atomic.Int32
	b := startCluster(t).browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if status.Load() == 0 {
			next.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Content-Type", "text/html")
		w.WriteHeader(int(status.Load()))
		_, _ = io.WriteString(w, "<html>Please log in to the proxy</html>")
	})
	status.Store(http.StatusOK)
	b.see("#headline", "a web page instead of data")
	status.Store(http.StatusUnauthorized)
	b.logIn("root", password)
	b.see("#login .problem", "responded with 401")
}

// A poll can learn that the session has ended before the response to the change arrives.
func TestChangeOwnPassword(t *testing.T) {
	release := make(chan struct{})
	b := startCluster(t).browseThrough(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if !strings.Contains(r.URL.Path, "/password") {
			next.ServeHTTP(w, r)
			return
		}
		held := httptest.NewRecorder()
		next.ServeHTTP(held, r)
		select {
		case <-release:
		case <-r.Context().Done():
		}
		w.WriteHeader(held.Code)
		_, _ = held.Body.WriteTo(w)
	})
	b.open("users/root")
	b.click("Change the password")
	b.fill("dialog [name=password]", "a new password")
	b.fill("dialog [name=repeated]", "a new password")
	b.fill("dialog [name=ownPassword]", password)
	b.click("Change")
	b.see("#login")
	close(release)
	b.see("#login .good", "Changed the password of root", "Log in with the new one")
	b.seeNo("#login .problem")
	b.checkLayout("own-password")
	b.logIn("root", "a new password")
	b.see("#roles", "zue-admin")
}
