package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
)

const (
	// nodeTimeout limits how long a request waits for another node. A new connection with TLS needs several round
	// trips.
	nodeTimeout = 3 * time.Second
	// maxNodeBytes limits the size of another node's response to a status poll.
	maxNodeBytes = 4 << 20
	// Approximate memory, in bytes, for one node's status and for one chart sample in the response of GET /v1/cluster.
	statusMemory = 16 << 10
	sampleMemory = 400
)

// node is one node's status and recent statistics. Each node serves its own at /node.json, and GET /v1/cluster
// collects them.
type node struct {
	Node    uint16      `json:"node"`
	Address string      `json:"address,omitempty"`
	Error   string      `json:"error,omitempty" doc:"Why the node could not be reached. If set, status and samples are missing."`
	Status  *api.Status `json:"status,omitempty"`
	Samples []sample    `json:"samples,omitempty" doc:"The node's throughput and latency for each 10 s of the last hour."`
	Users   []userRate  `json:"busiest_users,omitempty" doc:"The 20 users with the most traffic on this node during the last sample."`
	// Clients is set only in /node.json, on request.
	Clients *api.ClientList `json:"clients,omitempty" hidden:"true"`

	received time.Time // when the node has responded
	isSelf   bool
}

// cluster is the response of GET /v1/cluster: the state of all nodes, as the console shows it.
type cluster struct {
	Now      int64    `json:"now_ms" doc:"Unix time in milliseconds."`
	User     string   `json:"user" doc:"The user of this request. Empty if the server has no users."`
	ReadOnly bool     `json:"read_only" doc:"This node refuses all changes over HTTP."`
	Refusing string   `json:"refusing" doc:"Why appends are refused, or empty."`
	Nodes    []node   `json:"nodes"`
	Warnings []string `json:"warnings"`

	ServedBy      uint16 `json:"served_by,omitempty" doc:"The node that has sent this response."`
	NewestStandby uint16 `json:"newest_standby,omitempty" doc:"Of the standbys that respond, the one whose promotion would lose the least. Absent if none is known to have a complete log."`

	Problems    []finding          `json:"problems" doc:"All findings of zue-client doctor, the most urgent first. Empty if the user may not monitor the cluster."`
	Permissions clusterPermissions `json:"permissions"`
}

// finding is a [health.Problem], under a name that the OpenAPI document does not use for errors.
type finding health.Problem

// clusterPermissions says what the user may do with the cluster as a whole.
type clusterPermissions struct {
	Administer   bool `json:"administer"`
	Monitor      bool `json:"monitor"`
	SeeUsers     bool `json:"see_users"`
	ChangeUsers  bool `json:"change_users" doc:"This also needs a password, a certificate or single sign-on, instead of a token."`
	SeeQuotas    bool `json:"see_quotas"`
	ChangeQuotas bool `json:"change_quotas"`
	ReadAuditLog bool `json:"read_audit_log" doc:"The user may read at least one of its two topics."`
}

// permissionsOf returns the permissions of the request's user. Without users, quotas and the audit log do not exist,
// and HTTP cannot add the first user.
func permissionsOf(x *session) clusterPermissions {
	c := &x.caller
	hasUsers := x.Identity.Name != ""
	mayReadAuditLog := c.Allows(api.PermissionRead, wire.AuditTopic) ||
		c.Allows(api.PermissionRead, wire.AccessAuditTopic)
	return clusterPermissions{
		Administer:   c.Administrator(),
		Monitor:      c.MayMonitor(),
		SeeUsers:     c.MayUseCluster(api.PermissionDescribe),
		ChangeUsers:  hasUsers && c.MayUseCluster(api.PermissionAlter),
		SeeQuotas:    c.MayUseCluster(api.PermissionDescribeConfigs),
		ChangeQuotas: hasUsers && c.MayUseCluster(api.PermissionAlterConfigs),
		ReadAuditLog: hasUsers && mayReadAuditLog,
	}
}

// nodeQuery selects what a node reports in addition to its status.
type nodeQuery struct {
	sinceMillis int64 // only samples after this Unix time
	withClients bool
}

