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
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
)

var errNoKafka = errors.New("this command needs Kafka's protocol, which the server does not offer: add kafka to its --protocols")

// DialKafka connects with Kafka's protocol, which only the member of a group and an import need.
func (a *App) DialKafka(ctx context.Context, s Server, more ...kgo.Opt) (*kgo.Client, error) {
	o := []kgo.Opt{kgo.SeedBrokers(s.Nodes...), kgo.ClientID("zue-client"), kgo.RequestRetries(3), kgo.RetryTimeout(a.Timeout)}
	attempt := a.AttemptTimeout()
	o = append(o, kgo.Dialer(a.Login.kafkaDialer(attempt)), kgo.RequestTimeoutOverhead(attempt))
	c, err := a.Login.dialKafka(ctx, append(o, more...)...)
	// Without Kafka's protocol, the server refuses the first request in its own, whose length Kafka's client misreads. That error has no type.
	if err != nil && strings.Contains(err.Error(), "response size") {
		err = errNoKafka
	}
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", s.address(), err)
	}
	return c, nil
}

// kafkaDialer returns a dialler that first checks that the node answers. The kernel accepts connections for a process that hangs, and
// the Kafka client looks for another coordinator only if dialling fails.
func (l *Login) kafkaDialer(timeout time.Duration) func(ctx context.Context, network, address string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		probe, err := client.Dial(ctx, []string{address}, client.Options{TLS: l.TLS, DialTimeout: timeout, StallTimeout: timeout, NoRetry: true})
		if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil { // the Kafka client would take it for its own deadline
			err = fmt.Errorf("%s does not answer", address)
		}
		if err != nil {
			return nil, &net.OpError{Op: "dial", Net: network, Err: err}
		}
		_ = probe.Close() // never fails
		dialer := &net.Dialer{Timeout: timeout}
		if l.TLS != nil {
			return (&tls.Dialer{NetDialer: dialer, Config: l.TLS}).DialContext(ctx, network, address)
		}
		return dialer.DialContext(ctx, network, address)
	}
}

// dialKafka returns a Kafka client that has logged in. A user of Kafka's tools may have only the second mechanism.
func (l *Login) dialKafka(ctx context.Context, o ...kgo.Opt) (c *kgo.Client, err error) {
	user := scram.Auth{User: l.User, Pass: l.Password}
	for _, mechanism := range []sasl.Mechanism{user.AsSha256Mechanism(), user.AsSha512Mechanism()} {
		all := o
		if l.User != "" {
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
