package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/coordinator"
)

const (
	// nodeTimeout limits how long the page waits for another node.
	nodeTimeout = time.Second
	// maxNodeBytes bounds the answer of another node.
	maxNodeBytes = 4 << 20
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

// status returns the status of this node, with the addresses at which the client of a request reaches the nodes.
func status(r *http.Request) (wire.Status, error) {
	st, err := callerOf(r).Status()
	if err == nil && connOf(r).External() {
		st.Cluster.UseExternal()
	}
	return st, err
}

// node returns the state of this node, with the samples that a request wants.
func (s *Server) node(r *http.Request) (node, error) {
	st, err := status(r)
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
		tasks.Go(func() { s.ask(r.Context(), &c.Nodes[i], since(r)) })
	}
	tasks.Wait()
	slices.SortFunc(c.Nodes, func(a, b node) int { return int(a.Node) - int(b.Node) })
	c.warn()
	return c, nil
}

// warn collects the urgent problems, the problems of transactions, and the nodes that lag.
func (c *cluster) warn() {
	nodes := make([]health.Node, len(c.Nodes))
	for i, n := range c.Nodes {
		nodes[i] = health.Node{ID: n.Node, Status: n.Status}
		if n.Status == nil || n.Status.Cluster == nil {
			nodes[i] = health.Node{ID: n.Node, Err: errors.New(n.Error)}
		}
	}
	all := health.NewCluster(nodes)
	urgent := slices.DeleteFunc(all.Problems(), func(p health.Problem) bool { return !p.Urgent })
	for _, p := range slices.Concat(urgent, all.Transactions(), all.Lagging()) {
		c.Warnings = append(c.Warnings, p.Text)
	}
}

// ask gets the state of another node.
func (s *Server) ask(ctx context.Context, n *node, since int64) {
	address := n.Address
	err := s.get(ctx, fmt.Sprintf("http://%s/node.json?since=%d", s.o.Broker.Cluster.Reach(n.Node), since), n)
	if system, ok := errors.AsType[syscall.Errno](err); ok {
		err = system // without the address, which the page shows
	}
	if err != nil {
		*n = node{Node: n.Node, Error: err.Error()}
	}
	n.Address = address
}

// get sends a request to another node, and decodes its answer into n.
func (s *Server) get(ctx context.Context, url string, n *node) error {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	select {
	case s.asking <- struct{}{}:
		defer func() { <-s.asking }()
	case <-ctx.Done():
		return ctx.Err()
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	r.Host = "localhost" // the node may not know its own name
	keys := s.o.Broker.Keys
	if token := keys.NodeToken(); token != "" {
		r.Header.Set("Authorization", token)
	}
	dial := func(_ context.Context, _, address string) (net.Conn, error) { return keys.DialNode(ctx, address) }
	answer, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("it answers %s", answer.Status)
	}
	return json.NewDecoder(http.MaxBytesReader(nil, answer.Body, maxNodeBytes)).Decode(n)
}
