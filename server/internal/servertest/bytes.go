package servertest

import (
	"encoding/hex"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Dial opens a TCP connection, and closes it when the test ends.
func Dial(t testing.TB, addr string) *net.TCPConn {
	t.Helper()
	c, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	require.NoError(t, c.SetDeadline(time.Now().Add(5*time.Minute)))
	return c.(*net.TCPConn)
}

// Unhex decodes hexadecimal digits, between which there may be spaces.
func Unhex(t testing.TB, s string) []byte {
	t.Helper()
	b, err := hex.DecodeString(strings.ReplaceAll(s, " ", ""))
	require.NoError(t, err)
	return b
}

// SendHex writes the bytes of text, which is in hex.
func SendHex(t testing.TB, c net.Conn, text string) {
	t.Helper()
	_, err := c.Write(Unhex(t, text))
	require.NoError(t, err)
}

// ExpectHex reads the bytes of want, which is in hex.
func ExpectHex(t testing.TB, c net.Conn, want string) {
	t.Helper()
	w := Unhex(t, want)
	got := make([]byte, len(w))
	_, err := io.ReadFull(c, got)
	require.NoError(t, err)
	require.Equal(t, hex.EncodeToString(w), hex.EncodeToString(got))
}

// RequireSilentEnd checks that the server closes a connection without sending anything.
func RequireSilentEnd(t *testing.T, c net.Conn) {
	t.Helper()
	_ = c.SetReadDeadline(time.Now().Add(15 * time.Second)) // fails if the pipe is closed already
	_, err := c.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}
