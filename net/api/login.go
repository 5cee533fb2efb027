package api

import (
	"errors"
	"net"
	"net/url"
)

// LoginPath is the HTTP path at which a node returns its [LoginSettings], even to an unauthenticated client.
const LoginPath = "/login"

// LoginSettings tell the console and zue-client how people log in with the cluster's OpenID Connect provider. ClientID
// is empty if they cannot, and the endpoints are empty until the node has reached the provider.
type LoginSettings struct {
	Issuer                string `json:"issuer"`
	Audience              string `json:"audience"`
	ClientID              string `json:"client_id"`
	Scope                 string `json:"scope"`
	AuthorizationEndpoint string `json:"authorization_endpoint"`
	TokenEndpoint         string `json:"token_endpoint"`
}

// CheckProviderURL returns an error unless keys and secrets can safely be exchanged with an identity provider's URL.
func CheckProviderURL(text string) error {
	if u, err := url.Parse(text); err == nil && u.Host != "" {
		loopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
		if u.Scheme == "https" || u.Scheme == "http" && loopback {
			return nil
		}
	}
	return errors.New("must be a URL with https, or with http and a loopback address")
}
