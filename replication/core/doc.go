// Package core decides what a node of a replicated log does: when it votes, appends, acknowledges, repairs its log and
// rejoins. It runs go.etcd.io/raft over a Zue log, and does what raft leaves to its user.
//
// A [Core] has no goroutines, timers or network. It reads the node's log, but leaves all writes to its caller. The
// caller reports events to it: ticks, messages from other nodes, requests, and finished writes. [Core.Ready] returns
// what the caller must do next: send messages, write to the log, and respond to requests. The same calls in the same
// order have the same results, apart from raft's election timeouts, which raft draws from crypto/rand.
//
// # One log
//
// The node's log holds raft's entries; there is no second copy. An entry contains either record batches or, as a
// control entry, a change of metadata. A committed entry becomes visible, which means that readers of the log see it.
// The log's state file holds the node's term, vote, membership and incarnation: see FORMAT.md.
//
// # Terms
//
//   - The catalog is the metadata that each node derives from the log: topics, producers and transactions. A checkpoint
//     is a copy of the catalog in the log, after which older control entries may be removed.
//   - An incarnation is a node's identity in raft. A node that may have lost data takes a new one, and rejoins as a
//     learner.
//   - A single server leads without raft until another node is added.
//   - A clock entry is a control entry in which the leader records the time, and how far the nodes may clean their
//     logs.
//   - A state transfer copies the log to a node that needs entries which the others have already cleaned. A repair
//     replaces damaged entries with copies from another node.
//
// # When an append is acknowledged
//
// An append is acknowledged when its entry is committed, durable on this node, and durable on [Config.Quorum] voters.
package core
