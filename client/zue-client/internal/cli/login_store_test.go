package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/oauth2"
)

func TestFailedRenewalIsNoExpiredLogin(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	t.Cleanup(http.DefaultClient.CloseIdleConnections)
	for _, c := range []struct {
		status                  int
		contentType, body, want string
	}{
		{http.StatusServiceUnavailable, "application/json", `{"error":"busy"}`, "the identity provider has failed"},
		{http.StatusOK, "text/html", "<html>", "the identity provider has failed"},
		{http.StatusBadRequest, "application/json", `{"error":"invalid_grant"}`, "the login has expired"},
	} {
		provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", c.contentType)
			w.WriteHeader(c.status)
			_, _ = io.WriteString(w, c.body)
		}))
		defer provider.Close()
		file := loginFile(filepath.Join(t.TempDir(), "login.json"))
		login := savedLogin{TokenURL: provider.URL, Token: oauth2.Token{RefreshToken: "r"}}
		login.Token.Expiry = login.Token.Expiry.AddDate(2000, 0, 0)
		require.NoError(t, file.save(&login))
		_, err := file.token(t.Context())
		require.ErrorContains(t, err, c.want)
	}
}
