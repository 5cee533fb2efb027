package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/wire"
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
	Error   string       `json:"error,omitempty"`
	Status  *wire.Status `json:"status,omitempty"`
	Samples []sample     `json:"samples,omitempty"`
	Groups  []Group      `json:"groups,omitempty"`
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

// node returns the state of this node, with the samples after a time.
func (s *Server) node(since int64) node {
	st := s.o.Status()
	n := node{Node: 1, Status: &st, Samples: s.history.after(since), Groups: s.o.Groups()}
	if c := st.Cluster; c != nil {
		n.Node, n.Address = c.Node, c.Address
	}
	return n
}

// cluster asks all nodes for their states, at the same time.
func (s *Server) cluster(r *http.Request) (any, error) {
	own := s.node(since(r))
	c := cluster{Now: time.Now().UnixMilli(), Nodes: []node{own}}
	if own.Status.Cluster != nil {
		var tasks sync.WaitGroup
		others := make([]node, 0, len(own.Status.Cluster.Nodes))
		for _, n := range own.Status.Cluster.Nodes {
			if n.Node != own.Node {
				others = append(others, node{Node: n.Node, Address: n.Address})
			}
		}
		for i := range others {
			tasks.Go(func() { others[i].ask(r.Context(), s.o.AskNode, since(r)) })
		}
		tasks.Wait()
		c.Nodes = append(c.Nodes, others...)
		slices.SortFunc(c.Nodes, func(a, b node) int { return int(a.Node) - int(b.Node) })
	}
	c.warn()
	return c, nil
}

// warn collects the urgent problems, and the nodes that lag.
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
	for _, p := range append(urgent, all.Lagging()...) {
		c.Warnings = append(c.Warnings, p.Text)
	}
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
