package sim

import (
	"cmp"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/batch"
)

// plan is the configuration of a run, drawn from its seed: the cluster, the workloads and the faults. A profile
// overrides a part of it.
type plan struct {
	nodes, quorum, clients int
	initialVoters          int           // the other nodes are added later
	steady                 bool          // there are no faults: see removeFaults
	startWithin            time.Duration // all nodes boot for the first time within this period

	workloads
	faults
	slowness
	records recordPlan
	sitePlan
	bucket bucketPlan // used only with workloads.backup

	networkDelay  time.Duration // maximum delay of most messages
	writeTime     time.Duration // maximum duration of most writes
	driftPercent  int           // maximum deviation of the nodes' clocks, in per cent
	sharedEntries bool          // nodes are so busy that many appends share an entry

	nodeSettings
}

// nodeSettings are the flags that all nodes of a run have.
type nodeSettings struct {
	awayTicks       int // ticks for which the other nodes keep the entries that an absent node needs
	recentBytes     int // bytes of the newest entries that a node keeps in memory
	checkpointBytes int // bytes appended between two checkpoints of the topic metadata
	// maxCleaningDelay is the default of segment.ms and max.compaction.lag.ms; 0: a day.
	maxCleaningDelay time.Duration
}

// recordPlan describes the records of the clients.
type recordPlan struct {
	large int         // one in large records has up to 6,000 bytes
	codec batch.Codec // of half of the batches, and of single records
}

// workloads says which features a run exercises in addition to its ordinary clients, which append, read and change
// topics.
type workloads struct {
	groups       groupKind
	transactions bool
	schedules    bool // scheduled records
	imports      bool
	backup       bool // continuous backup to a bucket
	tiering      bool // has no effect without backup
	direct       bool // direct topics; has no effect without tiering
	upgrades     bool // the nodes get other versions, and the operator raises the format level
	oldVersions  bool // with upgrades, the nodes also get versions from before catalog.MinLevel
}

// hasShareGroups reports whether the run has share groups, with or without order by key.
func (w workloads) hasShareGroups() bool {
	return w.groups == shareGroups || w.groups == orderedShareGroups
}

// groupKind selects which kind of consumer or share groups a run exercises.
type groupKind int

const (
	noGroups groupKind = iota
	classicGroups
	consumerGroups // with the consumer protocol (KIP-848)
	shareGroups
	orderedShareGroups // with order by key
)

// faults has the frequency of each kind of fault. A frequency of 0 means never.
type faults struct {
	loss   int // one in loss messages is lost
	double int // one in double messages arrives twice
	late   int // one in late messages is delayed by up to 3 s
	stall  int // one in stall writes takes up to 5 s

	// Mean time between faults of one kind.
	partitions  time.Duration // network partitions
	crashes     time.Duration // power failures of a node
	kills       time.Duration // a process is killed or stopped
	pauses      time.Duration // a process is paused
	diskErrors  time.Duration // one disk operation fails
	fullDisks   time.Duration // a disk is full for a while
	wipes       time.Duration // a node loses its disk
	bitFlips    time.Duration // a bit on a disk flips
	transfers   time.Duration // transfers of leadership
	removals    time.Duration // nodes are removed, and added again later
	replaced    time.Duration // a machine is replaced with an empty one, at another address
	wrongClocks time.Duration // steps of the clocks of less than a majority, by up to years
	blackouts   time.Duration // all nodes lose power at once
	freezes     time.Duration // the leader is paused and gets no messages; only in runs with groups

	// disasterAt is the time at which the cluster is destroyed, and rebuilt from one node's log or the backup, or by
	// promoting a standby. 0 means never.
	disasterAt time.Duration
	absences   int // how many times a follower is disconnected for long, after the other faults have ended
}

// cleansWhenIdle reports whether segment.ms and max.compaction.lag.ms are so short that an idle cluster cleans its log
// within the run. Otherwise they are a day.
func (p *plan) cleansWhenIdle() bool { return p.maxCleaningDelay != 0 }

// defaults returns the retention and compaction settings of topics that do not override them.
func (p *plan) defaults() catalog.Policy {
	policy := catalog.DefaultPolicy
	if p.maxCleaningDelay > 0 {
		policy.SegmentMillis = p.maxCleaningDelay.Milliseconds()
		policy.MaxCompactionLagMillis = p.maxCleaningDelay.Milliseconds()
	}
	return policy
}

// drawPlan chooses the run's configuration at random, and applies the overrides of Options.Profile. It then removes the
// combinations that the simulator cannot check.
func (w *world) drawPlan() plan {
	p := w.drawCluster()
	p.workloads = w.drawWorkloads()
	p.faults = w.drawFaults()
	p.bucket = w.drawBucketPlan()
	p.slowness = w.drawSlowness()
	w.drawStandbys(&p)
	if w.opts.Profile != "" {
		profiles[w.opts.Profile](&p)
	} else if p.slowness != (slowness{}) && w.random("plan of a steady run").IntN(5) == 0 {
		p.removeFaults()
	}
	if p.hasShareGroups() {
		p.imports = false
	}
	if p.schedules && p.nodes%2 == 0 {
		p.wrongClocks = 0 // half of the clocks could be slow, which delays the records
	}
	if p.nodes == 1 && p.bitFlips > 0 {
		// A single node cannot repair corrupt entries, so the simulator could not predict what a rebuilt cluster
		// contains.
		p.disasterAt = 0
	}
	if p.absences > 0 {
		p.awayTicks = shortAwayTicks
	}
	if p.transactions {
		// Transactional producers replace most of the ordinary clients.
		p.clients = 1 + p.clients/5
	}
	return p
}

