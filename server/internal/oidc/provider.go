// Package oidc verifies the access tokens of an OpenID Connect provider, and keeps the provider's public keys current.
// docs/internals/single-sign-on.md has the design.
package oidc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// KeysFile is the file in the data directory with the provider's public keys. With it, a node can restart while the
	// provider is down.
	KeysFile = "oidc-keys.json"

	// A node fetches the keys every refreshInterval, or every retryInterval while that fails. A token with an unknown
	// key makes it fetch them earlier, but only minInterval after the previous fetch.
	refreshInterval = 5 * time.Minute
	retryInterval   = 15 * time.Second
	minInterval     = 2 * time.Second
	fetchTimeout    = 5 * time.Second
	// maxKeyAge keeps an attacker who can block the provider from using a withdrawn key forever.
	maxKeyAge        = 24 * time.Hour
	maxDocumentBytes = 1 << 20
)

// errUnavailable is retriable, because the token may well be valid.
var errUnavailable = errcode.New(errcode.Overloaded,
	"this node cannot get the token's key from the identity provider: retry, or try another node; "+
		"if that persists, the node's log output has the cause, such as a wrong --oidc-issuer")

// Options configure single sign-on. The zero value turns it off.
type Options struct {
	// Issuer is the provider's URL. A token must have it as its claim "iss", and must have Audience in its claim "aud".
	// docs/guides/identity-providers.md has the exceptions for AD FS and Cognito.
	Issuer, Audience string
	// NameClaim has the user's name; the default is "sub". RolesClaim has its roles; by default, tokens give no roles.
	// Each is the name of a claim, or a path such as "realm_access.roles".
	NameClaim, RolesClaim string
	// AdminRole is the value in RolesClaim that makes a user an administrator. Default: none.
	AdminRole string
	// ClientID is the public client with which people log in, and Scope is what it asks for. Default: people cannot log
	// in with the provider.
	ClientID, Scope string
	// Transport sends the requests to the provider. Default: [http.DefaultTransport].
	Transport http.RoundTripper
}

// Validate returns an error if the options are incomplete or unsafe.
func (o *Options) Validate() error {
	if o.Issuer == "" {
		if cmp.Or(o.Audience, o.RolesClaim, o.AdminRole, o.ClientID) != "" {
			return errors.New("single sign-on needs --oidc-issuer")
		}
		return nil
	}
	switch err := api.CheckProviderURL(o.Issuer); {
	case err != nil:
		return fmt.Errorf("--oidc-issuer %s: %w", o.Issuer, err)
	case o.Audience == "":
		return errors.New("--oidc-issuer needs --oidc-audience, or the tokens for all other services would be valid")
	case o.Audience == o.ClientID:
		return fmt.Errorf("--oidc-audience %s: must differ from --oidc-client-id, or ID tokens would be valid",
			o.Audience)
	case o.AdminRole != "" && o.RolesClaim == "":
		return errors.New("--oidc-admin-role needs --oidc-roles-claim")
	}
	return nil
}

// discovery is the part of a provider's discovery document that Zue uses.
type discovery struct {
	Issuer                string `json:"issuer"`
	AuthorizationEndpoint string `json:"authorization_endpoint"`
	TokenEndpoint         string `json:"token_endpoint"`
	KeysURL               string `json:"jwks_uri"`
	// AccessTokenIssuer is the claim "iss" of access tokens in AD FS, where only ID tokens have Issuer.
	AccessTokenIssuer string `json:"access_token_issuer,omitempty"`
}

// snapshot is the immutable result of a successful fetch, and the content of KeysFile.
type snapshot struct {
	discovery
	Keys      []jose.JSONWebKey `json:"keys"`
	FetchedAt time.Time         `json:"fetched_at"`

	skipped map[string]error // why a key is not in Keys, by its id
}

// Provider is a node's view of the identity provider. Its methods may be called concurrently, except Run.
type Provider struct {
	options Options
	path    string // of KeysFile
	logger  *slog.Logger

	current  atomic.Pointer[snapshot]
	warning  atomic.Pointer[string] // why the last fetch has failed; nil: it has not
	failures atomic.Uint64
	// nextFetch offers a channel that is closed after the next fetch. Receiving the channel starts that fetch.
	nextFetch chan chan struct{}
}

