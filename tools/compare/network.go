package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"time"
)

// network connects simulated machines through a switch. Two cores cannot show that more nodes are faster, because the
// nodes share them. But if each node has a slow network link of its own, that link is the bottleneck, as it is in a
// large cluster.
type network struct {
	// clients has the switch. The clients run there, so nothing limits their traffic.
	clients  namespace
	machines []machine
	// nodes has those of the machines that run a node. A last machine may run the bucket.
	nodes []machine
}

// machine is a network namespace with one link to the switch.
type machine struct {
	namespace
	host string // its IP address
	port string // the name of the link's other end, at the switch
}

// portName returns the name of the switch's port for a machine, counted from 0.
func portName(machine int) string { return fmt.Sprint("port", machine+1) }

// dial connects to an address from within the namespace.
func (ns namespace) dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = ns.do(func() error {
		conn, err = (&net.Dialer{Timeout: time.Second}).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// checkNetwork returns an error if this process cannot create a network.
func checkNetwork() error {
	if os.Geteuid() != 0 {
		return errors.New("it needs root")
	}
	for _, program := range []string{"ip", "tc"} {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("it needs iproute2: %w", err)
		}
	}
	return nil
}

// useCubic returns the command that makes TCP use Linux's default congestion control on a device, whatever the machine
// is configured to use.
func useCubic(device string) string {
	return "ip route replace 10.0.0.0/24 dev " + device + " congctl cubic"
}

// create creates the switch and the machines, without limits. The caller must call close, even after an error.
func (n *network) create(ctx context.Context, machines int) (err error) {
	if n.clients, err = newNamespace(); err != nil {
		return err
	}
	err = n.clients.run(ctx, "ip link set lo up", "ip link add switch type bridge",
		"ip address add 10.0.0.254/24 dev switch", "ip link set switch up", useCubic("switch"))
	if err != nil {
		return err
	}
	for i := range machines {
		ns, err := newNamespace()
		if err != nil {
			return err
		}
		m := machine{namespace: ns, host: fmt.Sprintf("10.0.0.%d", i+1), port: portName(i)}
		n.machines = append(n.machines, m)
		err = n.clients.run(ctx, "ip link add "+m.port+" type veth peer name eth0 netns "+m.path(),
			"ip link set "+m.port+" master switch up")
		if err != nil {
			return err
		}
		err = m.run(ctx, "ip link set lo up", "ip address add "+m.host+"/24 dev eth0", "ip link set eth0 up",
			useCubic("eth0"))
		if err != nil {
			return err
		}
	}
	return nil
}

// addresses returns the addresses of all nodes with the first port, followed by those with the second, and so on.
func (n *network) addresses(ports ...int) (all []string) {
	for _, port := range ports {
		for _, m := range n.nodes {
			all = append(all, fmt.Sprintf("%s:%d", m.host, port))
		}
	}
	return all
}

// limit limits the link of each node to a number of bytes per second in each direction, including the headers of
// packets. With 0, it does nothing.
func (n *network) limit(ctx context.Context, bytesPerSecond int64) error {
	if bytesPerSecond == 0 {
		return nil
	}
	// The burst covers 5 ms, so that a late timer on a busy machine does not lower the rate.
	qdisc := fmt.Sprintf("tbf rate %dbps burst %d latency 50ms", bytesPerSecond, max(bytesPerSecond/200, 32<<10))
	for _, m := range n.nodes {
		if err := m.run(ctx, "tc qdisc replace dev eth0 root "+qdisc); err != nil {
			return err
		}
		if err := n.clients.run(ctx, "tc qdisc replace dev "+m.port+" root "+qdisc); err != nil {
			return err
		}
	}
	return nil
}

// close releases the namespaces.
func (n *network) close() {
	for _, m := range n.machines {
		_ = m.file.Close() // it was only read
	}
	if n.clients.file != nil {
		_ = n.clients.file.Close()
	}
}
