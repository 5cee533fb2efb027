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

	"github.com/zue-log/zue/internal/usertext"
)

const (
	dialTimeout    = 5 * time.Second  // limits the TCP connect to one ssh server
	connectTimeout = 15 * time.Second // limits the TCP connect, the handshake and the authentication together
)

// Auth holds the user's ssh keys and the known host keys, from OpenSSH's default files and the ssh agent. It is safe
// for concurrent use. The caller must call [Auth.Close].
type Auth struct {
	agent   net.Conn    // nil if there is no agent
	keyring agent.Agent // the only client of agent, because several would get each other's responses
	signers []ssh.Signer
	known   ssh.HostKeyCallback
}

// NewAuth reads the keys from ~/.ssh, and connects to the agent of SSH_AUTH_SOCK, if there is one.
func NewAuth() (*Auth, error) {
	home, err := os.UserHomeDir()
	if err != nil {
		return nil, fmt.Errorf("find the ssh keys: %w", err)
	}
	a := &Auth{}
	for _, name := range []string{"id_ed25519", "id_ecdsa", "id_rsa"} {
		path := filepath.Join(home, ".ssh", name)
		key, err := usertext.ReadFile(path)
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
		a.signers = append(a.signers, signer)
	}
	var files []string
	for _, path := range []string{filepath.Join(home, ".ssh", "known_hosts"), "/etc/ssh/ssh_known_hosts"} {
		if _, err := os.Stat(path); err == nil {
			files = append(files, path)
		}
	}
	if a.known, err = knownhosts.New(files...); err != nil {
		return nil, fmt.Errorf("read the known hosts of ssh: %w", err)
	}
	if socket := os.Getenv("SSH_AUTH_SOCK"); socket != "" {
		if conn, err := net.Dial("unix", socket); err == nil { // the agent may have ended; then the files must suffice
			a.agent, a.keyring = conn, agent.NewClient(conn)
		}
	}
	return a, nil
}

// Close ends the connection to the agent.
func (a *Auth) Close() error {
	if a.agent == nil {
		return nil
	}
	return a.agent.Close()
}

// keys returns the keys of the agent, and then the keys of the files. ssh needs them together, because it tries each
// method of authentication only once.
func (a *Auth) keys() ([]ssh.Signer, error) {
	if a.agent == nil {
		return a.signers, nil
	}
	signers, _ := a.keyring.Signers() // the files may suffice
	return append(signers, a.signers...), nil
}

// checkHost is an ssh.HostKeyCallback that checks a key against known_hosts. Its errors tell the user what to do.
func (a *Auth) checkHost(address string, remote net.Addr, key ssh.PublicKey) error {
	err := a.known(address, remote, key)
	var wrong *knownhosts.KeyError
	switch {
	case !errors.As(err, &wrong):
		return err
	case len(wrong.Want) == 0:
		return fmt.Errorf("its host key is unknown (%s): connect once with ssh, and accept the key if it is right",
			ssh.FingerprintSHA256(key))
	}
	return fmt.Errorf("its host key is %s, and differs from the key in %s: the connection may be intercepted. "+
		"If the machine was reinstalled, remove the old key with ssh-keygen -R",
		ssh.FingerprintSHA256(key), wrong.Want[0].Filename)
}

// algorithms returns the host key algorithms for which known_hosts has a key of the server at address, so that the
// handshake picks a key that can be verified. A nil result allows any algorithm.
func (a *Auth) algorithms(address string) (types []string) {
	// Checking a dummy key fails with an error that lists the known keys.
	unknown, err := ssh.NewPublicKey(ed25519.PublicKey(make([]byte, ed25519.PublicKeySize)))
	if err != nil {
		return nil
	}
	var wrong *knownhosts.KeyError
	if !errors.As(a.known(address, &net.TCPAddr{}, unknown), &wrong) {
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

// connect connects to an ssh server, through jumpHost unless that is nil. It also returns the underlying connection,
// which records when data last arrived, so that the caller can detect a dead machine.
func (a *Auth) connect(ctx context.Context, jumpHost *ssh.Client, to Hop) (*ssh.Client, *watchedConn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	dial := new(net.Dialer).DialContext
	if jumpHost != nil {
		dial = jumpHost.DialContext
	}
	dialling, stopDialling := context.WithTimeout(ctx, dialTimeout)
	conn, err := dial(dialling, "tcp", to.Address)
	stopDialling()
	if err != nil {
		return nil, nil, err
	}
	nc := &watchedConn{Conn: conn}
	// The ssh handshake takes no context, so interrupt it by closing the connection.
	stop := context.AfterFunc(ctx, func() { _ = nc.Close() })
	c, channels, requests, err := ssh.NewClientConn(nc, to.Address, &ssh.ClientConfig{
		User: to.User, Auth: []ssh.AuthMethod{ssh.PublicKeysCallback(a.keys)},
		HostKeyCallback: a.checkHost, HostKeyAlgorithms: a.algorithms(to.Address),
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

// watchedConn is a connection that records when data last arrived, so that a dead peer can be detected.
type watchedConn struct {
	net.Conn
	lastReadAt atomic.Int64 // Unix time in nanoseconds
}

// Read implements net.Conn.
func (c *watchedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.lastReadAt.Store(time.Now().UnixNano())
	}
	return n, err
}

// lastRead returns when data last arrived.
func (c *watchedConn) lastRead() time.Time { return time.Unix(0, c.lastReadAt.Load()) }
