package api

import "time"

// The operations that move a cluster to its second site require an administrator. Both return as soon as the change has
// started; [GetStatus] shows its outcome.
var (
	SwitchSite = Op[NodeIDs, None]{
		Name:     "cluster.switch",
		HTTP:     "POST /v1/cluster/switch",
		OnLeader: true,
		Summary:  "Make these nodes the voters, and all others standbys",
	}
	Promote = Op[PromoteRequest, PromotePlan]{
		Name:      "cluster.promote",
		HTTP:      "POST /v1/cluster/promote",
		AboutNode: true,
		Summary:   "Make this standby a cluster of its own",
	}
)

// The modes of a promotion.
const (
	// ModeTakeover replaces the standby's cluster, whose nodes stop when they learn of it.
	ModeTakeover = "takeover"
	// ModeDrill leaves that cluster running. The new one refuses records, changes and Kafka's protocol, so that no
	// client can mistake it for the real one.
	ModeDrill = "drill"
	// ModeWritableDrill is like ModeDrill, but serves all requests.
	ModeWritableDrill = "writable-drill"
)

// PromoteRequest is the argument of [Promote].
type PromoteRequest struct {
	Node   uint16 `json:"node" doc:"The id of the standby. A node with another id refuses the request."`
	Mode   string `json:"mode" enum:"takeover,drill,writable-drill" doc:"A drill does not stop the standby's cluster."`
	Force  bool   `json:"force,omitempty" doc:"Take over even if the bucket is lost or has newer records, or run a drill although the cluster cannot be reached."`
	DryRun bool   `json:"dry_run,omitempty" doc:"Only check whether the node could be promoted."`
}

// PromotePlan is the result of [Promote].
type PromotePlan struct {
	CompleteUpTo time.Time `json:"complete_up_to,omitzero" doc:"Records that were appended after this time may be missing."`
	UsesKeptLog  bool      `json:"uses_kept_log,omitempty" doc:"The node is copying the log again, so the log that it had before is used."`
}

// StandbyStatus describes a node that could be promoted: a standby, or a node of either site during a switch.
type StandbyStatus struct {
	// Complete says that the node has a log from which a cluster can be formed. That log has every record that was
	// acknowledged before CompleteUpTo. While nothing is appended, that time does not advance.
	Complete     bool      `json:"complete"`
	CompleteUpTo time.Time `json:"complete_up_to,omitzero"`
	// KeptLog is the directory of the complete log that the node keeps while it copies the log again, or empty.
	KeptLog string `json:"kept_log,omitempty"`
	// LastTerm is the term of the node's last entry. Of two logs, the one with the higher term is the newer one.
	LastTerm uint64 `json:"last_term"`
	// LeaderSilentSeconds is the time since the last message from a leader, or since the node's start.
	LeaderSilentSeconds float64 `json:"leader_silent_seconds"`
	// ReachesCluster says that the node has just heard from a leader, or is connected to a majority of the voters. It
	// then refuses a takeover.
	ReachesCluster bool `json:"reaches_cluster"`
	// ShorterRetention says that the node's flags would delete data that the voters keep, so it must not take over.
	ShorterRetention bool `json:"shorter_retention,omitempty"`
}

// PromotionStatus describes the promotion that has formed a cluster.
type PromotionStatus struct {
	// FormerCluster is the id of the cluster to which the standby belonged.
	FormerCluster string `json:"former_cluster"`
	// Mode is ModeTakeover, ModeDrill or ModeWritableDrill.
	Mode string `json:"mode"`
	// EndOffset is the global offset at which the standby's log ended. Records that the former cluster acknowledged
	// after CompleteUpTo may be missing.
	EndOffset    uint64    `json:"end_offset"`
	CompleteUpTo time.Time `json:"complete_up_to,omitzero"`
	// MarkPending says that the former cluster has a backup, in which the takeover has not been marked yet.
	MarkPending bool `json:"mark_pending,omitempty"`
}

// PromotionFailed begins the warning in the status of a standby whose promotion has failed after [Promote] returned.
const PromotionFailed = "the promotion has failed, and this node is still a standby: "