// nodeQueryOf returns the query of a request for /node.json.
func nodeQueryOf(r *http.Request) nodeQuery {
	query := r.URL.Query()
	ms, _ := strconv.ParseInt(query.Get("since_ms"), 10, 64) // without it, all samples
	return nodeQuery{sinceMillis: ms, withClients: query.Get("clients") == "true"}
}

// status returns the status of this node. A client of the external listener gets the nodes' external addresses.
func status(x *session) (api.Status, error) {
	st, err := x.server.options.Monitor.Status(&x.caller)
	if err == nil && x.External() {
		st.Cluster.UseExternal()
	}
	return st, err
}

// node returns this node's status and, if the client may monitor the cluster, the statistics that q selects.
func (s *Server) node(x *session, q nodeQuery) (node, error) {
	st, err := status(x)
	if err != nil {
		return node{}, err
	}
	n := node{Node: st.Cluster.Node, Address: st.Cluster.Address, Status: &st, received: time.Now(), isSelf: true}
	if st.Restricted {
		return n, nil
	}
	n.Samples = s.samples.after(q.sinceMillis)
	n.Users = s.samples.busiestUsers()
	if q.withClients {
		clients, err := broker.Call(&x.caller, api.ListClients, api.ClientQuery{})
		if err != nil {
			return node{}, err
		}
		n.Clients = &clients
	}
	return n, nil
}

// clusterQuery holds the query parameters of GET /v1/cluster.
type clusterQuery struct {
	Since int64 `query:"since_ms" doc:"Only samples after this Unix time in milliseconds."`
}

// describeCluster handles GET /v1/cluster.
func (s *Server) describeCluster(x *session, q *clusterQuery) (c cluster, err error) {
	err = s.runThrottled(x, func() (err error) {
		c.Nodes, err = s.nodes(x, nodeQuery{sinceMillis: q.Since})
		return err
	})
	if err != nil {
		return c, err
	}
	c.Now = time.Now().UnixMilli()
	c.ServedBy = c.Nodes[slices.IndexFunc(c.Nodes, func(n node) bool { return n.isSelf })].Node
	c.User = x.Identity.Name
	c.ReadOnly = x.checkWritable() != nil
	c.Permissions = permissionsOf(x)
	c.assessHealth()
	return c, nil
}

// nodes polls all nodes concurrently, and returns their states sorted by node id.
func (s *Server) nodes(x *session, q nodeQuery) ([]node, error) {
	own, err := s.node(x, q)
	if err != nil {
		return nil, err
	}
	responseMemory := len(own.Status.Cluster.Nodes) * (statusMemory + maxSamples*sampleMemory)
	if err := x.Meter.Take(responseMemory); err != nil {
		return nil, err
	}
	if own.Status.Restricted {
		q = nodeQuery{sinceMillis: math.MaxInt64} // the client gets no samples
	}
	all := []node{own}
	for _, n := range own.Status.Cluster.Nodes {
		if n.Node != own.Node {
			all = append(all, node{Node: n.Node, Address: n.Address})
		}
	}
	var tasks sync.WaitGroup
	for i := 1; i < len(all); i++ {
		tasks.Go(func() { s.pollNode(x.ctx, &all[i], q) })
	}
	tasks.Wait()
	for i := 1; i < len(all); i++ {
		// The other nodes have responded to this node, not to its client. If this node is still joining, only they may
		// know that the cluster has users.
		n := &all[i]
		if n.Status == nil || x.caller.MayMonitor() {
			continue
		}
		n.Status = new(admin.VisibleStatus(&x.caller, *n.Status))
		n.Samples, n.Users, n.Clients = nil, nil, nil
	}
	slices.SortFunc(all, func(a, b node) int { return int(a.Node) - int(b.Node) })
	return all, nil
}

