package harness

import (
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"testing"
)

// Listen listens on a port of 127.0.0.1 that stays free after the listener is closed, so that a server can restart on
// it. The port is outside Linux's default range for automatic ports, and this process does not use it twice. Until the
// test ends, the tests of other processes do not use it either.
func Listen(t testing.TB) net.Listener {
	t.Helper()
	return listenConsecutive(t, 1)[0]
}

// FreePorts returns n consecutive free ports. No other test takes them until this one ends.
func FreePorts(t testing.TB, n int) (ports []int) {
	t.Helper()
	for _, l := range listenConsecutive(t, n) {
		ports = append(ports, l.Addr().(*net.TCPAddr).Port)
		_ = l.Close()
	}
	return ports
}

// used records the ports that this process has given to tests, so that it gives out no port twice.
var (
	usedMu sync.Mutex
	used   = map[int]bool{}
)

// listenConsecutive listens on n consecutive ports that this process has not used before. It tries random first ports
// from 10,000 to 29,999, which is below Linux's default range of ephemeral ports.
func listenConsecutive(t testing.TB, n int) []net.Listener {
	t.Helper()
	usedMu.Lock()
	defer usedMu.Unlock()
	for range 10_000 {
		var listeners []net.Listener
		for port := 10_000 + rand.IntN(20_000); len(listeners) < n && !used[port]; port++ {
			l, err := reserveAndListen(t, port)
			if err != nil {
				break
			}
			used[port] = true
			listeners = append(listeners, l)
		}
		if len(listeners) == n {
			return listeners
		}
		for _, l := range listeners {
			_ = l.Close()
		}
	}
	t.Fatalf("found no %d consecutive free ports", n)
	return nil
}

// reserveAndListen listens on a TCP port. The UDP port with the same number serves as a lock between test processes,
// because it can stay open while a server restarts on the TCP port.
func reserveAndListen(t testing.TB, port int) (net.Listener, error) {
	address := net.JoinHostPort("127.0.0.1", strconv.Itoa(port))
	lock, err := net.ListenPacket("udp", address)
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { _ = lock.Close() })
	return net.Listen("tcp", address)
}
