package sim

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

// Profiles returns the values of [Options.Profile], in alphabetical order. A profile concentrates the runs on some
// workloads and faults, so that a situation that is rare among all seeds becomes common.
func Profiles() []string { return slices.Sorted(maps.Keys(profiles)) }

// profiles maps the name of each profile to a function that narrows a run's random configuration to certain workloads
// and faults. Whatever a profile does not set still varies with the seed.
//
// p.focus(n, ...) sets up n nodes with only the given workloads and faults. In faults, a duration is the mean time
// between two faults, and a number such as loss: 15 means "one in 15".
var profiles = map[string]func(*plan){
	// These profiles guarantee one feature, and leave the cluster and the faults to the seed.
	"classic-groups":  func(p *plan) { p.workloads = workloads{groups: classicGroups, transactions: p.transactions} },
	"consumer-groups": func(p *plan) { p.workloads = workloads{groups: consumerGroups} },
	"share-groups":    func(p *plan) { p.workloads = workloads{groups: shareGroups, transactions: p.transactions} },
	"transactions":    func(p *plan) { p.workloads = workloads{transactions: true} },
	"ordered-groups":  func(p *plan) { p.workloads = workloads{groups: orderedShareGroups, transactions: p.transactions} },
	"schedules": func(p *plan) {
		p.workloads = workloads{schedules: true, transactions: p.transactions, backup: p.backup}
	},
	"bucket":   func(p *plan) { p.backup = true },
	"disaster": func(p *plan) { p.disasterAt = cmp.Or(p.disasterAt, 15*time.Second) },
	"second-site": func(p *plan) {
		if p.standbys > 0 {
			return
		}
		p.nodes = max(p.nodes, 2)
		p.setStandbys(p.nodes / 2)
		p.switches, p.cutStandbys = p.transfers, p.pauses
		p.disasterAt = cmp.Or(p.disasterAt, p.replaced*5/4)
	},

	// The slowest hardware that the default settings must tolerate, with the faults of the seed and without any.
	"slow": func(p *plan) { p.slowness = slowness{syncTime: slowest, roundTrip: slowest} },
	"slow-steady": func(p *plan) {
		p.slowness = slowness{syncTime: slowest, roundTrip: slowest}
		p.removeFaults()
	},

	// Leaders change often, so that followers must truncate their logs.
	"elections": func(p *plan) {
		p.focus(3, workloads{}, faults{
			partitions: 2 * time.Second,
			crashes:    4 * time.Second,
			transfers:  2 * time.Second,
			stall:      50,
		})
	},
	// Nodes lose power so often that they restart during an election.
	"power-failures": func(p *plan) {
		p.focus(3, workloads{}, faults{blackouts: 4 * time.Second, crashes: time.Second})
	},
	// Empty nodes need a state transfer over a network that loses messages.
	"lost-disks": func(p *plan) {
		p.focus(3, workloads{}, faults{wipes: 3 * time.Second, replaced: 10 * time.Second, loss: 15})
	},
	// A single server grows into a cluster, whose nodes are removed and added again.
	"membership": func(p *plan) {
		p.focus(3, workloads{}, faults{removals: p.removals / 3, kills: 5 * time.Second, partitions: 8 * time.Second})
		p.initialVoters = 1
	},
	// Nodes are upgraded and downgraded, and the format level is raised, while they lose power and disks.
	"upgrades": func(p *plan) {
		oldVersions := p.upgrades // in half of the runs
		p.focus(3, workloads{upgrades: true, oldVersions: oldVersions},
			faults{crashes: 5 * time.Second, wipes: 10 * time.Second})
	},
	// Many records expire or are compacted.
	"cleaning": func(p *plan) {
		p.focus(3, workloads{}, faults{transfers: 5 * time.Second})
		p.clients = 6
		p.maxCleaningDelay = minCleaningDelay
	},
	// The records of many clients meet in one entry.
	"shared-entries": func(p *plan) {
		p.focus(1, workloads{}, faults{})
		p.clients = 6
		p.sharedEntries = true
	},
	// The clock of the preferred leader jumps by years.
	"wrong-clocks": func(p *plan) { p.focus(3, workloads{}, faults{wrongClocks: time.Second}) },
	// Without faults, imports finish early enough for their records to expire.
	"imports": func(p *plan) { p.focus(3, workloads{imports: true}, faults{}) },

	// Deposed leaders still get the requests of groups.
	"classic-failover":  func(p *plan) { p.focus(3, workloads{groups: classicGroups}, failovers) },
	"consumer-failover": func(p *plan) { p.focus(3, workloads{groups: consumerGroups}, failovers) },
	"share-failover":    func(p *plan) { p.focus(3, workloads{groups: shareGroups}, failovers) },
	// The leader often changes while records wait for their entry, so requests see state that then gets lost.
	"classic-lost-changes": func(p *plan) { p.loseChanges(classicGroups) },
	"share-lost-changes":   func(p *plan) { p.loseChanges(shareGroups) },
	// The next leader commits offsets before the former leader wakes up.
	"frozen-leaders": func(p *plan) {
		p.focus(3, workloads{groups: classicGroups}, faults{freezes: 4 * time.Second})
		p.networkDelay, p.writeTime = 5*time.Millisecond, 5*time.Millisecond
	},

	// One leader lasts long enough for sessions and locks to expire. Aborted transactions leave gaps in the queues.
	"consumer-timeouts": func(p *plan) {
		p.focus(1, workloads{groups: consumerGroups}, faults{loss: 40})
		p.clients = 1
	},
	"share-timeouts": func(p *plan) { p.focus(1, workloads{groups: shareGroups, transactions: true}, faults{}) },

	// Leaders build their lines of keys again and again, while jobs are locked and fetches stall.
	"ordered-failover": func(p *plan) { p.focus(3, workloads{groups: orderedShareGroups}, failovers) },

	// One leader lasts for the whole run, so no new one makes up for a scheduled record that it has forgotten.
	"schedule-races": func(p *plan) { p.focus(1, workloads{schedules: true, transactions: true}, faults{stall: 100}) },
	// Leaders change while their firings are in flight.
	"schedule-failover": func(p *plan) { p.focus(3, workloads{schedules: true, transactions: p.transactions}, failovers) },
	// A node restarts with a clock that is years ahead, while another one is down.
	"schedule-clocks": func(p *plan) {
		p.focus(3, workloads{schedules: true}, faults{wrongClocks: 2 * time.Second, kills: 2 * time.Second})
	},

	// Nodes restart, or get a state transfer, while the log has aborted batches.
	"transaction-failover": func(p *plan) {
		p.focus(3, workloads{transactions: true}, faults{
			wipes:     8 * time.Second,
			kills:     10 * time.Second,
			transfers: 5 * time.Second,
		})
	},
	// A log with open transactions and a compacted topic is restored.
	"transaction-restore": func(p *plan) {
		p.focus(1, workloads{transactions: true}, faults{disasterAt: 20 * time.Second})
	},

	// The nodes of a second site fall behind and copy the log again, until the first site is lost.
	"standbys": func(p *plan) {
		p.focus(3, workloads{transactions: p.transactions}, faults{
			crashes:    10 * time.Second,
			disasterAt: 22 * time.Second,
		})
		p.setStandbys(2)
		p.cutStandbys = 4 * time.Second
		p.awayTicks, p.maxCleaningDelay = shortAwayTicks, minCleaningDelay
	},
	// The voters move back and forth between two sites, while leaders fail and the format level is raised.
	"switches": func(p *plan) {
		p.focus(6, workloads{upgrades: p.upgrades}, faults{
			kills:      5 * time.Second,
			partitions: 10 * time.Second,
		})
		p.setStandbys(3)
		p.switches = 3 * time.Second
	},
	// A cluster with a backup and tiered records loses its first site, which then returns.
	"lost-site": func(p *plan) {
		p.focus(4, workloads{backup: true, tiering: true}, faults{disasterAt: 15 * time.Second})
		p.setStandbys(1)
		p.cutStandbys = 10 * time.Second
		p.bucket.removeFaults()
	},

	// A reliable bucket gets aborted batches and tiered objects, so that many restores can be checked.
	"bucket-restore": func(p *plan) {
		p.focus(1, workloads{transactions: true, backup: true, tiering: true}, faults{})
		p.bucket.removeFaults()
	},
	// The bucket is down for longer than the cleaner waits for the upload.
	"bucket-outages": func(p *plan) {
		p.focus(1, workloads{backup: true, tiering: true}, faults{})
		p.bucket.errorOneIn = 15
		p.bucket.outages = 15 * time.Second
		p.maxCleaningDelay = minCleaningDelay
	},
	// The leader changes during slow requests to the bucket.
	"bucket-failover": func(p *plan) {
		p.focus(3, workloads{backup: true, tiering: true}, faults{
			transfers: time.Second,
			wipes:     10 * time.Second,
			kills:     10 * time.Second,
		})
		p.bucket.removeFaults()
		p.bucket.slowOneIn = 50
	},
	// Nodes see other directories than the bucket, also when they are elected.
	"bucket-mounts": func(p *plan) {
		p.focus(3, workloads{backup: true, tiering: true}, faults{transfers: 10 * time.Second})
		p.bucket.removeFaults()
		p.bucket.mistakePlan = mistakePlan{otherBuckets: 8 * time.Second, unmounts: 12 * time.Second}
	},
	// Producers write to direct topics while the leader changes, and requests to the bucket fail.
	"direct-topics": func(p *plan) {
		p.focusOnDirectTopics(faults{transfers: 10 * time.Second, loss: 30, disasterAt: p.disasterAt})
		p.bucket.errorOneIn, p.bucket.outages = 50, p.kills
	},
	// The nodes that upload bundles, and those that must confirm the bucket, see other directories.
	"direct-mounts": func(p *plan) {
		p.focusOnDirectTopics(faults{transfers: 1500 * time.Millisecond})
		p.bucket.mistakePlan = mistakePlan{otherBuckets: 3 * time.Second}
	},
	// The bucket loses its volume again and again, for a moment.
	"direct-volume": func(p *plan) {
		p.focusOnDirectTopics(faults{})
		p.bucket.mistakePlan = mistakePlan{blips: 200 * time.Millisecond}
	},
	// Many uploads of bundles are slow, and get a second attempt.
	"direct-slow": func(p *plan) {
		p.focusOnDirectTopics(faults{})
		p.bucket.slowOneIn, p.bucket.errorOneIn = 20, 15
	},
	// Copies of a single server's disk start with its prefix, which also gets objects that no log knows.
	"bucket-clones": func(p *plan) {
		p.focus(1, workloads{backup: true, tiering: true}, faults{kills: 10 * time.Second})
		p.bucket.removeFaults()
		p.bucket.mistakePlan = mistakePlan{clones: 6 * time.Second, strayObjects: 6 * time.Second}
	},
}

