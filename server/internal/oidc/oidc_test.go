package oidc

import (
	"crypto/x509"
	"encoding/base64"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/tests/harness/idp"
)

var discard = slog.New(slog.DiscardHandler)

func newProvider(t *testing.T, f *idp.Fake, dir string) *Provider {
	p := New(Options{Issuer: idp.Issuer, Audience: "zue", RolesClaim: "groups", AdminRole: "ops", Transport: f}, dir, discard)
	p.update(t.Context())
	return p
}

func verify(p *Provider, token string) error {
	_, err := p.Verify(token)
	return err
}

func TestInvalidTokens(t *testing.T) {
	f := idp.NewFake(t)
	p := newProvider(t, f, t.TempDir())
	with := func(claim string, value any) string { return f.Token(time.Hour, idp.Claims{claim: value}) }
	require.NoError(t, verify(p, with("aud", []string{"mail", "zue"})))
	require.NoError(t, verify(p, f.Sign(jose.SigningKey{Algorithm: jose.ES256, Key: f.Key.Load().Key}, time.Hour, nil)))
	ann, boss := strings.Split(with("sub", "ann"), "."), strings.Split(with("sub", "boss"), ".")
	none := base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`))
	public, err := x509.MarshalPKIXPublicKey(f.Key.Load().Public().Key)
	require.NoError(t, err)
	for _, c := range [][2]string{
		{"issuer", with("iss", idp.Issuer+"/")},
		{"audience", with("aud", "mail")},
		{"audience", with("aud", []string{})},
		{`"exp"`, with("exp", nil)},
		{"expired", with("exp", time.Now().Unix())},
		{"not valid before", with("nbf", time.Now().Add(time.Hour).Unix())},
		{"user name", with("sub", "")},
		{"user name", with("sub", "a\tb")},
		{"list of names", with("groups", []any{"a", 1})},
		{"too many groups", with("_claim_names", idp.Claims{"groups": "src1"})},
		{"not a JWT", ""},
		{"not a JWT", none + "." + ann[1] + "."},
		{"not a JWT", f.Sign(jose.SigningKey{Algorithm: jose.HS256, Key: public}, time.Hour, nil)},
		{"not signed", ann[0] + "." + boss[1] + "." + ann[2]},
		{"not signed", idp.NewFake(t).Token(time.Hour, nil)},
	} {
		assert.ErrorIs(t, verify(p, c[1]), errcode.Unauthenticated, c[0])
		assert.ErrorContains(t, verify(p, c[1]), c[0])
	}
	p.options.NameClaim = "email"
	require.ErrorContains(t, verify(p, with("email", "a@b")), "email_verified")
	require.NoError(t, verify(p, f.Token(time.Hour, idp.Claims{"email": "a@b", "email_verified": true})))
}

func TestRoles(t *testing.T) {
	f := idp.NewFake(t)
	p := newProvider(t, f, t.TempDir())
	token := f.Token(time.Hour, idp.Claims{
		"https://a.example/roles": []string{"zue-admin", "b"}, "realm": idp.Claims{"roles": "ops"},
	})
	for claim, want := range map[string][]string{
		"https://a.example/roles": {"oidc:zue-admin", "oidc:b"},
		"realm.roles":             {"oidc:ops", "zue-admin"},
		"missing":                 nil,
	} {
		p.options.RolesClaim = claim
		id, err := p.Verify(token)
		require.NoError(t, err)
		require.Equal(t, "oidc:ann", id.Name)
		require.Equal(t, want, id.Roles)
	}
}

func TestRotationAndOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, dir := idp.NewFake(t), t.TempDir()
		p := newProvider(t, f, dir)
		go p.Run(t.Context())
		synctest.Wait()
		old := f.Token(3*maxKeyAge, nil)
		f.Rotate()
		current := f.Token(3*maxKeyAge, nil)
		require.NoError(t, verify(p, old))
		time.Sleep(refreshInterval + time.Minute)
		require.ErrorIs(t, verify(p, old), ErrUnknownKey, "a withdrawn key")

		f.Down.Store(true)
		time.Sleep(time.Hour)
		require.NoError(t, verify(p, current))
		require.NoError(t, verify(newProvider(t, f, dir), current), "after a restart")
		require.Empty(t, New(Options{Issuer: "https://other.example"}, dir, discard).current.Load().Keys)
		require.ErrorIs(t, p.Refresh(t.Context()), errcode.Overloaded)
		time.Sleep(maxKeyAge)
		require.ErrorIs(t, verify(p, current), ErrUnknownKey)

		f.Down.Store(false)
		require.NoError(t, p.Refresh(t.Context()))
		require.NoError(t, verify(p, current))
	})
}

func TestFloodDoesNotReachProvider(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := idp.NewFake(t)
		p := newProvider(t, f, t.TempDir())
		go p.Run(t.Context())
		synctest.Wait()
		f.Requests.Store(0)
		began := time.Now()
		var flood sync.WaitGroup
		for range 500 {
			flood.Go(func() {
				for range 10 {
					assert.NoError(t, p.Refresh(t.Context()))
				}
			})
		}
		flood.Wait()
		require.EqualValues(t, 20, f.Requests.Load())
		require.Equal(t, 20*time.Second, time.Since(began))
	})
}

func TestUnsafeOptions(t *testing.T) {
	for want, o := range map[string]Options{
		"needs --oidc-issuer":      {Audience: "zue"},
		"with https":               {Issuer: "http://id.example", Audience: "zue"},
		"needs --oidc-audience":    {Issuer: idp.Issuer},
		"must differ":              {Issuer: idp.Issuer, Audience: "zue", ClientID: "zue"},
		"needs --oidc-roles-claim": {Issuer: idp.Issuer, Audience: "zue", AdminRole: "ops"},
	} {
		require.ErrorContains(t, o.Validate(), want)
	}
}
