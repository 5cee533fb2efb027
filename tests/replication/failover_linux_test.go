//go:build faults

package replication

import "testing"

// The leader's network fails: packets are lost, and no connection is reset.
func TestFailoverOfASilentHost(t *testing.T) {
	c, hs := newDistantCluster(t, 3, 0, "")
	c.failover(func(leader *node) { hs.cut(t, leader.ID, true) }, func(leader *node) { hs.cut(t, leader.ID, false) })
}
