package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"
)

// Options configures a [Client]. The zero value selects the defaults.
type Options struct {
	// StallTimeout is how long the client waits for data on a connection while responses are due. After that, all
	// requests on the connection fail with [ErrStalled]. 0 means 30 s. To limit a single request, use its context.
	StallTimeout time.Duration

	// MaxInFlight is the maximum number of requests in flight on a connection; 0 means 8,192. Further requests wait.
	MaxInFlight int

	// MaxInFlightBytes is the maximum size of all requests in flight on a connection; 0 means 8 MiB. A larger request
	// is sent alone. Each connection keeps two buffers of up to this size.
	MaxInFlightBytes int

	// DialTimeout limits one attempt to connect to one address; 0 means 5 s. After 250 ms the client also tries the
	// next address. If that one is faster, the client connects to the slower one in the background, for a later retry.
	DialTimeout time.Duration

	// Backoff and MaxBackoff are the shortest and the longest pause before the client tries all addresses again; 0
	// means 50 ms and 2 s. Between these limits, a pause is 1/20 of the time since the first failure. Each pause is
	// shortened at random by up to a half, so that many clients do not reconnect at the same time.
	Backoff, MaxBackoff time.Duration

	// NoRetry disables retries: each request fails with its first error. The client still reconnects for the next
	// request, and sends it to the leader if a server has named one. It does not learn the addresses of other nodes.
	NoRetry bool

	// TLS is the configuration for encrypting all connections; nil means no TLS. If its ServerName is empty, each
	// node's certificate must match the host in that node's address. If it includes a user's client certificate, User
	// and Password are not needed. The client does not modify the configuration.
	TLS *tls.Config

	// User and Password authenticate each connection with SCRAM, which does not send the password. An empty User
	// disables this. To authenticate with a server's admin key instead, set Password to the key and User to
	// [api.KeyUser] of the key. Failed authentication is not retried, and its error wraps a *wire.Error with code
	// [wire.CodeUnauthenticated].
	User, Password string

	// Token returns a bearer token to use instead of User and Password: an access token from the cluster's identity
	// provider, or an API token. It needs TLS, except on loopback. The client calls Token for each new connection, and
	// again as a token nears its expiry, so Token should cache its result. It must be safe for concurrent use.
	Token func(ctx context.Context) (string, error)

	// Dial connects to an address. It must return when its context ends, and must be safe for concurrent use. nil means
	// TCP, with keep-alive probes that detect a dead machine after 8 s.
	Dial func(ctx context.Context, address string) (net.Conn, error)

	// fallbackDelay is the time after which the next address is tried, too, so that a machine that is down does not
	// delay the client by DialTimeout. Only tests set it.
	fallbackDelay time.Duration
}

const (
	defaultStallTimeout     = 30 * time.Second
	defaultMaxInFlight      = 8192
	defaultMaxInFlightBytes = 8 << 20
	defaultDialTimeout      = 5 * time.Second
	defaultFallbackDelay    = 250 * time.Millisecond
	defaultBackoff          = 50 * time.Millisecond
	defaultMaxBackoff       = 2 * time.Second
)

// Validate returns an error for each invalid field, joined.
func (o Options) Validate() error {
	var errs []error
	check := func(ok bool, name string, value any) {
		if !ok {
			errs = append(errs, fmt.Errorf("%s is %v: must not be negative", name, value))
		}
	}
	check(o.StallTimeout >= 0, "StallTimeout", o.StallTimeout)
	check(o.DialTimeout >= 0, "DialTimeout", o.DialTimeout)
	check(o.Backoff >= 0, "Backoff", o.Backoff)
	check(o.MaxBackoff >= 0, "MaxBackoff", o.MaxBackoff)
	check(o.MaxInFlight >= 0, "MaxInFlight", o.MaxInFlight)
	check(o.MaxInFlightBytes >= 0, "MaxInFlightBytes", o.MaxInFlightBytes)
	if (o.User == "") != (o.Password == "") {
		errs = append(errs, errors.New("only one of User and Password is set: set both or none"))
	}
	if o.User != "" && o.Token != nil {
		errs = append(errs, errors.New("both User and Token are set: set only one"))
	}
	return errors.Join(errs...)
}

func (o Options) withDefaults() Options {
	o.MaxInFlight = cmp.Or(o.MaxInFlight, defaultMaxInFlight)
	o.MaxInFlightBytes = cmp.Or(o.MaxInFlightBytes, defaultMaxInFlightBytes)
	o.StallTimeout = cmp.Or(o.StallTimeout, defaultStallTimeout)
	o.DialTimeout = cmp.Or(o.DialTimeout, defaultDialTimeout)
	o.fallbackDelay = cmp.Or(o.fallbackDelay, defaultFallbackDelay)
	o.Backoff = cmp.Or(o.Backoff, defaultBackoff)
	o.MaxBackoff = max(cmp.Or(o.MaxBackoff, defaultMaxBackoff), o.Backoff)
	return o
}
