package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"

	"github.com/spf13/pflag"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/scram"
	"golang.org/x/term"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
)

// login says how the program encrypts its connections and logs in. No flag takes a password, because other users of the
// machine can see the arguments.
type login struct {
	useTLS                              bool
	caFile, user, passwordFile, keyFile string
	certFile, certKeyFile               string

	// Set by readLogin.
	tls      *tls.Config
	password string
}

func (l *login) flags(f *pflag.FlagSet) {
	f.BoolVar(&l.useTLS, "tls", false, "use TLS, and trust the authorities of this machine")
	f.StringVar(&l.caFile, "tls-ca", "", "use TLS, and trust the authorities in this `file` (default $ZUE_TLS_CA)")
	f.StringVar(&l.certFile, "tls-cert", "", "use TLS, and log in with the certificate in this `file` (default $ZUE_TLS_CERT)")
	f.StringVar(&l.certKeyFile, "tls-key", "", "`file` with the private key of the certificate (default $ZUE_TLS_KEY)")
	f.StringVar(&l.user, "user", "", "log in with this `name` (default $ZUE_USER)")
	f.StringVar(&l.passwordFile, "password-file", "", "`file` with the password (default $ZUE_PASSWORD_FILE, or ask on the terminal)")
	f.StringVar(&l.keyFile, "key-file", "", "log in as an administrator with this `file`: admin.key in the server's data directory, or the cluster's secret")
}

// readLogin reads the files that the flags name, and asks for the password if necessary.
func (a *app) readLogin(ctx context.Context) (err error) {
	l := &a.login
	if err := l.readAuthorities(); err != nil {
		return err
	}
	if err := l.readCertificate(); err != nil {
		return err
	}
	if l.keyFile != "" {
		if l.user != "" || l.passwordFile != "" {
			return program.Usagef("--key-file replaces --user and --password-file: leave them out")
		}
		l.password, err = program.FirstLine(l.keyFile, " \t\r\n")
		l.user = wire.KeyUser(l.password)
		return err
	}
	l.user = cmp.Or(l.user, os.Getenv("ZUE_USER"))
	switch file := cmp.Or(l.passwordFile, os.Getenv("ZUE_PASSWORD_FILE")); {
	case l.user == "" && l.passwordFile != "":
		return program.Usagef("--password-file needs --user")
	case l.user == "":
	case file != "":
		l.password, err = program.FirstLine(file, "\r\n")
	default:
		l.password, err = askPassword(ctx, "Password of "+l.user)
	}
	return err
}

func (l *login) readAuthorities() error {
	file := cmp.Or(l.caFile, os.Getenv("ZUE_TLS_CA"))
	if file == "" {
		if l.useTLS {
			l.tls = &tls.Config{}
		}
		return nil
	}
	b, err := os.ReadFile(program.FromCaller(file))
	if err != nil {
		return fmt.Errorf("--tls-ca: %w", err)
	}
	if l.tls = (&tls.Config{RootCAs: x509.NewCertPool()}); !l.tls.RootCAs.AppendCertsFromPEM(b) {
		return fmt.Errorf("--tls-ca %s: has no certificate in PEM format", file)
	}
	return nil
}

func (l *login) readCertificate() error {
	cert, key := cmp.Or(l.certFile, os.Getenv("ZUE_TLS_CERT")), cmp.Or(l.certKeyFile, os.Getenv("ZUE_TLS_KEY"))
	if (cert == "") != (key == "") {
		return program.Usagef("--tls-cert and --tls-key need each other")
	}
	if cert == "" {
		return nil
	}
	pair, err := tls.LoadX509KeyPair(program.FromCaller(cert), program.FromCaller(key))
	if err != nil {
		return fmt.Errorf("--tls-cert %s with --tls-key %s: %w", cert, key, err)
	}
	l.tls = cmp.Or(l.tls, &tls.Config{})
	l.tls.Certificates = []tls.Certificate{pair}
	return nil
}

// askPassword reads a password from the terminal without showing it. Standard input may have records.
func askPassword(ctx context.Context, prompt string) (string, error) {
	tty, err := os.OpenFile("/dev/tty", os.O_RDWR, 0)
	if err != nil {
		return "", errors.New("there is no terminal to ask for the password: set --password-file")
	}
	defer tty.Close()
	fd := int(tty.Fd())
	state, err := term.GetState(fd)
	if err != nil {
		return "", fmt.Errorf("ask for the password: %w", err)
	}
	fmt.Fprintf(tty, "%s: ", prompt)
	defer fmt.Fprintln(tty)
	answer := make(chan []byte, 1)
	go func() { // the read cannot be interrupted; the process ends soon
		b, _ := term.ReadPassword(fd)
		answer <- b
	}()
	select {
	case b := <-answer:
		if len(b) == 0 {
			return "", errors.New("the password must not be empty")
		}
		return string(b), nil
	case <-ctx.Done():
		return "", errors.Join(ctx.Err(), term.Restore(fd, state))
	}
}

// options adds TLS and the login to the options of a client.
func (l *login) options(o client.Options) client.Options {
	o.TLS, o.User, o.Password = l.tls, l.user, l.password
	return o
}

// dialKafka returns a Kafka client that has logged in. A user of Kafka's tools may have only the second mechanism.
func (l *login) dialKafka(ctx context.Context, o ...kgo.Opt) (c *kgo.Client, err error) {
	if l.tls != nil {
		o = append(o, kgo.DialTLSConfig(l.tls))
	}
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
