package machine

import (
	"crypto/ed25519"
	"crypto/rand"
	"net"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"
	"golang.org/x/crypto/ssh/knownhosts"
)

func newKey(t *testing.T) ssh.PublicKey {
	t.Helper()
	public, _, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(t, err)
	key, err := ssh.NewPublicKey(public)
	require.NoError(t, err)
	return key
}

// Only a machine with the known key is accepted.
func TestHostKeys(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("SSH_AUTH_SOCK", filepath.Join(home, "ended")) // not an error
	key := newKey(t)
	require.NoError(t, os.Mkdir(filepath.Join(home, ".ssh"), 0o700))
	known := knownhosts.Line([]string{knownhosts.HashHostname("log1")}, key) // as OpenSSH writes it on Debian
	require.NoError(t, os.WriteFile(filepath.Join(home, ".ssh/known_hosts"), []byte(known+"\n"), 0o600))
	l, err := NewAuth()
	require.NoError(t, err)
	defer l.Close()
	remote := &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 22}
	require.NoError(t, l.checkHost("log1:22", remote, key))
	require.ErrorContains(t, l.checkHost("log1:22", remote, newKey(t)), "the connection may be intercepted")
	require.ErrorContains(t, l.checkHost("log2:22", remote, key), "its host key is unknown")
	require.Equal(t, []string{ssh.KeyAlgoED25519}, l.algorithms("log1:22"))
	require.Empty(t, l.algorithms("log2:22"))
}

// The connections to all machines use the agent at the same time.
func TestAgent(t *testing.T) {
	t.Chdir(t.TempDir()) // the name of a socket must be short
	t.Setenv("HOME", ".")
	t.Setenv("SSH_AUTH_SOCK", "agent")
	socket, err := net.Listen("unix", "agent")
	require.NoError(t, err)
	defer socket.Close()
	l, err := NewAuth()
	require.NoError(t, err)
	defer l.Close()
	conn, err := socket.Accept()
	require.NoError(t, err)
	require.NoError(t, conn.SetDeadline(time.Now().Add(30*time.Second)))
	keyring := agent.NewKeyring()
	require.NoError(t, keyring.Add(agent.AddedKey{PrivateKey: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))}))
	go func() {
		defer conn.Close()
		_ = agent.ServeAgent(keyring, conn) // until l is closed
	}()
	var connections sync.WaitGroup
	for i := range byte(50) {
		connections.Go(func() {
			keys, err := l.keys()
			if !assert.NoError(t, err) || !assert.Len(t, keys, 1) {
				return
			}
			if signature, err := keys[0].Sign(rand.Reader, []byte{i}); assert.NoError(t, err) {
				assert.NoError(t, keys[0].PublicKey().Verify([]byte{i}, signature))
			}
		})
	}
	connections.Wait()
}
