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

// nextCheck returns when to check again on a leader that has not responded for silentFor. The interval grows with the
// silence, because each check of a silent leader sends a request to another node.
func nextCheck(silentFor time.Duration) time.Duration {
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
	st, err := roundTrip(c.closed, cn, statusRequest(), parseStatus)
	if err != nil || st.Cluster == nil {
		return // a server without a cluster, or the connection was lost
	}
	cn.cluster.Store(st.Cluster)
	if c.opts.NoRetry {
		return // such a client does not use discovered addresses
	}
	all := slices.Clone(c.seeds)
	for _, n := range st.Cluster.Nodes {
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
	if c.lead.current() != oldConn {
		return // the connection is used for reads only
	}
	before := oldConn.cluster.Load() // the status that the silent leader last reported
	others := slices.DeleteFunc(slices.Clone(*c.addresses.Load()), func(a string) bool { return a == oldConn.address })
	if before == nil || len(others) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(c.closed, leaderLookupTimeout)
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
	if now.Leader == 0 || now.Leader == before.Node || now.Term <= before.Term {
		return
	}
	err = fmt.Errorf("no response for %v, and node %d is the new leader", silenceTimeout, now.Leader)
	c.lead.switchServer(oldConn, &OpError{Leader: now.LeaderAddress, Err: err})
	oldConn.abort(err)
}

// watch makes the connection call onSilence when its requests have had no response for silenceTimeout, and then
// repeatedly until one arrives. onSilence must not block.
func (c *conn) watch(onSilence func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.onSilence = onSilence
}

// startChecks starts the timer that detects an unresponsive server, unless the detection is off (onSilence is nil) or
// the timer runs already. It is called for each request, because the timer stops when none is in flight. c.mu must be
// held.
func (c *conn) startChecks() {
	if c.onSilence == nil || c.checking {
		return
	}
	// Remember the oldest request, by where it ends in the outgoing bytes, to see later whether it is still unanswered.
	c.checking, c.oldest, c.silentFor = true, c.queue[0].end, 0
	time.AfterFunc(nextCheck(0), c.checkProgress)
}

// checkProgress runs on a timer while requests are in flight. It tracks how long the server has not responded, and
// calls onSilence if that time has reached silenceTimeout.
func (c *conn) checkProgress() {
	c.mu.Lock()
	c.checking = c.err == nil && len(c.queue) > 0
	if !c.checking {
		c.mu.Unlock()
		return
	}
	// A request's end position in the outgoing bytes identifies it. If the oldest one is unchanged, no response came.
	if oldest := c.queue[0].end; oldest == c.oldest {
		c.silentFor += nextCheck(c.silentFor)
	} else {
		c.oldest, c.silentFor = oldest, 0
	}
	silentFor, onSilence := c.silentFor, c.onSilence
	c.mu.Unlock()
	if silentFor >= silenceTimeout {
		onSilence()
	}
	time.AfterFunc(nextCheck(silentFor), c.checkProgress)
}