// failovers are the faults that replace a leader while its process keeps running.
var failovers = faults{freezes: 8 * time.Second, partitions: 8 * time.Second, transfers: 3 * time.Second, stall: 100}

// focus overrides a run's random configuration, so that it has only the given number of nodes, workloads and faults.
// The hardware is fast, the quorum is a majority, and all nodes are voters from the start.
func (p *plan) focus(nodes int, w workloads, f faults) {
	p.nodes, p.initialVoters, p.sitePlan = nodes, nodes, sitePlan{}
	p.quorum = 0
	p.workloads, p.faults = w, f
	p.slowness = slowness{}
	p.bucket.mistakePlan = mistakePlan{}
}

// focusOnDirectTopics configures a run in which three nodes with the newest version serve many writes to direct topics.
func (p *plan) focusOnDirectTopics(f faults) {
	p.focus(3, workloads{backup: true, tiering: true, direct: true, transactions: p.transactions}, f)
	p.bucket.removeFaults()
	p.clients = 6
	p.maxCleaningDelay = minCleaningDelay
}

// loseChanges configures a run in which the group coordinator often loses uncommitted state. Leadership moves about
// every 300 ms over a fast network, while the coordinator's records linger in the append queue (sharedEntries).
func (p *plan) loseChanges(kind groupKind) {
	p.focus(3, workloads{groups: kind}, faults{transfers: 300 * time.Millisecond})
	p.networkDelay = 2 * time.Millisecond
	p.writeTime = 2 * time.Millisecond
	p.sharedEntries = true
}
