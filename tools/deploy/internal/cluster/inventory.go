package cluster

import (
	"crypto/rand"
	"fmt"
	"maps"
	"net"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/tools/deploy/internal/machine"
)

// Inventory is the parsed configuration file of zue-deploy, which lists the cluster's machines and how to reach them.
type Inventory struct {
	Nodes []Node
	// Secret is the file with the secret that the nodes share, and Programs the directory with the programs to install,
	// or "". Relative names are relative to the directory of the inventory.
	Secret, Programs string
	// TLS is the directory with the CA and any certificates that the operator supplies. If it is empty, TLS is off.
	TLS string
}

// Node is the inventory's description of one node and its machine.
type Node struct {
	ID      core.NodeID
	Address string        // host:port for clients and other nodes
	Route   []machine.Hop // any ssh jump hosts, followed by the machine's own ssh server
	Dir     string        // the node stores its log in Dir/data
	// Flags maps the names of zue-server flags, without "--", to their values.
	Flags map[string]string
}

// DefaultDir is where a node stores its data unless the inventory sets the option "dir".
const DefaultDir = "/var/lib/zue"

// ParseInventory parses zue-deploy's configuration file, which lists the machines of a cluster. text is the content of
// the file at path. The error lists every invalid line.
func ParseInventory(path string, text []byte) (*Inventory, error) {
	p := parser{File: conf.File{Path: path}}
	files := map[string]*string{"secret": &p.inv.Secret, "tls": &p.inv.TLS, "programs": &p.inv.Programs}
	var all []string
	allLine := 0
	type line struct {
		number int
		words  []string
	}
	var nodes []line
	for words := range p.Lines(text) {
		switch {
		case words[0] == "node":
			// Parse it later, because the "all" line, with the defaults for all nodes, may still follow.
			nodes = append(nodes, line{p.Line, words[1:]})
		case words[0] == "all" && p.Once("all"): // Once reports a duplicate as an error
			all, allLine = words[1:], p.Line
		case files[words[0]] != nil:
			p.file(words, files[words[0]])
		case words[0] != "all":
			p.Errorf("%q: must be node, all, secret, tls or programs", words[0])
		}
	}
	common := Node{Dir: DefaultDir, Flags: map[string]string{}}
	p.Line = allLine
	p.options(&common, all)
	for _, n := range nodes {
		p.Line = n.number
		p.node(n.words, common)
	}
	p.Line = 0 // the remaining errors concern the whole file
	if len(nodes) == 0 {
		p.Errorf("no nodes: add a line such as \"node 1 10.0.0.1:9000\"")
	}
	if p.inv.Secret == "" {
		p.Errorf("no secret: add a line such as \"secret %s\"; \"zue-deploy init\" creates the file", SecretName)
	}
	return &p.inv, p.Err()
}

// parser holds the state of parsing zue-deploy's configuration file: the current line, the errors and the result so
// far.
type parser struct {
	conf.File
	inv Inventory
}

// file parses a configuration line such as "secret zue.secret", and stores the path in *field. A relative path is
// resolved against the directory of the configuration file. A repeated keyword is an error.
func (p *parser) file(words []string, field *string) {
	if len(words) != 2 {
		p.Errorf("%s: must have one value, not %d", words[0], len(words)-1)
		return
	}
	name := words[1]
	if !filepath.IsAbs(name) {
		name = filepath.Join(filepath.Dir(p.Path), name)
	}
	if p.Once(words[0]) {
		*field = name
	}
}

// node parses a line such as "node 1 10.0.0.1:9000 dir=/srv/zue", without its first word, and adds the node to the
// inventory. common holds the default options for all nodes.
func (p *parser) node(words []string, common Node) {
	if len(words) < 2 {
		p.Errorf("node: must have a number and an address, such as \"node 1 10.0.0.1:9000\"")
		return
	}
	n := common
	n.Route, n.Flags = slices.Clone(n.Route), maps.Clone(n.Flags)
	id, ok := p.NodeID(words[0])
	if !ok {
		return
	}
	n.ID, n.Address = id, words[1]
	host, port, err := net.SplitHostPort(n.Address)
	number, portErr := strconv.ParseUint(port, 10, 16)
	if err != nil || host == "" || portErr != nil || number == 0 {
		p.Errorf("address %q: must be host:port, such as 10.0.0.1:9000", n.Address)
		return
	}
	if !p.Once("address " + n.Address) { // Once reports a duplicate as an error
		return
	}
	ssh := machine.Hop{User: "root", Address: net.JoinHostPort(host, "22")}
	n.Route = append(n.Route, ssh)
	p.options(&n, words[2:])
	var route []string
	for _, hop := range n.Route {
		route = append(route, hop.Address)
	}
	p.Once("machine " + strings.Join(route, ",")) // two nodes cannot share a machine
	if net.ParseIP(host) == nil && n.Flags["listen"] == "" {
		p.Errorf("address %s: must have an IP address, or the node needs --listen=<address>", n.Address)
	}
	if p.inv.TLS != "" {
		n.Flags["tls-cert"], n.Flags["tls-key"], n.Flags["tls-ca"] = certPath, certPath, caPath
	}
	p.inv.Nodes = append(p.inv.Nodes, n)
}

// managedFlags lists the flags of zue-server that zue-deploy sets itself, and that an inventory must not set.
var managedFlags = []string{"join", "cluster-secret-file", "tls-cert", "tls-key", "tls-ca"}

// hiddenDirs matches the directories that the server cannot access, because its systemd unit sets ProtectHome.
var hiddenDirs = regexp.MustCompile(`^/(home|root|run/user)(/|$)`)

