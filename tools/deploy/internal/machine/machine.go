// Package machine runs commands and replaces files on other machines, as root. It needs only an ssh server there, and for
// a user other than root also sudo without a password.
package machine

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/pkg/sftp"
	"golang.org/x/crypto/ssh"

	"github.com/zue-log/zue/internal/program"
)

const (
	// A connection is closed if nothing has arrived from the machine for aliveTimeout. An idle machine answers a request
	// every aliveInterval.
	aliveInterval = 2 * time.Second
	aliveTimeout  = 8 * time.Second
)

// Hop is an ssh server: that of the machine, or one on the way to it.
type Hop struct {
	User    string
	Address string // host:port
}

// Machine is a connection to another machine. It is safe for concurrent use. [Machine.Close] must be called.
type Machine struct {
	name    string
	user    string
	clients []*ssh.Client // one for each hop; the last one is the machine's
	release func() bool   // Dial's context no longer ends the connection
	heard   *listener     // the connection to the machine
	closed  chan struct{}
	lost    chan struct{} // closed when the connection is
	watcher sync.WaitGroup
	unwatch func() // ends the calls of watch
	sftp    *sftp.Client
}

// CommandError says which command failed on which machine, and what it printed.
type CommandError struct {
	Machine string
	Command string
	Output  string // the end of what it printed to standard error, or else to standard output
	// Exited reports that the command ended with an exit status. Otherwise the connection was lost, or the context ended.
	Exited bool
	Err    error
}

// Error returns all fields.
func (e *CommandError) Error() string {
	text := fmt.Sprintf("%s: %s: %v", e.Machine, e.Command, e.Err)
	if e.Output != "" {
		text += "\n  " + strings.ReplaceAll(e.Output, "\n", "\n  ")
	}
	return text
}

// Unwrap returns Err.
func (e *CommandError) Unwrap() error { return e.Err }

// Dial connects to the last server of route through all others. name is the machine's name in errors. The end of ctx
// also ends the connection.
func Dial(ctx context.Context, l *Login, name string, route ...Hop) (*Machine, error) {
	m := &Machine{name: name, closed: make(chan struct{}), lost: make(chan struct{})}
	var last *ssh.Client
	for _, hop := range route {
		next, heard, err := l.connect(ctx, last, hop)
		if err != nil {
			m.closeClients()
			return nil, fmt.Errorf("%s: connect to %s@%s: %w", name, hop.User, hop.Address, err)
		}
		m.clients, m.heard, m.user, last = append(m.clients, next), heard, hop.User, next
	}
	m.release = context.AfterFunc(ctx, m.closeClients)
	m.watcher.Go(m.ping)
	m.unwatch = program.Repeat(aliveInterval/2, m.watch)
	if err := m.startSFTP(); err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

func (m *Machine) client() *ssh.Client { return m.clients[len(m.clients)-1] }

func (m *Machine) closeClients() {
	for i := len(m.clients) - 1; i >= 0; i-- {
		_ = m.clients[i].Close()
	}
}

// ping sends requests, so that a machine that is alive is heard.
func (m *Machine) ping() {
	defer close(m.lost)
	for {
		if _, _, err := m.client().SendRequest("keepalive@openssh.com", true, nil); err != nil {
			return
		}
		select {
		case <-m.closed:
			return
		case <-time.After(aliveInterval):
		}
	}
}

// watch closes the connection when the machine is no longer heard, so that commands in progress fail.
func (m *Machine) watch() {
	if time.Since(m.heard.last()) > aliveTimeout {
		m.closeClients()
	}
}

// Lost is closed when the connection is lost.
func (m *Machine) Lost() <-chan struct{} { return m.lost }

// Close ends the connection, and with it all commands.
func (m *Machine) Close() {
	m.release()
	close(m.closed)
	m.closeClients()
	m.unwatch()
	m.watcher.Wait()
}

// DialContext connects to an address that the machine can reach.
func (m *Machine) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return m.client().DialContext(ctx, network, address)
}

