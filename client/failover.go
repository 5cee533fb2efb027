package client

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// A leader that is cut off from the other nodes, or whose machine has lost its network, closes no connection, so
// nothing tells its clients that another node leads now. When the leader has not answered for a while, a client
// therefore asks another node. If there is a new leader, of a later term, the client closes the connection to the old
// one. A slow leader keeps its clients, because the other nodes still name it.

const (
	// silence is how long requests to the leader stay without a response before the client asks another node. An
	// election takes about as long by default.
	silence = time.Second
	// askTimeout limits the question to another node, which takes six round trips with TLS and authentication.
	askTimeout = 3 * time.Second
	// checkInterval is the shortest time between two checks of a connection with requests in flight.
	checkInterval = 250 * time.Millisecond
	// learnDelay is the time after connecting at which a client asks the server about its cluster. Short-lived clients
	// never ask.
	learnDelay = 250 * time.Millisecond
	// learnInterval is the mean time between two such questions. Nodes can be added while a client is connected.
	learnInterval = 10 * time.Second
)

// nextCheck returns the time until the next check of a connection that has been silent for silentFor. The longer the
// silence, the rarer the checks, because each one asks another node.
func nextCheck(silentFor time.Duration) time.Duration {
	return min(max(checkInterval, silentFor/8), silence)
}

// followCluster asks the server of a connection about its cluster: soon after connecting, and, if again is set,
// regularly until the connection is lost.
func (c *Client) followCluster(cn *conn, again bool) {
	learn := func() { c.learnCluster(cn) }
	var next func()
	next = func() {
		if cn.usable() && c.spawn(learn) && again {
			time.AfterFunc(learnInterval/2+rand.N(learnInterval), next)
		}
	}
	time.AfterFunc(learnDelay, next)
}

// learnCluster asks the server of a connection about its cluster, and learns the addresses of the other nodes.
func (c *Client) learnCluster(cn *conn) {
	st, err := roundTrip(c.closed, cn, statusRequest(), parseStatus)
	if err != nil || st.Cluster == nil {
		return // a server without a cluster, or the connection was lost
	}
	cn.cluster.Store(st.Cluster)
	if c.opts.NoRetry {
		return
	}
	all := slices.Clone(c.given)
	for _, n := range st.Cluster.Nodes {
		if n.Node == st.Cluster.Node {
			n.Address = cn.address
		}
		if n.Address != "" && !slices.Contains(all, n.Address) {
			all = append(all, n.Address)
		}
	}
	c.addresses.Store(&all)
}

// findNewLeader asks another node which node leads. If there is a new leader, it closes the connection to the old one.
func (c *Client) findNewLeader(old *conn) {
	if c.lead.current() != old {
		return // the connection is used for reads only
	}
	before := old.cluster.Load()
	others := slices.DeleteFunc(slices.Clone(*c.addresses.Load()), func(a string) bool { return a == old.address })
	if before == nil || len(others) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(c.closed, askTimeout)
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
	err = fmt.Errorf("no response for %v, and node %d is the new leader", silence, now.Leader)
	c.lead.leave(old, &OpError{Leader: now.LeaderAddress, Err: err})
	old.abort(err)
}

// watch makes the connection call onSilence repeatedly while its requests get no response. The first call comes when
// the constant silence has passed. onSilence must be quick.
func (c *conn) watch(onSilence func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.onSilence = onSilence
}

// startChecks is called with each request. The checks end when no request is in flight. c.mu is held.
func (c *conn) startChecks() {
	if c.onSilence == nil || c.checking {
		return
	}
	c.checking, c.oldest, c.silentFor = true, c.queue[0].end, 0
	time.AfterFunc(nextCheck(0), c.checkProgress)
}

// checkProgress checks whether there was a response since the last check.
func (c *conn) checkProgress() {
	c.mu.Lock()
	if c.checking = c.err == nil && len(c.queue) > 0; !c.checking {
		c.mu.Unlock()
		return
	}
	if oldest := c.queue[0].end; oldest == c.oldest {
		c.silentFor += nextCheck(c.silentFor)
	} else {
		c.oldest, c.silentFor = oldest, 0
	}
	silentFor, onSilence := c.silentFor, c.onSilence
	c.mu.Unlock()
	if silentFor >= silence {
		onSilence()
	}
	time.AfterFunc(nextCheck(silentFor), c.checkProgress)
}
