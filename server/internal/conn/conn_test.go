package conn

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/limit"
)

// connFrom is a connection that has only an address.
type connFrom struct {
	net.Conn
	host byte
}

func (c *connFrom) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, c.host)} }

func TestFloodDelaysOnlyItsOrigin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, checked := newUnauthenticatedConns(limit.New(limit.Plan{Connections: 1000}), slog.New(slog.DiscardHandler)), make(chan byte)
		g.processors = make(chan struct{}, 1)
		hosts := append(bytes.Repeat([]byte{1}, 100), 2)
		for i, host := range hosts {
			conn := &connFrom{host: host}
			defer g.leave(conn)
			go g.checkPassword(g.enter(context.Background(), conn), conn, fmt.Sprint("user", i), func() (auth.GuessHash, bool) {
				checked <- host
				return auth.GuessHash{}, true
			})
			synctest.Wait()
		}
		for i := range hosts {
			hosts[i] = <-checked
		}
		require.Equal(t, 1, bytes.IndexByte(hosts, 2), "the number of authentications before that of the second host")
	})
}

// The right password waits behind ten concurrent wrong ones for one delay per guess. The clock is simulated.
func TestRepeatsCountAsOneGuess(t *testing.T) {
	for passwords, wantGuesses := range map[string]time.Duration{
		"aaaaaaaaaa": 1, "ababababab": 2, "abcdefghij": 10,
		strings.Repeat("\x00", 10): 10, // SCRAM has no fingerprints
	} {
		synctest.Test(t, func(t *testing.T) {
			g := newUnauthenticatedConns(limit.New(limit.Plan{Connections: 1000}), slog.New(slog.DiscardHandler))
			acceptIdentity := func(password byte, ok bool) error {
				conn := &connFrom{host: 1}
				defer g.leave(conn)
				return g.checkPassword(g.enter(t.Context(), conn), conn, "user", func() (auth.GuessHash, bool) {
					return auth.GuessHash{password}, ok
				})
			}
			var clients sync.WaitGroup
			defer clients.Wait()
			began := time.Now()
			for _, password := range []byte(passwords) {
				clients.Go(func() { _ = acceptIdentity(password, false) })
			}
			synctest.Wait()
			require.NoError(t, acceptIdentity(0, true))
			require.Equal(t, wantGuesses*g.timeouts.AuthDelay, time.Since(began), "%q", passwords)
		})
	}
}

func TestGuessesAreBounded(t *testing.T) {
	var s guesses
	for i := range 2 * maxGuesses {
		require.False(t, s.add(guess{fmt.Sprint(i), auth.GuessHash{1}}))
	}
	require.LessOrEqual(t, len(s.seen), maxGuesses)
}

// A handshake of TLS can begin like a frame of Zue.
func TestStartsTLS(t *testing.T) {
	for start, want := range map[string]bool{
		"160301 05c0 010005bc": true, "160301 00c0 010000bc": true,
		"16030100 01 ffffffff": false, "16030000 01 01000000": false, "09000000 03": false,
	} {
		b, err := hex.DecodeString(strings.ReplaceAll(start, " ", ""))
		require.NoError(t, err)
		require.Equal(t, want, (&Conn{firstBytes: b}).startsTLS(), start)
	}
}
