package topics

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
)

// kafkaSource holds the --from flags, which say how to connect to the Kafka cluster of an import. They are independent
// of the settings for connecting to Zue.
type kafkaSource struct {
	cli.Profile
	mechanism string
}

func (s *kafkaSource) flags(f *pflag.FlagSet) {
	f.StringSliceVar(&s.Nodes, "from", nil, "`host:port,...` of one or more brokers of the source")
	f.BoolVar(&s.TLS, "from-tls", false, "use TLS for the source, and trust the system's certificate authorities")
	f.StringVar(&s.CAFile, "from-tls-ca", "", "use TLS for the source, and trust the CA certificates in this `file`")
	f.StringVar(&s.CertFile, "from-tls-cert", "", "use TLS for the source, with the client certificate in this `file`")
	f.StringVar(&s.CertKeyFile, "from-tls-key", "", "`file` with the private key of --from-tls-cert")
	f.StringVar(&s.User, "from-user", "", "user `name` for SASL authentication to the source")
	f.StringVar(&s.PasswordFile, "from-password-file", "",
		"`file` with the password of --from-user (default: ask on the terminal)")
	f.StringVar(&s.mechanism, "from-mechanism", "SCRAM-SHA-256",
		"SASL `mechanism` for the source: SCRAM-SHA-256, SCRAM-SHA-512 or PLAIN")
}

// dial connects to the source Kafka cluster, and authenticates if --from-user is set.
func (s *kafkaSource) dial(ctx context.Context, brokers []string, timeout time.Duration) (*kgo.Client, error) {
	if len(brokers) == 0 {
		return nil, program.Usagef("missing: --from")
	}
	var auth cli.Auth
	if err := auth.Read(ctx, s.Profile); err != nil {
		// The message names flags such as --tls-ca, but those for the source are called --from-tls-ca and so on.
		return nil, program.Usagef("%s", strings.ReplaceAll(err.Error(), "--", "--from-"))
	}
	user := scram.Auth{User: auth.User, Pass: auth.Password}
	mechanism := map[string]sasl.Mechanism{
		"SCRAM-SHA-256": user.AsSha256Mechanism(),
		"SCRAM-SHA-512": user.AsSha512Mechanism(),
		"PLAIN":         plain.Auth{User: auth.User, Pass: auth.Password}.AsMechanism(),
	}[strings.ToUpper(s.mechanism)]
	if mechanism == nil {
		return nil, program.Usagef("--from-mechanism %s: must be SCRAM-SHA-256, SCRAM-SHA-512 or PLAIN", s.mechanism)
	}
	o := []kgo.Opt{
		kgo.SeedBrokers(brokers...),
		kgo.ClientID("zue-import"),
		kgo.DisableClientMetrics(),
		kgo.RequestTimeoutOverhead(timeout),
		kgo.RequestRetries(3),
	}
	if auth.TLS != nil {
		o = append(o, kgo.DialTLSConfig(auth.TLS))
	}
	if auth.User != "" {
		o = append(o, kgo.SASL(mechanism))
	}
	c, err := kgo.NewClient(o...)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := c.Ping(ctx); err != nil {
		c.Close()
		if errors.Is(err, kerr.IllegalSaslState) {
			err = errors.New("this listener has no SASL: leave out --from-user")
		}
		// The error is not wrapped, because it would then get hints about the flags for Zue.
		message := fmt.Sprintf("connect to the source at %s: %v", strings.Join(brokers, ","), err)
		if sourceMayBeDown(err) {
			return nil, unreachableError(message)
		}
		return nil, errors.New(message)
	}
	return c, nil
}
