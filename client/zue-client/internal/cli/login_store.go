package cli

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"github.com/zue-log/zue/internal/program"
)

// savedLogin is what "zue-client login" saves for later commands.
type savedLogin struct {
	TokenURL string `json:"token_url"`
	ClientID string `json:"client_id"`
	// SecretFile and Scope are set only for a program's client credentials. Audience is the value of --audience.
	SecretFile string `json:"secret_file,omitempty"`
	Scope      string `json:"scope,omitempty"`
	Audience   string `json:"audience,omitempty"`

	Token   oauth2.Token `json:"token"`
	RenewAt time.Time    `json:"renew_at"`
}

// loginFile is the path of a savedLogin.
type loginFile string

// loginFileOf derives the file's name from the cluster's addresses, so that a token is never sent to another cluster.
func loginFileOf(s Server) (loginFile, error) {
	dir, err := profilesDir()
	hash := sha256.Sum256([]byte(strings.Join(slices.Sorted(slices.Values(s.Nodes)), ",")))
	return loginFile(filepath.Join(dir, fmt.Sprintf("login-%x.json", hash[:16]))), err
}

// useLogin makes the client authenticate with the saved login for s, if there is one and it has no other credentials.
func (a *Auth) useLogin(s Server) {
	file, err := loginFileOf(s)
	if err != nil || a.HasCredentials() {
		return
	}
	if _, err := os.Stat(string(file)); err == nil {
		a.Token = file.token
	}
}

// save writes the file, and schedules the renewal for half of the token's remaining time. The caller holds the lock of
// the profiles.
func (f loginFile) save(l *savedLogin) error {
	l.RenewAt = time.Now().Add(time.Until(l.Token.Expiry) / 2)
	if l.Token.Expiry.IsZero() { // the provider has not said how long the token lasts
		l.RenewAt = time.Now().Add(time.Minute)
	}
	content, err := json.Marshal(l)
	if err != nil {
		return err
	}
	dir, name := filepath.Split(string(f))
	return (&profiles{dir: dir}).write(name, content)
}

// token returns the saved access token, after renewing it if that is due.
func (f loginFile) token(ctx context.Context) (string, error) {
	// A refresh token may work only once, so two commands must not use it at the same time.
	lock, err := lockProfiles()
	if err != nil {
		return "", err
	}
	defer lock.Close()
	var l savedLogin
	if content, err := os.ReadFile(string(f)); err != nil || json.Unmarshal(content, &l) != nil {
		return "", fmt.Errorf(`cannot read %s: run "zue-client login" again`, f)
	}
	if time.Now().Before(l.RenewAt) {
		return l.Token.AccessToken, nil
	}
	// While the provider is down, the old token works until it expires.
	if renewed, err := l.requestToken(ctx); err == nil {
		l.Token = *renewed
	} else if !l.Token.Valid() {
		return "", l.explainRenewal(err)
	}
	return l.Token.AccessToken, f.save(&l)
}

// explainRenewal adds advice to the error of a renewal. A new login does not help while the provider is down.
func (l *savedLogin) explainRenewal(err error) error {
	response, responded := errors.AsType[*oauth2.RetrieveError](err)
	refused := responded && response.ErrorCode != "" && response.Response.StatusCode < http.StatusTooManyRequests
	_, secretUnreadable := errors.AsType[*os.PathError](err)
	cannotRenew := l.SecretFile == "" && l.Token.RefreshToken == ""
	if refused || secretUnreadable || cannotRenew {
		return fmt.Errorf(`the login has expired: %w; run "zue-client login" again`, err)
	}
	return fmt.Errorf("the identity provider has failed to renew the login (%.300w): try again later", err)
}

// publicClient returns the configuration for a person's login, which has no client secret.
func (l *savedLogin) publicClient() *oauth2.Config {
	endpoint := oauth2.Endpoint{TokenURL: l.TokenURL, AuthStyle: oauth2.AuthStyleInParams}
	return &oauth2.Config{ClientID: l.ClientID, Endpoint: endpoint}
}

// requestToken gets a new token from the provider, with the client credentials or else with the refresh token.
func (l *savedLogin) requestToken(ctx context.Context) (*oauth2.Token, error) {
	// If the command ended in the middle of the request, the old refresh token would be spent and the new one lost.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), DefaultTimeout/2)
	defer cancel()
	if l.SecretFile == "" {
		return l.publicClient().TokenSource(ctx, &oauth2.Token{RefreshToken: l.Token.RefreshToken}).Token()
	}
	secret, err := program.FirstLine(l.SecretFile, "\r\n")
	if err != nil {
		return nil, err
	}
	config := clientcredentials.Config{
		TokenURL: l.TokenURL, ClientID: l.ClientID, ClientSecret: secret, Scopes: strings.Fields(l.Scope),
	}
	if l.Audience != "" {
		config.EndpointParams = url.Values{"audience": {l.Audience}}
	}
	return config.Token(ctx)
}
