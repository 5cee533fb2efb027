//go:build faults

package replication

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/tests/harness"
)

// hosts are simulated hosts: network namespaces on this machine. A forwarder process passes IP packets between them,
// and delays or drops them, so TCP connections are end to end. Host 0 is for clients; each other host runs a server.
//
// Nothing is left behind when a test is killed. The kernel removes a namespace with its last process and file
// descriptor, and it kills the processes of host.start when this process ends.
type hosts struct {
	all     []*host
	control io.Writer // the forwarder's standard input
}

// host is one simulated host.
type host struct {
	address   string
	namespace *os.File
	ctx       context.Context // cancelled at the end of the test
}

// newHosts creates host 0 and n hosts for servers, with a round trip time of rtt between servers and almost none
// between clients and servers. It skips the test without the necessary permissions.
func newHosts(t testing.TB, n int, rtt time.Duration) *hosts {
	t.Helper()
	return newHostsIn(t, topology{Servers: n, RoundTrip: rtt})
}

// newHostsIn is like newHosts, for any topology.
func newHostsIn(t testing.TB, network topology) *hosts {
	t.Helper()
	hs := &hosts{}
	ctx, end := context.WithCancel(context.Background())
	t.Cleanup(end)
	var tuns []*os.File
	for i := range network.Servers + 1 {
		h, tun, err := newHost(ctx, i)
		if errors.Is(err, os.ErrPermission) || errors.Is(err, os.ErrNotExist) {
			harness.Missing(t, "needs root and /dev/net/tun: %v", err)
		}
		require.NoError(t, err)
		t.Cleanup(func() { _ = h.namespace.Close() })
		defer tun.Close() // the forwarder has its own copy
		hs.all, tuns = append(hs.all, h), append(tuns, tun)
	}
	description, err := json.Marshal(network)
	require.NoError(t, err)
	forwarder := exec.Command("/proc/self/exe", forwarderCommand, string(description))
	forwarder.ExtraFiles, forwarder.Stderr = tuns, os.Stderr
	control, err := forwarder.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, forwarder.Start())
	t.Cleanup(func() {
		_ = control.Close() // the forwarder exits
		require.NoError(t, forwarder.Wait())
	})
	hs.control = control
	return hs
}

// newHost creates a host and its only network device, which the forwarder must serve.
func newHost(ctx context.Context, i int) (h *host, tun *os.File, err error) {
	h = &host{address: fmt.Sprintf("10.9.0.%d", firstAddress+i), ctx: ctx}
	onThread(func() {
		if err = unix.Unshare(unix.CLONE_NEWNET); err != nil {
			err = fmt.Errorf("create a network namespace: %w", err)
			return
		}
		if h.namespace, err = os.Open("/proc/thread-self/ns/net"); err != nil {
			return
		}
		// The default may be bbr, which paces packets. Reno is always allowed.
		if err = os.WriteFile("/proc/sys/net/ipv4/tcp_congestion_control", []byte("reno"), 0); err == nil {
			tun, err = openTUN(h.address)
		}
		if err != nil {
			_ = h.namespace.Close()
		}
	})
	return h, tun, err
}

// onThread runs f on a new thread that ends with f, so that f may change the thread's namespace.
func onThread(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so the thread ends with the goroutine
		f()
	}()
	<-done
}

// openTUN creates a TUN device in the thread's namespace, and enables it and the loopback device.
func openTUN(address string) (*os.File, error) {
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open /dev/net/tun: %w", err)
	}
	tun := os.NewFile(uintptr(fd), "/dev/net/tun")
	s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, errors.Join(err, tun.Close())
	}
	defer unix.Close(s)
	const up uint16 = unix.IFF_UP | unix.IFF_RUNNING
	err = errors.Join(
		setDevice(fd, "tun0", unix.TUNSETIFF, uint16(unix.IFF_TUN|unix.IFF_NO_PI|unix.IFF_VNET_HDR)),
		// Let TCP segments of up to 64 KiB pass as one packet.
		unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, unix.TUN_F_CSUM|unix.TUN_F_TSO4),
		setDevice(s, "tun0", unix.SIOCSIFADDR, address),
		setDevice(s, "tun0", unix.SIOCSIFNETMASK, "255.255.255.0"),
		setDevice(s, "tun0", unix.SIOCSIFFLAGS, up),
		setDevice(s, "lo", unix.SIOCSIFFLAGS, up),
	)
	if err != nil {
		return nil, errors.Join(err, tun.Close())
	}
	return tun, nil
}

// setDevice calls ioctl for a network device. value is flags (uint16) or an IP address (string).
func setDevice(fd int, device string, request uint, value any) error {
	r, err := unix.NewIfreq(device)
	if err != nil {
		return err
	}
	switch v := value.(type) {
	case uint16:
		r.SetUint16(v)
	case string:
		err = r.SetInet4Addr(net.ParseIP(v).To4())
	}
	if err == nil {
		err = unix.IoctlIfreq(fd, request, r)
	}
	if err != nil {
		return fmt.Errorf("ioctl %#x on %s: %w", request, device, err)
	}
	return nil
}

// start starts a command on the host. It is killed when this process or the test ends.
func (h *host) start(cmd *exec.Cmd) error {
	started := make(chan error)
	go onThread(func() {
		err := unix.Setns(int(h.namespace.Fd()), unix.CLONE_NEWNET)
		if err == nil {
			cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
			err = cmd.Start()
		}
		started <- err
		<-h.ctx.Done() // the kernel sends the signal when the thread ends, not the process
	})
	return <-started
}

// dial connects from the host to an IP address and port.
func (h *host) dial(ctx context.Context, address string) (c net.Conn, err error) {
	onThread(func() {
		if err = unix.Setns(int(h.namespace.Fd()), unix.CLONE_NEWNET); err == nil {
			c, err = new(net.Dialer).DialContext(ctx, "tcp", address)
		}
	})
	return c, err
}

// cut starts or stops dropping all packets from and to a host or, for [siteLink], all packets between sites.
func (hs *hosts) cut(t testing.TB, host int, cut bool) {
	t.Helper()
	command := []byte{byte(host), 0}
	if cut {
		command[1] = 1
	}
	_, err := hs.control.Write(command)
	require.NoError(t, err)
}