// removeFaults leaves nothing in the plan that could make a cluster change its leader.
func (p *plan) removeFaults() {
	p.steady = true
	p.faults = faults{}
	p.switches, p.cutStandbys = 0, 0
	p.upgrades = false
	p.bucket.killOneIn = 0
	p.bucket.mistakePlan = mistakePlan{}
}

// drawCluster chooses the cluster's size, timing and settings at random. The returned plan has no workloads or faults
// yet.
func (w *world) drawCluster() plan {
	r := w.random("plan of the cluster")
	// pick chooses one of its arguments, so a repeated value is more likely.
	p := plan{
		nodes:         cmp.Or(w.opts.Nodes, pick(r, 1, 2, 3, 3, 3, 3, 4, 5, 5, 7)),
		clients:       1 + r.IntN(6),
		startWithin:   time.Duration(r.IntN(3000)) * time.Millisecond,
		networkDelay:  time.Duration(1+r.IntN(50)) * time.Millisecond,
		writeTime:     time.Duration(1+r.IntN(40)) * time.Millisecond,
		records:       recordPlan{large: pick(r, 2, 5, 20)},
		driftPercent:  r.IntN(20),
		sharedEntries: r.IntN(3) == 0,
		nodeSettings: nodeSettings{
			awayTicks:        pick(r, 30, 100, 1000),
			recentBytes:      pick(r, 1, 1, 300, 3000, 0),
			checkpointBytes:  pick(r, 500, 5000, 50_000),
			maxCleaningDelay: pick(r, 0, 0, minCleaningDelay, 3*minCleaningDelay),
		},
	}
	p.records.codec = pick(w.random("plan of the codec"), batch.CodecNone, batch.CodecNone, batch.CodecNone, batch.CodecLZ4)
	p.quorum = p.nodes/2 + 1
	if r.IntN(5) == 0 {
		p.quorum += r.IntN(p.nodes - p.quorum + 1)
	}
	if r.IntN(4) == 0 {
		p.quorum = 0 // the default: a majority of the members
	}
	p.initialVoters = p.nodes
	if p.nodes > 1 && r.IntN(3) == 0 {
		// Begin with one or three voters, and add the other nodes during the run.
		p.initialVoters = min(1+2*r.IntN(2), p.nodes)
		p.quorum = 0
	}
	return p
}

// drawWorkloads chooses the run's workloads. Groups, transactions and backups rotate with the seed, so that any 48
// consecutive seeds have the same mix of them.
// Of 16 seeds, 5 have transactions: one with classic groups, one with share groups, and three without groups.
func (w *world) drawWorkloads() workloads {
	seed := w.opts.Seed
	r := w.random("plan of the workloads")
	drawn := workloads{
		groups:       []groupKind{classicGroups, consumerGroups, noGroups, shareGroups}[seed%4],
		transactions: slices.Contains([]uint64{0, 2, 6, 10, 15}, seed%16),
		backup:       seed%3 == 0,
		tiering:      r.IntN(4) > 0,
		imports:      r.IntN(4) == 0,
		upgrades:     r.IntN(2) == 0,
		oldVersions:  w.random("plan of the old versions").IntN(4) == 0, // rarely, because appends then often wait
		direct:       r.IntN(3) > 0,
	}
	if !drawn.upgrades { // both features need a recent format level
		jobs := w.random("plan of the jobs")
		drawn.schedules = jobs.IntN(4) == 0
		if drawn.groups == shareGroups && jobs.IntN(3) > 0 {
			drawn.groups = orderedShareGroups
		}
	}
	return drawn
}

// drawFaults chooses a random frequency for each kind of fault. It turns about half of the kinds off (0), because one
// kind can hide the bugs that another would reveal.
func (w *world) drawFaults() faults {
	r := w.random("plan of the faults")
	rate := func() int { return pick(r, 0, 3+r.IntN(200)) }
	mean := func() time.Duration { return pick(r, 0, time.Duration(1+r.IntN(20))*time.Second) }
	f := faults{
		loss: rate(), double: rate(), late: rate(), stall: rate(),
		partitions: mean(), crashes: mean(), kills: mean(), pauses: mean(), diskErrors: mean(), fullDisks: mean(),
		wipes: mean(), bitFlips: mean(), transfers: mean(), removals: mean(), replaced: mean(), wrongClocks: mean(),
		blackouts:  pick(r, 0, 0, 0, 20*time.Second),
		disasterAt: pick(r, 0, 0, 0, time.Duration(5+r.IntN(20))*time.Second),
	}
	f.freezes = 2 * f.pauses
	f.absences = w.drawAbsences()
	return f
}
