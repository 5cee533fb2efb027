// Package conf reads cluster.conf, which lists the nodes of a new cluster, and configures replication:
//
//	node 1 192.168.1.10 9001 leader      # number, host, port; the leader campaigns first
//	node 2 192.168.1.11 9002 follower
//	node 3 192.168.1.12 9003 follower
//
//	quorum 2                  # nodes that must have an append on disk before it is acknowledged; default: a majority
//	timeout 5000              # ms after which an append fails; default 5000
//	max_lag 1000              # records by which a follower in sync may be behind; default 1000
//	heartbeat 2000            # ms between reports of followers; default 2000
//	election_timeout 1000     # ms without a leader before a follower campaigns; default 1000
//
// A time may have a unit instead, as in 5s. Words are separated by spaces and tabs. # starts a comment.
// Lines may be in any order.
package conf

import (
	"errors"
	"fmt"
	"math"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
)

// Conf is the content of a cluster.conf.
type Conf struct {
	// Nodes are in the order of the file. Exactly one is Preferred.
	Nodes []Node
	// Quorum is the number of nodes on which an append must be durable before it is acknowledged: a majority of Nodes
	// or more. 0 means a majority of the current members.
	Quorum int
	// Timeout is the time after which an append fails that was not acknowledged.
	Timeout time.Duration
	// MaxLag is the number of records by which a follower may be behind and still count as in sync.
	MaxLag uint64
	// Heartbeat is the interval between reports of a follower to the leader.
	Heartbeat time.Duration
	// ElectionTimeout is the time without a leader after which a follower campaigns.
	ElectionTimeout time.Duration
}

// Node is one node of the cluster.
type Node struct {
	ID   core.NodeID
	Host string
	Port uint16
	// Preferred reports whether the file marks the node as leader: it campaigns first.
	Preferred bool
}

// Address returns "host:port".
func (n *Node) Address() string { return net.JoinHostPort(n.Host, strconv.Itoa(int(n.Port))) }

// Preferred returns the number of the node that the file marks as leader, which campaigns first.
func (c *Conf) Preferred() core.NodeID {
	for _, n := range c.Nodes {
		if n.Preferred {
			return n.ID
		}
	}
	return 0
}

// Node returns the node with this number; false if there is no such node.
func (c *Conf) Node(id core.NodeID) (Node, bool) {
	for _, n := range c.Nodes {
		if n.ID == id {
			return n, true
		}
	}
	return Node{}, false
}

// Limits of a cluster.conf.
const (
	// MaxNodes is the maximum number of nodes.
	MaxNodes = 31
	// MinElectionTimeout is the shortest election timeout.
	MinElectionTimeout = 50 * time.Millisecond
	// maxMillis is the longest timeout or heartbeat interval: one day.
	maxMillis = 24 * 60 * 60 * 1000
)

// parser is the state of Parse.
type parser struct {
	File
	conf Conf
}

// defaults has the values of settings that the file does not have.
var defaults = Conf{Timeout: 5 * time.Second, MaxLag: 1000, Heartbeat: 2 * time.Second, ElectionTimeout: time.Second}

// Alone returns the configuration of a server without a cluster.conf: a cluster of one node, which has no address.
func Alone(id core.NodeID) Conf {
	c := defaults
	c.Nodes = []Node{{ID: id, Preferred: true}}
	return c
}

// Parse parses the text of a cluster.conf. The error lists every mistake on a line of the form "path:line: text".
func Parse(path string, text []byte) (Conf, error) {
	p := &parser{File{Path: path}, defaults}
	for words := range p.Lines(text) {
		p.parse(words)
	}
	p.check()
	if err := p.Err(); err != nil {
		return Conf{}, err
	}
	return p.conf, nil
}

// parse parses the words of a line.
func (p *parser) parse(words []string) {
	key, values := words[0], words[1:]
	if key == "node" {
		p.node(values)
		return
	}
	switch {
	case !slices.Contains([]string{"quorum", "timeout", "max_lag", "heartbeat", "election", "election_timeout"}, key):
		p.Errorf("%q: must be node, quorum, timeout, max_lag, heartbeat, election or election_timeout", key)
	case len(values) == 0:
		p.Errorf("%s: must have a value", key)
	case p.Once(key):
		value := strings.Join(values, " ") // as in "5 seconds"
		if err := p.conf.set(key, value); err != nil {
			p.Errorf("%s %q: %v", key, value, err)
		}
	}
}

// set parses the value of a setting.
func (c *Conf) set(key, value string) (err error) {
	switch key {
	case "quorum":
		c.Quorum, err = units.ParseBetween(value, 1, MaxNodes)
	case "max_lag":
		c.MaxLag, err = units.ParseBetween[uint64](value, 0, 1<<62)
	case "timeout":
		c.Timeout, err = parseDuration(value, time.Millisecond)
	case "heartbeat":
		c.Heartbeat, err = parseDuration(value, time.Millisecond)
	case "election_timeout":
		c.ElectionTimeout, err = parseDuration(value, MinElectionTimeout)
	case "election":
		if value == "static" {
			err = errors.New("is no longer supported, because the nodes always elect their leader: remove this line; " +
				"the node marked leader stays the preferred leader, which a new cluster elects first")
		} else if value != "auto" {
			err = errors.New("must be auto")
		}
	}
	return err
}

// parseDuration parses a number of milliseconds, or a duration with a unit.
func parseDuration(text string, least time.Duration) (time.Duration, error) {
	millis, err := units.ParseMillis(text)
	if err == nil && (millis < least.Milliseconds() || millis > maxMillis) {
		err = fmt.Errorf("must be from %v to 1d", least)
	}
	return time.Duration(millis) * time.Millisecond, err
}

// node parses the words after "node".
func (p *parser) node(words []string) {
	if len(words) != 4 {
		p.Errorf("node: must have 4 values, not %d: a number, a host, a port, and leader or follower", len(words))
		return
	}
	var n Node
	n.ID, _ = p.NodeID(words[0])
	if n.Host = strings.Trim(words[1], "[]"); n.Host == "" || strings.ContainsAny(n.Host, "[]/ ") {
		p.Errorf("host %q: must be a name or an address", words[1])
	}
	port, err := units.ParseBetween[uint16](words[2], 1, math.MaxUint16)
	if err != nil {
		p.Errorf("port %q: %v", words[2], err)
	}
	n.Port = port
	if err == nil && n.Host != "" {
		// Once records an error if an earlier line has the same address or, below, is also marked as leader.
		p.Once("address " + n.Address())
	}
	switch words[3] {
	case "leader":
		n.Preferred = true
		p.Once("the leader")
	case "follower":
	default:
		p.Errorf("%q: must be leader or follower", words[3])
	}
	p.conf.Nodes = append(p.conf.Nodes, n)
}

// check reports the errors that concern the file as a whole, such as a missing leader or an impossible quorum.
func (p *parser) check() {
	n := len(p.conf.Nodes)
	majority := n/2 + 1
	switch {
	case n == 0:
		p.Errorf("no nodes: add a line such as \"node 1 127.0.0.1 9001 leader\"")
		return
	case n > MaxNodes:
		p.Errorf("%s: must be at most %d", units.Count(n, "node"), MaxNodes)
	}
	if p.seen["the leader"] == 0 {
		p.Errorf("no leader: exactly one node must be marked as leader")
	}
	if q := p.conf.Quorum; q > 0 && (q < majority || q > n) {
		p.Line = p.seen["quorum"]
		p.Errorf("quorum %d of %d: must be a majority of the nodes, from %d to %d", q, n, majority, n)
	}
}
