package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"

	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/usertext"
)

// oidcFlags declares the flags for single sign-on.
func (c *config) oidcFlags(f *pflag.FlagSet) {
	o := &c.member.Server.OIDC
	f.StringVar(&o.Issuer, "oidc-issuer", "", "`URL` of an OpenID Connect provider; turns single sign-on on")
	f.StringVar(&o.Audience, "oidc-audience", "", "`name` of this cluster in the claim aud of the provider's tokens")
	f.StringVar(&o.NameClaim, "oidc-name-claim", "sub", "`claim` with the user's name")
	f.StringVar(&o.RolesClaim, "oidc-roles-claim", "",
		"`claim` with the user's roles, such as groups or realm_access.roles")
	f.StringVar(&o.AdminRole, "oidc-admin-role", "", "`role` in --oidc-roles-claim that makes a user an administrator")
	f.StringVar(&o.ClientID, "oidc-client-id", "", "`id` of the public client for the console and \"zue-client login\"")
	f.StringVar(&o.Scope, "oidc-scope", "openid", "`scopes` that --oidc-client-id asks for, separated by spaces")
	f.StringVar(&c.oidcCAFile, "oidc-ca", "",
		"`file` with the CAs that sign the provider's certificate (default those of the system)")
}

// readOIDC validates the flags for single sign-on, and loads the provider's CAs.
func (c *config) readOIDC() error {
	o := &c.member.Server.OIDC
	if c.oidcCAFile != "" {
		b, err := usertext.ReadFile(program.FromCaller(c.oidcCAFile))
		if err != nil {
			return fmt.Errorf("--oidc-ca: %w", err)
		}
		roots := x509.NewCertPool()
		if !roots.AppendCertsFromPEM(b) {
			return fmt.Errorf("--oidc-ca %s: has no certificate in PEM format", c.oidcCAFile)
		}
		o.Transport = &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: &tls.Config{RootCAs: roots}}
	}
	return o.Validate()
}
