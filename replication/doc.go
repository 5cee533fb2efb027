// Package replication keeps a log identical on several nodes. It uses go.etcd.io/raft for consensus, and the log of
// package storage.
//
// A cluster has one log for all partitions of all topics. The log consists of entries, each of which holds record
// batches or a change of metadata.
//
// A [Node] is one member of a cluster. All its decisions are made by its core (package core), a state machine without
// goroutines, clock, disk writes or network, which the simulator in server/sim can therefore run too. The Node supplies
// what the core leaves out: it drives the timers, writes to the disk, and runs the log cleaner and the backup. The
// caller provides the [Transport] that carries messages between nodes.
package replication

// Version is the version of this library.
const Version = "0.9.0"
