package main

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
)

// readPeers builds the cluster configuration from --peers, and determines this node's id from --node-id or the host
// name. setting is the flag or environment variable as the user wrote it, for error messages.
func (c *config) readPeers(setting string) (err error) {
	m := &c.member
	if m.Conf, err = parsePeers(c.peers); err != nil {
		return fmt.Errorf("%s: %w", setting, err)
	}
	// Keep "--peers" or "ZUE_PEERS", without the value.
	c.confSource, _, _ = strings.Cut(strings.ReplaceAll(setting, "=", " "), " ")
	m.Self = core.NodeID(c.nodeID)
	if m.Self != 0 {
		return nil
	}
	host, err := os.Hostname()
	if err == nil {
		m.Self, err = findSelf(m.Conf.Nodes, host, c.port)
	}
	if err != nil {
		return fmt.Errorf("%s: %w: set ZUE_NODE_ID to the position of this node in the list, from 1", setting, err)
	}
	return nil
}

// parsePeers returns the configuration of a cluster whose nodes have these addresses, with commas between them. The
// first is node 1.
func parsePeers(peers string) (conf.Conf, error) {
	c := conf.Alone(1) // for its default settings
	c.Nodes = nil
	for address := range strings.SplitSeq(peers, ",") {
		address = strings.TrimSpace(address)
		if err := server.CheckAddress(address); err != nil {
			return c, fmt.Errorf("%q: %w", address, err)
		}
		host, text, _ := net.SplitHostPort(address) // both were checked
		port, _ := strconv.Atoi(text)
		n := conf.Node{ID: core.NodeID(len(c.Nodes) + 1), Host: host, Port: uint16(port), Preferred: len(c.Nodes) == 0}
		if slices.ContainsFunc(c.Nodes, func(o conf.Node) bool { return o.Address() == n.Address() }) {
			return c, fmt.Errorf("%s occurs twice", address)
		}
		c.Nodes = append(c.Nodes, n)
	}
	if len(c.Nodes) > conf.MaxNodes {
		return c, fmt.Errorf("%s: must be at most %d", units.Count(len(c.Nodes), "node"), conf.MaxNodes)
	}
	return c, nil
}

// findSelf returns the node whose host is the name of this machine. Either name may be short: zue-1 matches
// zue-1.zue.svc. If several nodes match, the port decides.
func findSelf(nodes []conf.Node, hostname string, port uint16) (core.NodeID, error) {
	// The trailing dots make the prefix tests compare whole labels, so that zue-1 does not match zue-10.
	own := strings.ToLower(hostname) + "."
	found := slices.DeleteFunc(slices.Clone(nodes), func(n conf.Node) bool {
		host := strings.ToLower(strings.TrimSuffix(n.Host, ".")) + "."
		isIP := net.ParseIP(n.Host) != nil
		matches := strings.HasPrefix(host, own) || strings.HasPrefix(own, host)
		return isIP || !matches
	})
	if len(found) == 0 {
		return 0, fmt.Errorf("no node has the name of this host, %s", hostname)
	}
	if len(found) > 1 {
		found = slices.DeleteFunc(found, func(n conf.Node) bool { return n.Port != port })
	}
	if len(found) != 1 {
		return 0, errors.New("several nodes have the name of this host")
	}
	return found[0].ID, nil
}