// assessHealth derives c.Refusing, c.Problems and c.Warnings from the nodes' statuses. The warnings are the urgent
// problems, and those of backups, tiered storage, transactions, lagging nodes and promotions.
func (c *cluster) assessHealth() {
	nodes := make([]health.Node, len(c.Nodes))
	for i, n := range c.Nodes {
		nodes[i] = health.Node{ID: n.Node, Address: n.Address, Status: n.Status, Received: n.received}
		if n.Status == nil || n.Status.Cluster == nil {
			nodes[i] = health.Node{ID: n.Node, Address: n.Address, Err: errors.New(n.Error)}
		}
	}
	all := health.NewCluster(nodes)
	c.Refusing = whyAppendsAreRefused(&all)
	c.NewestStandby = all.NewestStandby()
	c.Warnings, c.Problems = []string{}, []finding{}
	if slices.ContainsFunc(c.Nodes, func(n node) bool { return n.Status != nil && n.Status.Restricted }) {
		return // the fields that are hidden from the client would look like problems
	}
	problems := all.Problems()
	for _, p := range problems {
		c.Problems = append(c.Problems, finding(p))
	}
	urgent := slices.DeleteFunc(problems, func(p health.Problem) bool { return !p.Urgent })
	minor := slices.Concat(all.Bucket(), all.Tier(), all.Transactions(), all.Lagging(), all.Promotion())
	for _, p := range slices.Concat(urgent, minor) {
		c.Warnings = append(c.Warnings, p.Text)
	}
}

// whyAppendsAreRefused returns the reason why the cluster refuses appends, or "" if it accepts them. A leader that did
// not respond to the status poll is assumed to be working if a follower is connected to it, or if only standbys
// have responded, which get a warning instead.
func whyAppendsAreRefused(c *health.Cluster) string {
	if c.Leader == nil {
		if slices.ContainsFunc(c.Nodes, isConnectedToLeader) || c.OnlyStandbysRespond() {
			return ""
		}
		reachable := 0
		for _, n := range c.Nodes {
			if n.Status != nil {
				reachable++
			}
		}
		return fmt.Sprintf("%s; %d of %s can be reached", c.Unready(), reachable, units.Count(len(c.Nodes), "node"))
	}
	// Extract the cause from a text of the form "appends are refused (<cause>): ...".
	for _, r := range c.Leader.Refusals {
		if cause, refused := strings.CutPrefix(r.Problem, "appends are refused ("); refused {
			cause, _, _ = strings.Cut(cause, "): ")
			return cause
		}
	}
	return c.Unready()
}

// isConnectedToLeader reports whether n has responded to the status poll, and says that it is connected to the leader.
func isConnectedToLeader(n health.Node) bool {
	return n.Status != nil && slices.ContainsFunc(n.Status.Cluster.Nodes, func(peer api.NodeStatus) bool {
		return peer.Node == n.Status.Cluster.Leader && peer.Connected
	})
}

// pollNode fetches the state of node n.Node into n. If that fails, it sets n.Error.
func (s *Server) pollNode(ctx context.Context, n *node, q nodeQuery) {
	address := n.Address // as the client knows it; the response overwrites it
	url := fmt.Sprintf("http://%s%s?since_ms=%d&clients=%t", s.options.Addresses.Reach(n.Node), nodePath, q.sinceMillis,
		q.withClients)
	err := s.fetchNodeStatus(ctx, url, n)
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		err = errno // just "connection refused", for example, because the console already shows the address
	}
	if err != nil {
		*n = node{Node: n.Node, Error: err.Error()}
	}
	n.Address = address
	n.received = time.Now()
}

// fetchNodeStatus sends a request to another node, and decodes its response into n.
func (s *Server) fetchNodeStatus(ctx context.Context, url string, n *node) error {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	// Limit the number of concurrent requests.
	select {
	case s.polls <- struct{}{}:
		defer func() { <-s.polls }()
	case <-ctx.Done():
		return ctx.Err()
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	r.Host = "localhost" // the node may not know its own name
	keys := s.options.Keys
	if token := keys.NodeToken(); token != "" {
		r.Header.Set("Authorization", token)
	}
	dial := func(_ context.Context, _, address string) (net.Conn, error) { return keys.DialNode(ctx, address) }
	resp, err := (&http.Transport{DialContext: dial, DisableKeepAlives: true}).RoundTrip(r)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("it responded with %s", resp.Status)
	}
	return json.NewDecoder(http.MaxBytesReader(nil, resp.Body, maxNodeBytes)).Decode(n)
}
