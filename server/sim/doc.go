// Package sim is a deterministic simulator of a Zue cluster. It runs the real replication logic ([core.Core]) on real
// logs, with simulated disks, networks and clocks. It injects faults, and checks after each step that the cluster keeps
// its guarantees. One seed determines the whole run, so every failure can be reproduced. See
// docs/internals/simulator.md for how to use it.
//
// # Concepts
//
// A run begins by drawing a plan from the seed: the size of the cluster, the workloads, and the frequency of each kind
// of fault. A profile overrides a part of the plan. Faults are injected during the fault phase, which lasts for
// [Options.Duration]. The cluster must then recover, and pass a series of final checks.
//
// The model is the simulator's own record of what has been committed. Each record has a unique name, by which the
// checks compare the nodes' logs and responses with the model. A failed check is a violation, and ends the run.
//
// A disaster destroys the cluster in the middle of a run. A new cluster is then formed from one node's log, from the
// backup, or by promoting a standby, and the model forgets the entries that were lost.
//
// Everything happens in events, which run one at a time in the order of simulated time. Server code that blocks runs
// in tasks, which are coroutines that events resume.
//
// # Workloads
//
// Most seeds run the server's coordinator of groups and transactions (docs/internals/simulated-server.md). task.go
// schedules the coordinator, server.go and replica.go connect it to a node, and observer.go connects it to the model.
// consumers.go and members.go have the clients of consumer groups. For transactions, producers.go has the clients,
// transactions.go the model, and isolation.go the checks of readers and files. These runs do not cover salvage,
// exhausted epochs, the expiry of ids, or memory limits.
//
// Some seeds run share groups (KIP-932): workers.go has the clients, and queues.go the model. These runs do not cover
// heartbeats, changes of settings, or offset resets by an administrator. Some of them order the jobs by key, which
// order.go checks.
//
// Some seeds schedule records: schedules.go has the clients, and firings.go the checks. These runs do not cover
// permissions, quotas, memory limits, or the requests that list and cancel records.
//
// Some seeds import topics from another system: imports.go has the source data and the importers. These runs do not
// check that the operations on an imported partition are linearizable.
//
// Some seeds have a continuous backup: uploader.go runs the real uploader in tasks, store.go has the bucket and its
// faults, bucket.go checks the bucket's contents, and restore.go compares restored logs with the model. These runs do
// not cover Config.Unsynced, the final upload at shutdown, a diverged cluster, or a restore by record timestamps.
//
// Most seeds with a backup also use tiered storage: tier.go checks the objects, and lookups.go the reads and offset
// lookups. These runs do not cover concurrent downloads, read-ahead, a local log start offset that moves during a read,
// or a cluster that has lost an object.
//
// Some seeds have a second site: standby.go has its faults and the switches, promotion.go the promotions, and
// oldsite.go the return of the lost site. These runs do not cover wrong clocks, the promotion of a damaged log, or a
// second promotion.
package sim
