package client

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// A leader that is cut off from the other nodes, or whose machine has lost its network, does not close its connections,
// so nothing tells its clients that another node has taken over. When the leader has not responded for a while, the
// client therefore asks another node. If that node reports a new leader with a later term, the client closes its
// connection to the old one. A leader that is merely slow keeps its clients, because the other nodes still follow it.

const (
	// silenceTimeout is how long the leader may leave requests without a response before the client asks another node
	// whether there is a new leader. By default, an election takes about as long.
	silenceTimeout = time.Second
	// leaderLookupTimeout limits the time to connect to another node and ask it for the current leader, which takes six
	// round trips with TLS and authentication.
	leaderLookupTimeout = 3 * time.Second
	// checkInterval is the minimum time between two checks of whether the leader is still responding.
	checkInterval = 250 * time.Millisecond
	// discoveryDelay is how long after connecting a client asks the server for the cluster's nodes. Short-lived clients
	// never send that request.
	discoveryDelay = 250 * time.Millisecond
	// discoveryInterval is the average time between refreshes of the list of nodes, which can grow at any time.
	discoveryInterval = 10 * time.Second
)

// silenceCheckDelay returns when to check again on a leader that has not responded for silentFor. The interval grows
// with the silence, because each check of a silent leader sends a request to another node.
func silenceCheckDelay(silentFor time.Duration) time.Duration {
	return min(max(checkInterval, silentFor/8), silenceTimeout)
}

// scheduleDiscovery arranges to fetch the cluster's status and node addresses over cn after discoveryDelay. If periodic
// is true, the fetch is repeated at random intervals until the connection is lost.
func (c *Client) scheduleDiscovery(cn *conn, periodic bool) {
	learn := func() { c.discoverNodes(cn) }
	var next func()
	next = func() {
		if cn.usable() && c.spawn(learn) && periodic {
			time.AfterFunc(discoveryInterval/2+rand.N(discoveryInterval), next)
		}
	}
	time.AfterFunc(discoveryDelay, next)
}

// discoverNodes fetches the cluster's status over cn, stores it in cn.cluster, and updates the client's list of node
// addresses.
func (c *Client) discoverNodes(cn *conn) {
	st, err := roundTrip(c.lifetime, cn, statusRequest(), parseStatus)
	if err != nil || st.Cluster == nil {
		return // a server without a cluster, or the connection was lost
	}
	cn.cluster.Store(st.Cluster)
	if c.opts.NoRetry {
		return // such a client does not use discovered addresses
	}
	all := slices.Clone(c.seeds)
	for _, n := range st.Cluster.Nodes {
		if slices.Contains(st.Cluster.Standbys, n.Node) {
			continue // it is far away, and a drill can turn it into another cluster
		}
		if n.Node == st.Cluster.Node {
			n.Address = cn.address // for the node that responded, keep the address that is known to work
		}
		if n.Address != "" && !slices.Contains(all, n.Address) {
			all = append(all, n.Address)
		}
	}
	c.addresses.Store(&all)
}

// findNewLeader is called when the leader has stopped responding on oldConn. It asks a random other node who the leader
// is. If a new one has been elected, it closes oldConn and directs later appends to the new leader.
func (c *Client) findNewLeader(oldConn *conn) {
	if c.leaderLink.current() != oldConn {
		return // the connection is used for reads only
	}
	before := oldConn.cluster.Load() // the status that the silent leader last reported
	others := slices.DeleteFunc(slices.Clone(*c.addresses.Load()), func(a string) bool { return a == oldConn.address })
	if before == nil || len(others) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(c.lifetime, leaderLookupTimeout)
	defer cancel()
	other, err := dialConn(ctx, others[rand.IntN(len(others))], c.opts)
	if err != nil {
		return // the next check may ask another node
	}
	defer other.Close()
	st, err := roundTrip(ctx, other, statusRequest(), parseStatus)
	if err != nil || st.Cluster == nil {
		return
	}
	now := st.Cluster
	newLeaderElected := now.Leader != 0 && now.Leader != before.Node && now.Term > before.Term
	if !newLeaderElected {
		return
	}
	err = fmt.Errorf("no response for %v, and node %d is the new leader", silenceTimeout, now.Leader)
	c.leaderLink.switchServer(oldConn, &OpError{Leader: now.LeaderAddress, Err: err})
	oldConn.abort(err)
}

// silenceDetector measures how long a server has left a connection's requests without any response, so that the client
// can look for a new leader. A timer checks periodically whether the oldest request is still the same.
type silenceDetector struct {
	onSilence     func() // called while the server does not respond; nil turns the detection off
	timerRunning  bool
	oldestRequest uint64        // id of the oldest request in flight, at the last check
	silentFor     time.Duration // time without a response, at the last check
}

// id identifies a request within its connection, by the position at which it ends in the outgoing bytes.
func (c *call) id() uint64 { return c.streamEnd }

// watch makes the connection call onSilence when its requests have had no response for silenceTimeout, and then
// repeatedly until one arrives. onSilence must not block.
func (c *conn) watch(onSilence func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.silence.onSilence = onSilence
}

// watchForSilence starts the timer that detects an unresponsive server, if a callback is registered for that. The timer
// stops when no request is in flight, so each new request calls this method. c.mu must be held.
func (c *conn) watchForSilence() {
	if c.silence.onSilence == nil || c.silence.timerRunning {
		return
	}
	c.silence.timerRunning = true
	c.silence.oldestRequest = c.outstanding[0].id()
	c.silence.silentFor = 0
	time.AfterFunc(silenceCheckDelay(0), c.checkSilence)
}

// checkSilence runs on a timer while requests are in flight. It tracks how long the server has not responded, and
// calls onSilence if that time has reached silenceTimeout.
func (c *conn) checkSilence() {
	c.mu.Lock()
	c.silence.timerRunning = c.err == nil && len(c.outstanding) > 0
	if !c.silence.timerRunning {
		c.mu.Unlock()
		return
	}
	// Responses arrive in order, so none has arrived if the oldest request is unchanged.
	if oldest := c.outstanding[0].id(); oldest == c.silence.oldestRequest {
		sinceLastCheck := silenceCheckDelay(c.silence.silentFor)
		c.silence.silentFor += sinceLastCheck
	} else {
		c.silence.oldestRequest = oldest
		c.silence.silentFor = 0
	}
	silentFor := c.silence.silentFor
	onSilence := c.silence.onSilence
	c.mu.Unlock()
	if silentFor >= silenceTimeout {
		onSilence()
	}
	time.AfterFunc(silenceCheckDelay(silentFor), c.checkSilence)
}
