package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/coordinator"
)

const (
	// nodeTimeout limits how long the page waits for another node.
	nodeTimeout = time.Second
	// maxNodeBytes bounds the answer of another node.
	maxNodeBytes = 4 << 20
	// The page warns if less than 1/lowDisk of a disk is free, like the alert ZueDiskAlmostFull.
	lowDisk = 20
)

// node is the state of a node, as it tells the others.
type node struct {
	Node    uint16 `json:"node"`
	Address string `json:"address,omitempty"`
	// Error is why the node does not answer. Then the following fields are empty.
	Error   string            `json:"error,omitempty"`
	Status  *wire.Status      `json:"status,omitempty"`
	Samples []sample          `json:"samples,omitempty"`
	Groups  []coordinator.Lag `json:"groups,omitempty"`
}

// cluster is the state of all nodes.
type cluster struct {
	Now      int64    `json:"now"` // Unix time in milliseconds
	Nodes    []node   `json:"nodes"`
	Warnings []string `json:"warnings,omitempty"`
}

// since returns the time after which the client wants samples.
func since(r *http.Request) int64 {
	ms, _ := strconv.ParseInt(r.FormValue("since"), 10, 64) // without it, all samples
	return ms
}

// node returns the state of this node, with the samples that a request wants.
func (s *Server) node(r *http.Request) (node, error) {
	st, err := callerOf(r).Status()
	if err != nil {
		return node{}, err
	}
	return node{Node: st.Cluster.Node, Address: st.Cluster.Address, Status: &st, Samples: s.history.after(since(r)), Groups: s.o.Groups.Lags()}, nil
}

// cluster asks all nodes for their states, at the same time.
func (s *Server) cluster(r *http.Request) (any, error) {
	own, err := s.node(r)
	if err != nil {
		return nil, err
	}
	c := cluster{Now: time.Now().UnixMilli(), Nodes: []node{own}}
	for _, n := range own.Status.Cluster.Nodes {
		if n.Node != own.Node {
			c.Nodes = append(c.Nodes, node{Node: n.Node, Address: n.Address})
		}
	}
	var tasks sync.WaitGroup
	for i := 1; i < len(c.Nodes); i++ {
		tasks.Go(func() { c.Nodes[i].ask(r.Context(), s.askNode, since(r)) })
	}
	tasks.Wait()
	slices.SortFunc(c.Nodes, func(a, b node) int { return int(a.Node) - int(b.Node) })
	c.warn()
	return c, nil
}

// warn collects the warnings of all nodes. It shows equal ones once.
func (c *cluster) warn() {
	from := map[string]string{} // the nodes that have a warning
	for _, n := range c.Nodes {
		if n.Status == nil {
			c.Warnings = append(c.Warnings, fmt.Sprintf("Node %d at %s does not answer (%s): start it again, or check the network.", n.Node, n.Address, n.Error))
			continue
		}
		if c.lagging(n.Node) {
			c.Warnings = append(c.Warnings, fmt.Sprintf("Node %d is not in sync: if this lasts, check its disk and its network.", n.Node))
		}
		for _, w := range warningsOf(n.Status) {
			if from[w] != "" {
				from[w] += ", "
			}
			from[w] += strconv.Itoa(int(n.Node))
		}
	}
	for _, w := range slices.Sorted(maps.Keys(from)) {
		if len(c.Nodes) > 1 {
			w = fmt.Sprintf("Node %s: %s", from[w], w)
		}
		c.Warnings = append(c.Warnings, w)
	}
}

// warningsOf returns the warnings of a status, and adds those for a failed log and a full disk.
func warningsOf(st *wire.Status) []string {
	w := slices.Clone(st.Warnings)
	if st.Failed != "" {
		w = append(w, fmt.Sprintf("appends are refused (%s): correct the cause, and restart the server", st.Failed))
	}
	if h := &st.Host; h.FreeBytes < h.DiskBytes/lowDisk {
		w = append(w, fmt.Sprintf("the disk has only %d %% left: shorten the retention of large topics, trim them, or use a larger disk", 100*h.FreeBytes/h.DiskBytes))
	}
	return w
}

// lagging reports whether the leader says that a node is not in sync.
func (c *cluster) lagging(id uint16) bool {
	return slices.ContainsFunc(c.Nodes, func(n node) bool {
		return n.Status != nil && n.Status.Cluster != nil &&
			slices.ContainsFunc(n.Status.Cluster.Replicas, func(r wire.ReplicaStatus) bool { return r.Node == id && !r.InSync })
	})
}

// ask gets the state of another node.
func (n *node) ask(ctx context.Context, send func(*http.Request) (*http.Response, error), since int64) {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	address := n.Address
	err := func() error {
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://%s/node.json?since=%d", address, since), nil)
		if err != nil {
			return err
		}
		r.Host = "localhost" // the node may not know its own name
		answer, err := send(r)
		if err != nil {
			return err
		}
		defer answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			return fmt.Errorf("it answers %s", answer.Status)
		}
		return json.NewDecoder(http.MaxBytesReader(nil, answer.Body, maxNodeBytes)).Decode(n)
	}()
	if system := syscall.Errno(0); errors.As(err, &system) {
		err = system // without the address, which the page shows
	}
	if err != nil {
		*n = node{Node: n.Node, Address: address, Error: err.Error()}
	}
	n.Address = address
}

// askNode sends a request to another node.
func (s *Server) askNode(r *http.Request) (*http.Response, error) {
	keys := s.o.Broker.Keys
	if token := keys.NodeToken(); token != "" {
		r.Header.Set("Authorization", token)
	}
	dial := func(_ context.Context, _, address string) (net.Conn, error) {
		return keys.DialNode(r.Context(), address)
	}
	return (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(r)
}
