package machine

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"
	"golang.org/x/crypto/ssh/knownhosts"
)

const (
	dialTimeout    = 5 * time.Second  // limits a connection to one ssh server
	connectTimeout = 15 * time.Second // limits the connection and the login
)

// Login has the ssh keys of the user, and the known host keys. It reads the files that OpenSSH reads by default, and asks
// the ssh agent. It is safe for concurrent use. [Login.Close] must be called.
type Login struct {
	agent   net.Conn    // nil if there is no agent
	keyring agent.Agent // the only client of agent, because several would get each other's answers
	signers []ssh.Signer
	known   ssh.HostKeyCallback
}

// NewAuth reads the keys from ~/.ssh, and connects to the agent of SSH_AUTH_SOCK, if there is one.
func NewAuth() (*Login, error) {
	home, err := os.UserHomeDir()
	if err != nil {
		return nil, fmt.Errorf("find the ssh keys: %w", err)
	}
	l := &Login{}
	for _, name := range []string{"id_ed25519", "id_ecdsa", "id_rsa"} {
		path := filepath.Join(home, ".ssh", name)
		key, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		} else if err != nil {
			return nil, fmt.Errorf("read an ssh key: %w", err)
		}
		signer, err := ssh.ParsePrivateKey(key)
		if errors.As(err, new(*ssh.PassphraseMissingError)) {
			continue // the agent has the key, if the user wants to use it
		} else if err != nil {
			return nil, fmt.Errorf("read the ssh key %s: %w", path, err)
		}
		l.signers = append(l.signers, signer)
	}
	var files []string
	for _, path := range []string{filepath.Join(home, ".ssh", "known_hosts"), "/etc/ssh/ssh_known_hosts"} {
		if _, err := os.Stat(path); err == nil {
			files = append(files, path)
		}
	}
	if l.known, err = knownhosts.New(files...); err != nil {
		return nil, fmt.Errorf("read the known hosts of ssh: %w", err)
	}
	if socket := os.Getenv("SSH_AUTH_SOCK"); socket != "" {
		if conn, err := net.Dial("unix", socket); err == nil { // the agent may have ended; then the files must suffice
			l.agent, l.keyring = conn, agent.NewClient(conn)
		}
	}
	return l, nil
}

// Close ends the connection to the agent.
func (l *Login) Close() error {
	if l.agent == nil {
		return nil
	}
	return l.agent.Close()
}

// keys returns the keys of the agent, and then the keys of the files. ssh needs them together, because it tries each
// method of authentication only once.
func (l *Login) keys() ([]ssh.Signer, error) {
	if l.agent == nil {
		return l.signers, nil
	}
	signers, _ := l.keyring.Signers() // the files may suffice
	return append(signers, l.signers...), nil
}

// checkHost is an ssh.HostKeyCallback. Its errors say what to do.
func (l *Login) checkHost(address string, remote net.Addr, key ssh.PublicKey) error {
	err := l.known(address, remote, key)
	var wrong *knownhosts.KeyError
	switch {
	case !errors.As(err, &wrong):
		return err
	case len(wrong.Want) == 0:
		return fmt.Errorf("its host key is unknown (%s): connect once with ssh, and accept the key if it is right", ssh.FingerprintSHA256(key))
	}
	return fmt.Errorf("its host key is %s, and differs from the key in %s: the connection may be intercepted. If the machine was installed again, remove the old key with ssh-keygen -R",
		ssh.FingerprintSHA256(key), wrong.Want[0].Filename)
}

// algorithms returns the types of the known keys of a server, so that it proves its identity with one of them. nil
// means any type.
func (l *Login) algorithms(address string) (types []string) {
	unknown, err := ssh.NewPublicKey(ed25519.PublicKey(make([]byte, ed25519.PublicKeySize)))
	if err != nil {
		return nil
	}
	var wrong *knownhosts.KeyError
	if !errors.As(l.known(address, &net.TCPAddr{}, unknown), &wrong) {
		return nil
	}
	for _, k := range wrong.Want {
		if k.Key.Type() == ssh.KeyAlgoRSA {
			types = append(types, ssh.KeyAlgoRSASHA256, ssh.KeyAlgoRSASHA512)
		} else {
			types = append(types, k.Key.Type())
		}
	}
	slices.Sort(types)
	return slices.Compact(types)
}

// connect connects to an ssh server, directly, or through another one if via is not nil.
func (l *Login) connect(ctx context.Context, via *ssh.Client, to Hop) (*ssh.Client, *listener, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	dial := new(net.Dialer).DialContext
	if via != nil {
		dial = via.DialContext
	}
	dialling, stopDialling := context.WithTimeout(ctx, dialTimeout)
	conn, err := dial(dialling, "tcp", to.Address)
	stopDialling()
	if err != nil {
		return nil, nil, err
	}
	nc := &listener{Conn: conn}
	stop := context.AfterFunc(ctx, func() { _ = nc.Close() })
	c, channels, requests, err := ssh.NewClientConn(nc, to.Address, &ssh.ClientConfig{
		User: to.User, Auth: []ssh.AuthMethod{ssh.PublicKeysCallback(l.keys)},
		HostKeyCallback: l.checkHost, HostKeyAlgorithms: l.algorithms(to.Address),
	})
	if !stop() && err == nil { // the context has closed the connection
		_ = c.Close()
		err = context.Cause(ctx)
	}
	if err != nil {
		_ = nc.Close()
		return nil, nil, err
	}
	return ssh.NewClient(c, channels, requests), nc, nil
}

// listener is a connection that knows when data last arrived.
type listener struct {
	net.Conn
	at atomic.Int64 // Unix time in nanoseconds
}

// Read implements net.Conn.
func (l *listener) Read(p []byte) (int, error) {
	n, err := l.Conn.Read(p)
	if n > 0 {
		l.at.Store(time.Now().UnixNano())
	}
	return n, err
}

func (l *listener) last() time.Time { return time.Unix(0, l.at.Load()) }
