// Package sim simulates a cluster. It runs real [core.Core]s on real logs, with simulated disks, networks and clocks.
// It injects faults and checks after each step that the cluster keeps its promises. One seed decides everything, so
// every failure can be repeated. docs/internals/simulator.md explains random streams, profiles and planted bugs.
//
// Most seeds also run the server's coordinator, as docs/internals/simulated-server.md explains: task.go schedules it, server.go and
// replica.go connect it to a node, and observer.go to the model. consumers.go and members.go have the clients of consumer groups.
// For transactions, producers.go has the clients, transactions.go the model, and isolation.go the checks of readers and files.
// These runs do not cover salvage, exhausted epochs, the expiry of ids, or the limits of memory.
//
// Other seeds run share groups: workers.go has the clients, and queues.go the model. These runs do not cover heartbeats,
// changes of settings, or queues that an administrator moves.
//
// Some seeds import topics: imports.go has the sources and the importers. These runs do not check
// that the history of an imported partition is linearizable.
//
// Some seeds have a continuous backup: uploader.go runs the real uploader as coroutines, store.go has
// the bucket and its faults, bucket.go checks its contents, and restore.go compares restores with the model. These runs do not cover
// Config.Unsynced, the last upload of a server that stops, a diverged cluster, or a restore by the timestamps of records.
//
// Most of those seeds have tiered topics: tier.go checks the objects, and lookups.go the reads and searches. These runs do not
// cover concurrent downloads, reading ahead, a local start that moves during a read, or a cluster that has lost an object.
package sim
