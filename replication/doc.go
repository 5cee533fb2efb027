// Package replication keeps a log identical on several nodes. It uses go.etcd.io/raft for consensus, and the log of
// package storage.
//
// A [Node] is one member of a cluster. Package core makes its decisions, without goroutines, clock, disk or network.
// Package conf reads cluster.conf. Package sim tests clusters of cores with simulated disks, networks and clocks. The
// caller provides the [Transport] that carries messages between nodes.
package replication

// Version is the version of this library.
const Version = "0.2.0"
