package cli

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
)

var errNoKafka = errors.New("this command needs Kafka's protocol, which the server does not offer: " +
	"add kafka to its --protocols; a disaster recovery drill offers it only with --writable")

// DialKafka connects to Zue with Kafka's protocol. Only "consume --group" and the import commands need it.
func (a *App) DialKafka(ctx context.Context, s Server, more ...kgo.Opt) (*kgo.Client, error) {
	o := []kgo.Opt{
		kgo.SeedBrokers(s.Nodes...),
		kgo.ClientID("zue-client"),
		kgo.RequestRetries(3),
		kgo.RetryTimeout(a.Timeout),
	}
	attempt := a.AttemptTimeout()
	o = append(o, kgo.Dialer(a.Auth.kafkaDialer(attempt)), kgo.RequestTimeoutOverhead(attempt))
	c, err := a.Auth.dialKafka(ctx, append(o, more...)...)
	// A server with Kafka's protocol turned off responds in Zue's protocol, and franz-go misreads the length of that
	// response. The resulting error has no type to match.
	if err != nil && strings.Contains(err.Error(), "response size") {
		err = errNoKafka
	}
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", s.address(), err)
	}
	return c, nil
}

// kafkaDialer returns a dial function for franz-go that first checks that the node responds. The check is needed
// because the kernel accepts connections for a hung process, and franz-go looks for another coordinator only if dialing
// fails.
func (a *Auth) kafkaDialer(timeout time.Duration) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		options := client.Options{TLS: a.TLS, DialTimeout: timeout, StallTimeout: timeout, NoRetry: true}
		options.Token = a.Token // so that the probe fails if the token would cross the network without TLS
		probe, err := client.Dial(ctx, []string{address}, options)
		if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
			// Replace the error, because franz-go would mistake it for its own deadline.
			err = fmt.Errorf("%s does not respond", address)
		}
		if err != nil {
			return nil, &net.OpError{Op: "dial", Net: network, Err: err}
		}
		_ = probe.Close() // never fails
		dialer := &net.Dialer{Timeout: timeout}
		if a.TLS != nil {
			return (&tls.Dialer{NetDialer: dialer, Config: a.TLS}).DialContext(ctx, network, address)
		}
		return dialer.DialContext(ctx, network, address)
	}
}

// dialKafka returns a connected Kafka client, which is authenticated if a user is set. It tries SCRAM-SHA-256 and then
// SCRAM-SHA-512, because a user that was created with Kafka's tools may have only the latter.
func (a *Auth) dialKafka(ctx context.Context, o ...kgo.Opt) (c *kgo.Client, err error) {
	if a.Token != nil {
		o = append(o, kgo.SASL(oauth.Oauth(func(ctx context.Context) (oauth.Auth, error) {
			token, err := a.Token(ctx)
			return oauth.Auth{Token: token}, err
		})))
	}
	user := scram.Auth{User: a.User, Pass: a.Password}
	for _, mechanism := range []sasl.Mechanism{user.AsSha256Mechanism(), user.AsSha512Mechanism()} {
		all := o
		if a.User != "" {
			all = append(all, kgo.SASL(mechanism))
		}
		if c, err = kgo.NewClient(all...); err != nil {
			return nil, err
		}
		if err = c.Ping(ctx); err == nil {
			return c, nil
		}
		c.Close()
		if !errors.Is(err, kerr.SaslAuthenticationFailed) {
			break
		}
	}
	return nil, err
}
