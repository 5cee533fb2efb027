// Package transport carries frames between the nodes of a cluster. Each node dials every other node twice, once for
// each priority: [Urgent] for votes, heartbeats and other small messages, [Bulk] for entries. So a heartbeat never
// waits behind entries. Messages flow only from the dialer to the acceptor, as in etcd's rafthttp.
//
// Delivery is not guaranteed. Frames of one priority arrive in order while their connection lasts. The transport drops
// frames if a queue is full, and if a connection is lost or cannot be made; raft sends them again if necessary.
// Each queue is bounded in bytes. While a node's Receive blocks, the transport does not read from the connection, which
// is the back-pressure on the sender.
//
// # Authentication
//
// net/PEERS.md describes the handshake. Each end names itself and the node that it expects, and proves that it has
// the cluster's secret, if there is one. The secret authenticates nodes only when they connect. Frames are neither
// encrypted nor authenticated, unless the connections are [TLSConn]s.
//
// # Dead peers
//
// The acceptor sends a keep-alive every 2 s. The dialer closes a connection if it has received none for 10 s, so it
// also notices a process that hangs. It does the same if the acceptor has accepted no data for 10 s. On Linux the
// kernel checks this (TCP_USER_TIMEOUT); on other systems a write fails once the socket's buffers are full.
//
// The acceptor has no timeout, because a connection between two followers may be silent for long. If a node dies, its
// connection costs the acceptor two goroutines and 4 KiB until TCP gives up, on Linux after about 12 s, or until
// the node connects again. Raft notices that a node is silent.
package transport
