package transport

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func socketPair(t *testing.T) (accepted, dialed net.Conn) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	dialed, err = net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	accepted, err = l.Accept()
	require.NoError(t, err)
	t.Cleanup(func() {
		accepted.Close()
		dialed.Close()
	})
	require.NoError(t, dialed.SetDeadline(time.Now().Add(time.Minute)))
	return accepted, dialed
}

func tlsPair(t *testing.T, processors chan struct{}) (*TLSConn, *tls.Conn) {
	accepted, dialed := socketPair(t)
	return tlsOver(t, accepted, dialed, NewThrottle(t.Context(), processors))
}

func tlsOver(t *testing.T, accepted, dialed net.Conn, throttle *Throttle) (*TLSConn, *tls.Conn) {
	public, key, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	cert, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, public, key)
	require.NoError(t, err)
	client := tls.Client(dialed, &tls.Config{InsecureSkipVerify: true})
	go client.Handshake()
	config := &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{cert}, PrivateKey: key}}}
	server, err := AcceptTLS(accepted, nil, config, throttle)
	require.NoError(t, err)
	return server, client
}

func TestTLSWritesGoOnAfterShortOnes(t *testing.T) {
	server, client := tlsPair(t, make(chan struct{}, 1))
	data := make([]byte, 32<<20)
	_, _ = rand.Read(data)
	n, err := TryWriter(server)(data)
	require.NoError(t, err)
	require.Less(t, n, len(data))
	rest := net.Buffers(slices.Collect(slices.Chunk(data[n:], 10_001)))
	require.NoError(t, server.SetWriteDeadline(time.Now().Add(10*time.Millisecond)))
	_, err = WriteBuffers(server, &rest)
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)
	require.NoError(t, server.SetWriteDeadline(time.Time{}))
	go func() {
		defer server.Close()
		_, _ = server.Write(rest[0]) // less than is encrypted already
		rest = rest[1:]
		_, _ = WriteBuffers(server, &rest)
	}()
	got, err := io.ReadAll(client)
	require.NoError(t, err)
	require.True(t, bytes.Equal(data, got))
}

func TestTLSReadsAllThatHasArrived(t *testing.T) {
	server, client := tlsPair(t, make(chan struct{}, 1))
	require.False(t, HasInput(server))
	for _, record := range []string{"ab", "cd", "ef"} {
		_, err := client.Write([]byte(record))
		require.NoError(t, err)
	}
	raw, err := server.Conn.(syscall.Conn).SyscallConn()
	require.NoError(t, err)
	require.NoError(t, raw.Read(func(fd uintptr) bool { // waits for all three records, of 24 bytes each
		n, _, _ := syscall.Recvfrom(int(fd), make([]byte, 100), syscall.MSG_PEEK)
		return n == 3*24
	}))
	for _, want := range []string{"abcd", "ef"} {
		require.True(t, HasInput(server))
		b := make([]byte, 4)
		n, err := server.Read(b)
		require.NoError(t, err)
		require.Equal(t, want, string(b[:n]))
	}
	require.False(t, HasInput(server))
}

func TestTLSSurvivesAnUnreadableMapping(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "empty"))
	require.NoError(t, err)
	defer f.Close()
	mapped, err := syscall.Mmap(int(f.Fd()), 0, 4096, syscall.PROT_READ, syscall.MAP_SHARED)
	require.NoError(t, err)
	defer syscall.Munmap(mapped)
	server, _ := tlsPair(t, make(chan struct{}, 1))
	_, err = server.Write(mapped)
	require.ErrorContains(t, err, "mapped file")
}

func TestStalledHandshakeHoldsNoProcessor(t *testing.T) {
	processors, ended := make(chan struct{}, 1), make(chan error)
	accepted, dialed := net.Pipe()
	go func() {
		_, err := AcceptTLS(accepted, nil, &tls.Config{}, NewThrottle(t.Context(), processors))
		ended <- err
	}()
	_, err := dialed.Write([]byte{0x16})
	require.NoError(t, err)
	tlsPair(t, processors)
	dialed.Close()
	require.Error(t, <-ended)
	require.Empty(t, processors)
}

func TestReadsAreThrottled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, admit := context.WithCancel(t.Context())
		processors, read := make(chan struct{}, 1), make(chan error, 1)
		accepted, dialed := net.Pipe()
		server, client := tlsOver(t, accepted, dialed, NewThrottle(ctx, processors))
		go func() {
			_, err := server.Read(make([]byte, 1))
			read <- err
		}()
		synctest.Wait()
		processors <- struct{}{} // a waiting read holds none
		_, err := client.Write([]byte{1})
		require.NoError(t, err)
		synctest.Wait()
		require.Empty(t, read)
		admit()
		require.NoError(t, <-read)
	})
}

// A peer that does not read a short response does not keep a large buffer of the pool.
func TestTLSKeepsOnlyUnsentBytes(t *testing.T) {
	server, client := tlsPair(t, make(chan struct{}, 1))
	server.socket.unsent = new(make([]byte, 0, chunkBytes))
	_, err := server.tls.Write([]byte("answer"))
	require.NoError(t, err)
	done, err := server.flush(func(b []byte) (int, error) { return server.Conn.Write(b[:1]) })
	require.NoError(t, err)
	require.False(t, done)
	require.Less(t, cap(*server.out), 100)
	_, err = server.Write(nil)
	require.NoError(t, err)
	got := make([]byte, len("answer"))
	_, err = io.ReadFull(client, got)
	require.NoError(t, err)
	require.Equal(t, "answer", string(got))
}