// options parses the name=value options of an inventory line into n. n.ID is 0 for the "all" line, which sets the
// defaults for all nodes.
func (p *parser) options(n *Node, words []string) {
	for _, word := range words {
		name, value, ok := strings.Cut(word, "=")
		flag, isFlag := strings.CutPrefix(name, "--")
		switch {
		case !ok || value == "":
			p.Errorf("option %q: must be name=value", word)
		case strings.ContainsAny(value, "\"'\\$`%"):
			p.Errorf("option %q: must not have quotes, backslashes, $ or %%", word)
		case isFlag && slices.Contains(managedFlags, flag):
			p.Errorf("%s: zue-deploy sets this flag itself", name)
		case word == "--tls=off" && p.inv.TLS == "":
			n.Flags[flag] = value
		case name == "--tls" && (p.inv.TLS == "" || value != tlsOptional && value != tlsRequired):
			p.Errorf("%s: must be optional or required, and needs a line such as \"tls %s\"", word, TLSName)
		case isFlag:
			n.Flags[flag] = value
		case name == "dir" && hiddenDirs.MatchString(path.Clean(value)):
			p.Errorf("dir %q: must not be in /home, /root or /run/user, which the service cannot access", value)
		case name == "dir" && path.IsAbs(value) && path.Clean(value) != "/":
			n.Dir = path.Clean(value)
		case name == "dir":
			p.Errorf("dir %q: must be an absolute path below /", value)
		case name == "ssh" && n.ID != 0:
			// The last hop of a node's route is its own machine. Earlier hops are jump hosts.
			n.Route[len(n.Route)-1] = p.hop(value)
		case name == "jump":
			var route []machine.Hop
			for _, hop := range strings.Split(value, ",") {
				route = append(route, p.hop(hop))
			}
			if n.ID != 0 {
				route = append(route, n.Route[len(n.Route)-1])
			}
			n.Route = route
		default:
			p.Errorf("option %q: must be ssh, jump, dir or a flag of zue-server such as --sync", name)
		}
	}
}

// hop parses the address of an ssh server, [user@]host[:port]. The defaults are root and port 22.
func (p *parser) hop(text string) machine.Hop {
	h := machine.Hop{User: "root", Address: text}
	if user, address, ok := strings.Cut(text, "@"); ok {
		h.User, h.Address = user, address
	}
	if _, _, err := net.SplitHostPort(h.Address); err != nil {
		h.Address = net.JoinHostPort(strings.Trim(h.Address, "[]"), "22")
	}
	if host, _, err := net.SplitHostPort(h.Address); err != nil || host == "" || h.User == "" {
		p.Errorf("ssh server %q: must be user@host or user@host:port", text)
	}
	return h
}

// Host returns the host of the node's address.
func (n *Node) Host() string {
	host, _, _ := net.SplitHostPort(n.Address) // the parser has checked it
	return host
}

// Port returns the port of the node's address.
func (n *Node) Port() string {
	_, port, _ := net.SplitHostPort(n.Address)
	return port
}

// bootstrapConf returns the content of the cluster.conf file with which the inventory's nodes form a new cluster.
func (inv *Inventory) bootstrapConf() ([]byte, error) {
	text := []byte("# Written by zue-deploy. Only the first start of the cluster uses this list.\n")
	for i, n := range inv.Nodes {
		role := "follower"
		if i == 0 {
			role = "leader"
		}
		text = fmt.Appendf(text, "node %d %s %s %s\n", n.ID, n.Host(), n.Port(), role)
	}
	if _, err := conf.Parse("cluster.conf", text); err != nil {
		return nil, fmt.Errorf("the inventory makes no valid cluster.conf: %w", err)
	}
	return text, nil
}

// Names of the files that "zue-deploy init" writes.
const (
	InventoryName = "zue-deploy.conf"
	SecretName    = "zue.secret"
	TLSName       = "zue-tls"
)

// Template returns the commented configuration file that "zue-deploy init" writes. It has a node on port 9000 for each
// of the machines, which are given as [user@]host[:ssh port].
func Template(machines []string, withTLS bool) string {
	var nodes strings.Builder
	for i, m := range machines {
		host := m[strings.Index(m, "@")+1:]
		if name, _, err := net.SplitHostPort(host); err == nil {
			host = name
		}
		fmt.Fprintf(&nodes, "node %d %s", i+1, net.JoinHostPort(strings.Trim(host, "[]"), "9000"))
		if host != m {
			fmt.Fprintf(&nodes, " ssh=%s", m)
		}
		nodes.WriteByte('\n')
	}
	tls := "tls " + TLSName
	if !withTLS {
		tls = "#" + tls
	}
	return fmt.Sprintf(template, nodes.String(), SecretName, tls)
}

// template is the format string for the inventory file that "zue-deploy init" writes.
const template = `# The machines of a Zue cluster, for zue-deploy.

# Each node has a number, and the address at which clients and the other nodes reach it. Options can follow:
#   ssh=user@host:port    ssh server of the machine; default: root at the node's host
#   jump=user@host:port   ssh server through which to connect; separate several by commas
#   dir=/srv/zue          directory for the data, which then belongs to Zue; default: /var/lib/zue
#   --sync=always         any flag of zue-server
%s
# Options of all nodes:
#all jump=admin@gate.example --retention-age=168h

# File with the secret that the nodes share. Keep it private.
secret %s

# Directory with the CA for TLS: ca.pem and ca.key. "zue-deploy init --tls" creates it. To use your own
# certificates instead of ca.key, add node-1.pem, node-1.key and so on.
%s

# Directory with the zue-server and zue-client to install. Default: the directory of zue-deploy.
#programs bin
`

// NewSecret returns a new secret for a cluster.
func NewSecret() string { return rand.Text() + rand.Text() + "\n" }