// Run runs a command as root, and returns what it prints to standard output. The error is a [*CommandError].
func (m *Machine) Run(ctx context.Context, args ...string) (string, error) {
	var stdout, stderr bytes.Buffer
	s, err := m.client().NewSession()
	if err == nil {
		defer s.Close()
		defer context.AfterFunc(ctx, func() { _ = s.Close() })()
		s.Stdout, s.Stderr = &stdout, &stderr
		err = s.Run(m.commandLine(args))
	}
	return stdout.String(), m.failure(ctx, args, cmp.Or(strings.TrimSpace(stderr.String()), stdout.String()), err)
}

// start starts a command as root, with pipes for its standard input and output.
func (m *Machine) start(args []string, stderr io.Writer) (*ssh.Session, io.WriteCloser, io.Reader, error) {
	s, err := m.client().NewSession()
	if err != nil {
		return nil, nil, nil, err
	}
	s.Stderr = stderr
	stdin, _ := s.StdinPipe() // fails only if it is called twice, or after Start
	stdout, _ := s.StdoutPipe()
	if err := s.Start(m.commandLine(args)); err != nil {
		_ = s.Close()
		return nil, nil, nil, err
	}
	return s, stdin, stdout, nil
}

// failure returns a *CommandError for the error of a command, or nil if err is nil.
func (m *Machine) failure(ctx context.Context, args []string, output string, err error) error {
	if err == nil {
		return nil
	}
	var exit *ssh.ExitError
	switch {
	case ctx.Err() != nil:
		err = context.Cause(ctx)
	case errors.As(err, &exit):
		err = fmt.Errorf("exit status %d", exit.ExitStatus())
	default:
		err = fmt.Errorf("the connection was lost: %w", err)
	}
	return &CommandError{Machine: m.name, Command: short(args), Output: lastLines(output), Exited: exit != nil, Err: err}
}

// Hold starts a command as root, and waits until it has printed a line. The command gets an empty line every aliveInterval,
// so that it can notice a lost connection. stop closes its standard input, and waits for its end.
func (m *Machine) Hold(ctx context.Context, args ...string) (stop func() error, err error) {
	var stderr bytes.Buffer
	fail := func(err error) (func() error, error) { return nil, m.failure(ctx, args, stderr.String(), err) }
	s, stdin, stdout, err := m.start(args, &stderr)
	if err != nil {
		return fail(err)
	}
	release := context.AfterFunc(ctx, func() { _ = s.Close() })
	if _, err := bufio.NewReader(stdout).ReadString('\n'); err != nil { // it has ended
		err = errors.Join(s.Wait(), s.Close())
		release()
		return fail(err)
	}
	m.watcher.Go(func() {
		for {
			if _, err := stdin.Write([]byte{'\n'}); err != nil {
				return // the command has ended
			}
			select {
			case <-m.closed:
				return
			case <-time.After(aliveInterval):
			}
		}
	})
	return func() error {
		defer release()
		_ = stdin.Close()
		err := s.Wait()
		_ = s.Close()
		return m.failure(ctx, args, stderr.String(), err)
	}, nil
}

// commandLine returns the line for the shell of the machine's user.
func (m *Machine) commandLine(args []string) string {
	var words []string
	if m.user != "root" {
		words = append(words, "sudo", "-n")
	}
	for _, arg := range args {
		words = append(words, "'"+strings.ReplaceAll(arg, "'", `'\''`)+"'")
	}
	return strings.Join(words, " ")
}

// short returns the command on one line for errors. Scripts are cut.
func short(args []string) string {
	const most = 120
	line := []rune(strings.Join(strings.Fields(strings.Join(args, " ")), " "))
	if len(line) > most {
		line = append(line[:most], []rune(" ...")...)
	}
	return string(line)
}

// lastLines returns the last lines of a command's output.
func lastLines(output string) string {
	lines := strings.Split(strings.TrimSpace(output), "\n")
	return strings.Join(lines[max(0, len(lines)-20):], "\n")
}
