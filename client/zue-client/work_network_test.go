//go:build faults

package main

import (
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// This test needs an address other than loopback, which the sandbox of Bazel does not have.
func TestWorkSendsNoPlainPassword(t *testing.T) {
	t.Parallel()
	addresses, err := net.InterfaceAddrs()
	require.NoError(t, err)
	i := slices.IndexFunc(addresses, func(a net.Addr) bool { return a.(*net.IPNet).IP.IsGlobalUnicast() })
	if i < 0 {
		t.Skip("this machine has only loopback addresses")
	}
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: addresses[i].(*net.IPNet).IP})
	require.NoError(t, err)
	defer l.Close()
	password := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(password, []byte("secret"), 0o600))
	require.Contains(t, startWork(t.Context(), l.Addr().String(), "--user ann --password-file "+password, "true").wait().stderr, "authentication over HTTP needs TLS")
}
