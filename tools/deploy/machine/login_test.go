package machine

import (
	"crypto/ed25519"
	"crypto/rand"
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/crypto/ssh"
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
	l, err := NewLogin()
	require.NoError(t, err)
	defer l.Close()
	remote := &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 22}
	require.NoError(t, l.checkHost("log1:22", remote, key))
	require.ErrorContains(t, l.checkHost("log1:22", remote, newKey(t)), "the connection may be intercepted")
	require.ErrorContains(t, l.checkHost("log2:22", remote, key), "its host key is unknown")
	require.Equal(t, []string{ssh.KeyAlgoED25519}, l.algorithms("log1:22"))
	require.Empty(t, l.algorithms("log2:22"))
}
