package main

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

// dialKafka connects with Kafka's protocol, which only the member of a group and an import need.
func (a *app) dialKafka(ctx context.Context, s server, more ...kgo.Opt) (*kgo.Client, error) {
	o := []kgo.Opt{kgo.SeedBrokers(s.nodes...), kgo.ClientID("zue-client"), kgo.RequestRetries(3), kgo.RetryTimeout(a.timeout)}
	attempt := a.attemptTimeout()
	o = append(o, kgo.Dialer(a.login.kafkaDialer(attempt)), kgo.RequestTimeoutOverhead(attempt))
	c, err := a.login.dialKafka(ctx, append(o, more...)...)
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
func (l *login) kafkaDialer(timeout time.Duration) func(ctx context.Context, network, address string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		probe, err := client.Dial(ctx, []string{address}, client.Options{TLS: l.tls, DialTimeout: timeout, StallTimeout: timeout, NoRetry: true})
		if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil { // the Kafka client would take it for its own deadline
			err = fmt.Errorf("%s does not answer", address)
		}
		if err != nil {
			return nil, &net.OpError{Op: "dial", Net: network, Err: err}
		}
		_ = probe.Close() // never fails
		dialer := &net.Dialer{Timeout: timeout}
		if l.tls != nil {
			return (&tls.Dialer{NetDialer: dialer, Config: l.tls}).DialContext(ctx, network, address)
		}
		return dialer.DialContext(ctx, network, address)
	}
}

// dialKafka returns a Kafka client that has logged in. A user of Kafka's tools may have only the second mechanism.
func (l *login) dialKafka(ctx context.Context, o ...kgo.Opt) (c *kgo.Client, err error) {
	user := scram.Auth{User: l.user, Pass: l.password}
	for _, mechanism := range []sasl.Mechanism{user.AsSha256Mechanism(), user.AsSha512Mechanism()} {
		all := o
		if l.user != "" {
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