// New returns a provider with the keys that were saved in the data directory dir. The options must be valid.
func New(o Options, dir string, logger *slog.Logger) *Provider {
	o.NameClaim = cmp.Or(o.NameClaim, "sub")
	p := &Provider{options: o, path: filepath.Join(dir, KeysFile), logger: logger, nextFetch: make(chan chan struct{})}
	saved := new(snapshot)
	if b, err := os.ReadFile(p.path); err != nil || json.Unmarshal(b, saved) != nil {
		saved = new(snapshot) // the file is only a cache
	} else if saved.Issuer != o.Issuer {
		logger.Warn("the OIDC issuer has changed: its users and roles get the ACLs of those with the same names",
			"old", saved.Issuer, "new", o.Issuer)
		saved = new(snapshot)
	}
	p.current.Store(saved)
	return p
}

// Run keeps the keys current until ctx ends. Nothing else sends requests to the provider, so clients cannot flood it.
func (p *Provider) Run(ctx context.Context) {
	interval := p.update(ctx)
	for limit.Sleep(ctx, minInterval) == nil {
		done := make(chan struct{})
		select {
		case p.nextFetch <- done:
		case <-time.After(interval):
		case <-ctx.Done():
			return
		}
		// One fetch serves all clients that are waiting.
		for waiting := true; waiting; {
			select {
			case p.nextFetch <- done:
			default:
				waiting = false
			}
		}
		interval = p.update(ctx)
		close(done)
	}
}

// Refresh waits for a fetch of the keys that begins after the call. The error is a retriable [errcode.Error].
func (p *Provider) Refresh(ctx context.Context) error {
	select {
	case done := <-p.nextFetch:
		select {
		case <-done:
			if p.warning.Load() == nil {
				return nil
			}
		case <-ctx.Done():
		}
	case <-ctx.Done():
	}
	return errUnavailable
}

// update replaces the keys if it can fetch them, and returns the time until the next regular fetch.
func (p *Provider) update(ctx context.Context) time.Duration {
	fetched, err := p.fetch(ctx)
	if err != nil {
		p.failures.Add(1)
		warning := fmt.Sprintf("cannot fetch the keys of the identity provider: %v", err)
		if p.warning.Swap(&warning) == nil && ctx.Err() == nil {
			p.logger.Warn(warning)
		}
		return retryInterval
	}
	p.logSkippedKeys(ctx, fetched)
	p.current.Store(fetched)
	if p.warning.Swap(nil) != nil {
		p.logger.Info("the identity provider is available again")
	}
	b, _ := json.Marshal(fetched) // the keys were parsed from JSON
	// A failed write leaves an invalid file, which is better than one that still has a withdrawn key.
	if err := os.WriteFile(p.path, b, 0o600); err != nil {
		p.logger.Warn("cannot save the keys of the identity provider", "err", err)
	}
	return refreshInterval
}

// logSkippedKeys omits the keys that the previous fetch has skipped too, because clients can cause frequent fetches.
func (p *Provider) logSkippedKeys(ctx context.Context, fetched *snapshot) {
	logged := p.current.Load().skipped
	for id, reason := range fetched.skipped {
		if logged[id] != nil {
			continue
		}
		level := slog.LevelWarn
		if errors.Is(reason, errEncryptionKey) {
			level = slog.LevelInfo // Keycloak has one by default
		}
		p.logger.Log(ctx, level, "skipping a key of the identity provider", "kid", id, "reason", reason)
	}
}

// fetch downloads the provider's discovery document and its public keys.
func (p *Provider) fetch(ctx context.Context) (*snapshot, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	s := &snapshot{FetchedAt: time.Now(), skipped: map[string]error{}}
	discoveryURL := strings.TrimSuffix(p.options.Issuer, "/") + "/.well-known/openid-configuration"
	if err := p.get(ctx, discoveryURL, &s.discovery); err != nil {
		return nil, fmt.Errorf("%s: %w", discoveryURL, err)
	}
	if s.Issuer != p.options.Issuer {
		return nil, fmt.Errorf("the provider calls itself %.200q: set --oidc-issuer to exactly that", s.Issuer)
	}
	var set struct{ Keys []json.RawMessage }
	if err := p.get(ctx, s.KeysURL, &set); err != nil {
		return nil, fmt.Errorf("jwks_uri %.200q: %w", s.KeysURL, err)
	}
	if set.Keys == nil {
		return nil, fmt.Errorf("jwks_uri %.200q: the response is not a key set", s.KeysURL)
	}
	for _, text := range set.Keys {
		// RFC 7517 asks us to skip the keys that we do not understand.
		if id, key, err := parseSigningKey(text); err != nil {
			s.skipped[id] = err
		} else {
			s.Keys = append(s.Keys, key)
		}
	}
	return s, nil
}

