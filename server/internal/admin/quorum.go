package admin

import (
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// Quorum is the replication state of all cluster members, which only the leader knows.
type Quorum struct {
	api.ClusterStatus
	// Committed and End are global offsets of the leader's log.
	Committed, End uint64
}

// describeQuorum is the internal operation that asks the leader for the replication state of all members.
var describeQuorum = api.Op[api.None, Quorum]{Name: "cluster.quorum", OnLeader: true}

// describeQuorum runs on the leader, and returns the replication state of all members.
func (nd *Nodes) describeQuorum(c *broker.Caller, _ api.None) (Quorum, error) {
	if err := c.CheckCluster(api.PermissionDescribe); err != nil {
		return Quorum{}, err
	}
	b := nd.broker
	var st api.Status
	// Log.EndOffset counts only committed records, while st.EndOffset includes uncommitted ones.
	committed := b.Log.EndOffset()
	b.Cluster.Describe(&st, b.Sync)
	return Quorum{*st.Cluster, committed, max(st.EndOffset, committed)}, nil
}

// Quorum asks the leader for the state of all members. It requires the describe permission on the cluster.
func (nd *Nodes) Quorum(c *broker.Caller) (Quorum, error) {
	if err := c.CheckCluster(api.PermissionDescribe); err != nil {
		return Quorum{}, err
	}
	q, _, err := broker.CallOnce(c, describeQuorum, struct{}{})
	return q, err
}
