// Package machine runs commands and replaces files on other machines, as root. It needs only an ssh server there, and
// for a user other than root also sudo without a password.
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
	// A keepalive request is sent every aliveInterval. The ssh connection is closed if nothing has arrived from the
	// machine for aliveTimeout.
	aliveInterval = 2 * time.Second
	aliveTimeout  = 8 * time.Second
)

// Hop is an ssh server on the route to a machine: a jump host, or the machine itself.
type Hop struct {
	User    string
	Address string // host:port
}

// Machine is an ssh connection for running commands and changing files as root on a remote machine. It is safe for
// concurrent use. The caller must call [Machine.Close].
type Machine struct {
	name    string
	user    string
	clients []*ssh.Client  // one for each hop; the last one is the machine's
	release func() bool    // detaches the connection from the context given to Dial
	conn    *watchedConn   // the connection to the machine
	closed  chan struct{}  // closed by Close
	lost    chan struct{}  // closed when the connection has ended
	watcher sync.WaitGroup // the goroutines that send keepalives
	unwatch func()         // stops the periodic check for a dead connection
	sftp    *sftp.Client
}

// CommandError says which command failed on which machine, and what it printed.
type CommandError struct {
	Machine string
	Command string
	Output  string // the end of what it printed to standard error, or else to standard output
	// Exited reports that the command ended with an exit status. Otherwise the connection was lost, or the context
	// ended.
	Exited bool
	Err    error
}

// Error names the machine, the command and the cause, followed by the command's output.
func (e *CommandError) Error() string {
	text := fmt.Sprintf("%s: %s: %v", e.Machine, e.Command, e.Err)
	if e.Output != "" {
		text += "\n  " + strings.ReplaceAll(e.Output, "\n", "\n  ")
	}
	return text
}

// Unwrap returns Err.
func (e *CommandError) Unwrap() error { return e.Err }

// Dial connects to the last ssh server of route, using the others as jump hosts. name identifies the machine in errors.
// The connection is closed when ctx ends.
func Dial(ctx context.Context, auth *Auth, name string, route ...Hop) (*Machine, error) {
	m := &Machine{name: name, closed: make(chan struct{}), lost: make(chan struct{})}
	var last *ssh.Client
	for _, hop := range route {
		next, conn, err := auth.connect(ctx, last, hop)
		if err != nil {
			m.closeClients()
			return nil, fmt.Errorf("%s: connect to %s@%s: %w", name, hop.User, hop.Address, err)
		}
		m.clients = append(m.clients, next)
		m.conn = conn
		m.user = hop.User
		last = next
	}
	m.release = context.AfterFunc(ctx, m.closeClients)
	// Send keepalives, and close the connection if the machine stops responding.
	m.watcher.Go(m.ping)
	m.unwatch = program.Repeat(aliveInterval/2, m.watch)
	if err := m.startSFTP(); err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

// client returns the ssh client of the machine itself, as opposed to those of the jump hosts.
func (m *Machine) client() *ssh.Client { return m.clients[len(m.clients)-1] }

func (m *Machine) closeClients() {
	for i := len(m.clients) - 1; i >= 0; i-- {
		_ = m.clients[i].Close()
	}
}

// ping sends keepalive requests until the connection ends, so that an idle machine is not mistaken for a dead one.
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

// watch closes the connection if nothing has arrived for aliveTimeout, so that running commands fail instead of
// hanging.
func (m *Machine) watch() {
	if time.Since(m.conn.lastRead()) > aliveTimeout {
		m.closeClients()
	}
}

// Lost returns a channel that is closed when the connection is lost.
func (m *Machine) Lost() <-chan struct{} { return m.lost }

// Close ends the connection, and with it all commands.
func (m *Machine) Close() {
	m.release() // detach from the context given to Dial
	close(m.closed)
	m.closeClients()
	m.unwatch() // stop the periodic check for a dead connection
	m.watcher.Wait()
}

// DialContext opens a connection from the remote machine to address, tunnelled through ssh.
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
	return &CommandError{
		Machine: m.name,
		Command: abbreviate(args),
		Output:  lastLines(output),
		Exited:  exit != nil,
		Err:     err,
	}
}

// Hold starts a background command as root, such as one that holds a lock, and waits until it prints a line to say that
// it is ready. The command receives an empty line every aliveInterval, so that it can notice a lost connection. stop
// closes the command's standard input, and waits for it to exit.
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

// commandLine quotes args for the remote shell, and prefixes them with sudo unless the ssh user is root.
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

// abbreviate formats a command as one line for error messages, truncated to 120 characters.
func abbreviate(args []string) string {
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
