package cli

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/pflag"
	"golang.org/x/term"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/net/api"
)

// Login says how the program encrypts its connections and logs in. No flag takes a password, because other users of the
// machine can see the arguments.
type Login struct {
	TLS            *tls.Config
	User, Password string
}

// flags adds the flags for the settings of a profile.
func (p *Profile) flags(f *pflag.FlagSet) {
	f.StringSliceVarP(&p.Nodes, "nodes", "b", nil, "`host:port,...` of one or more nodes (default $ZUE_NODES, the current profile, or "+defaultNode+")")
	f.BoolVar(&p.TLS, "tls", false, "use TLS, and trust the authorities of this machine")
	f.StringVar(&p.CAFile, "tls-ca", "", "use TLS, and trust the authorities in this `file` (default $ZUE_TLS_CA)")
	f.StringVar(&p.CertFile, "tls-cert", "", "use TLS, and log in with the certificate in this `file` (default $ZUE_TLS_CERT)")
	f.StringVar(&p.CertKeyFile, "tls-key", "", "`file` with the private key of the certificate (default $ZUE_TLS_KEY)")
	f.StringVarP(&p.User, "user", "u", "", "log in with this `name` (default $ZUE_USER)")
	f.StringVar(&p.PasswordFile, "password-file", "", "`file` with the password (default $ZUE_PASSWORD_FILE, or ask on the terminal)")
	f.StringVar(&p.KeyFile, "key-file", "", "log in as an administrator with this `file`: admin.key in the server's data directory, or the cluster's secret")
}

// check returns an error if the settings for the login do not fit together.
func (p *Profile) check() error {
	switch {
	case (p.CertFile == "") != (p.CertKeyFile == ""):
		return program.Usagef("--tls-cert and --tls-key need each other")
	case p.KeyFile != "" && (p.User != "" || p.PasswordFile != ""):
		return program.Usagef("--key-file replaces --user and --password-file: leave them out")
	case p.User == "" && p.PasswordFile != "":
		return program.Usagef("--password-file needs --user")
	}
	return nil
}

// Read reads the files of a profile, and asks for the password if necessary.
func (l *Login) Read(ctx context.Context, p Profile) (err error) {
	if err := p.check(); err != nil {
		return err
	}
	if l.TLS, err = readTLS(p); err != nil {
		return err
	}
	switch l.User = p.User; {
	case p.KeyFile != "":
		l.Password, err = program.FirstLine(p.KeyFile, " \t\r\n")
		l.User = api.KeyUser(l.Password)
	case p.PasswordFile != "":
		l.Password, err = program.FirstLine(p.PasswordFile, "\r\n")
	case p.User != "":
		l.Password, err = AskPassword(ctx, "Password of "+p.User)
	}
	return err
}

// readTLS returns the configuration of TLS, or nil if the profile has none.
func readTLS(p Profile) (*tls.Config, error) {
	if !p.usesTLS() {
		return nil, nil
	}
	config := &tls.Config{}
	if p.CAFile != "" {
		b, err := os.ReadFile(program.FromCaller(p.CAFile))
		if err != nil {
			return nil, fmt.Errorf("--tls-ca: %w", err)
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(b) {
			return nil, fmt.Errorf("--tls-ca %s: has no certificate in PEM format", p.CAFile)
		}
	}
	if p.CertFile != "" {
		pair, err := tls.LoadX509KeyPair(program.FromCaller(p.CertFile), program.FromCaller(p.CertKeyFile))
		if err != nil {
			return nil, fmt.Errorf("--tls-cert %s with --tls-key %s: %w", p.CertFile, p.CertKeyFile, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func (p *Profile) usesTLS() bool { return p.TLS || p.CAFile != "" || p.CertFile != "" }

// InputPassword asks for a password if standard input is a terminal, and otherwise reads its first line.
func (a *App) InputPassword(ctx context.Context, prompt string) (string, error) {
	if progress.IsTerminal(a.Stdin) {
		return AskPassword(ctx, prompt)
	}
	line, err := bufio.NewReader(io.LimitReader(a.Stdin, 2*program.MaxPassword)).ReadString('\n')
	if err != nil && err != io.EOF {
		return "", fmt.Errorf("read the password: %w", err)
	}
	if line = strings.TrimRight(line, "\r\n"); line == "" {
		return "", errors.New("the password must not be empty")
	}
	return line, nil
}

// AskPassword reads a password from the terminal without showing it. Standard input may have records.
func AskPassword(ctx context.Context, prompt string) (string, error) {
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

// Options adds TLS and the login to the options of a client.
func (l *Login) Options(o client.Options) client.Options {
	o.TLS, o.User, o.Password = l.TLS, l.User, l.Password
	return o
}