var errEncryptionKey = errors.New("it is for encryption")

// parseSigningKey parses a JSON Web Key. It returns the key's id even with an error.
func parseSigningKey(text []byte) (id string, key jose.JSONWebKey, err error) {
	var members map[string]any
	if err := json.Unmarshal(text, &members); err != nil {
		return "", key, err
	}
	id, _ = members["kid"].(string)
	if members["use"] == "enc" {
		return id, key, errEncryptionKey
	}
	// A key is trusted because the provider publishes it, so a fault in its certificate must not invalidate it.
	for _, name := range []string{"x5c", "x5t", "x5t#S256", "x5u"} {
		delete(members, name)
	}
	text, _ = json.Marshal(members) // the members were parsed from JSON
	if err := key.UnmarshalJSON(text); err != nil {
		return id, key, err
	}
	if !key.IsPublic() {
		return id, key, errors.New("it is not a public key, so anyone could sign with it")
	}
	return id, key, nil
}

// get downloads a JSON document. It follows no redirects, which could lead to a URL without TLS.
func (p *Provider) get(ctx context.Context, url string, document any) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err := cmp.Or(err, api.CheckProviderURL(url)); err != nil {
		return err
	}
	request.Close = true // an idle connection would outlive the server
	response, err := cmp.Or(p.options.Transport, http.DefaultTransport).RoundTrip(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d", response.StatusCode)
	}
	if err := json.NewDecoder(io.LimitReader(response.Body, maxDocumentBytes)).Decode(document); err != nil {
		return fmt.Errorf("the response is not the expected JSON document (%w)", err)
	}
	return nil
}

// LoginSettings returns what people need in order to log in. p may be nil.
func (p *Provider) LoginSettings() api.LoginSettings {
	if p == nil || p.options.ClientID == "" {
		return api.LoginSettings{}
	}
	o, s := &p.options, p.current.Load()
	settings := api.LoginSettings{Issuer: o.Issuer, Audience: o.Audience, ClientID: o.ClientID, Scope: o.Scope}
	if api.CheckProviderURL(s.AuthorizationEndpoint) == nil && api.CheckProviderURL(s.TokenEndpoint) == nil {
		settings.AuthorizationEndpoint, settings.TokenEndpoint = s.AuthorizationEndpoint, s.TokenEndpoint
	}
	return settings
}

// Stats describes how a node gets the provider's keys.
type Stats struct {
	KeysFetched   time.Time // when it last got them, or zero
	FetchFailures uint64    // since the start
}

// Stats returns the current statistics.
func (p *Provider) Stats() Stats {
	return Stats{KeysFetched: p.current.Load().FetchedAt.UTC(), FetchFailures: p.failures.Load()}
}

// Describe adds the state of the keys to a status, and the settings that must be the same on all nodes.
func (p *Provider) Describe(st *api.Status) {
	st.Host.Settings["oidc-issuer"] = p.options.Issuer
	st.Host.Settings["oidc-audience"] = p.options.Audience
	st.Host.Settings["oidc-name-claim"] = p.options.NameClaim
	st.Host.Settings["oidc-roles-claim"] = p.options.RolesClaim
	st.Host.Settings["oidc-admin-role"] = p.options.AdminRole
	st.Host.Settings["oidc-client-id"] = p.options.ClientID
	stats := p.Stats()
	st.Security.OIDCKeysFetched, st.Security.OIDCFetchFailures = stats.KeysFetched, stats.FetchFailures
	if warning := p.warning.Load(); warning != nil {
		st.Warnings = append(st.Warnings, *warning+"; check --oidc-issuer, the provider and the network")
	}
	if s := p.current.Load(); !s.FetchedAt.IsZero() && len(s.Keys) == 0 {
		st.Warnings = append(st.Warnings, "the identity provider has no usable signing key: see the node's log output")
	}
}
