package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/cleaner"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// tick is the period of a node's logical clock, the unit of the three constants below.
	tick          = 100 * time.Millisecond
	electionTicks = 10 // Raft's election timeout
	reportTicks   = 10 // the interval between a node's status reports
	timeoutTicks  = 50 // how long a request may wait for replication
	// maxLag is the number of records by which a follower may be behind and still count as in sync.
	maxLag = 200
	// dir is the data directory on each simulated disk.
	dir = "log"

	year = 365 * 24 * time.Hour
	// epoch is the Unix time at which the simulation begins.
	epoch = 60 * year
)

var errPowerOff = errors.New("power is off")

// diskFault describes how a node's disk fails.
type diskFault struct {
	opsUntilFailure int  // the number of operations until the disk fails; 0: it does not fail
	once            bool // only one operation fails; otherwise the power fails
	powerOff        bool // the power has failed
	full            bool // operations that need space may fail
}

// cutPowerWithin schedules a power failure during a random one of the next maxOps disk operations.
func (f *diskFault) cutPowerWithin(maxOps int, rng *stream) {
	f.opsUntilFailure = 1 + rng.IntN(maxOps)
	f.once = false
}

// failOnceWithin schedules an I/O error for a random one of the next maxOps disk operations.
func (f *diskFault) failOnceWithin(maxOps int, rng *stream) {
	f.opsUntilFailure = 1 + rng.IntN(maxOps)
	f.once = true
}

// node is a simulated machine with a disk and a clock. Its server process is running while core is not nil.
type node struct {
	*world
	id          core.NodeID
	disk        *vfs.Mem
	clockRate   float64 // speed of its clock; 1: exact
	clockError  time.Duration
	fault       diskFault
	diskFailed  bool // a disk operation has failed since the process started
	syncs       int  // number of syncs so far
	pausedUntil time.Duration
	waitsToJoin bool // waits until it is added to a cluster
	address     string
	version     version
	peers       []core.Node // the nodes with which the process may exchange messages
	keepDown    bool        // must not boot
	mount       mount       // whether the bucket's network file system is mounted
	stalled     stalls      // the background work that the simulator is holding up
	lagging     bool        // cut off from Raft traffic: see droppedByLag
	siteRole

	soloSnapshot *soloSnapshot // a copy of the disk from when this was the cluster's only node, or nil

	// These two fields describe the node's old log after a new cluster has been built from it.
	uncommittedTail []storage.Entry
	keepTieredUpTo  uint64 // the new cluster must keep the tiered objects that were registered up to this entry

	process
	durableState
}

// process is the in-memory state of the server process on a simulated node.
type process struct {
	pid           uint64 // changes at each start and stop, so that the events of earlier processes can be ignored
	executor      *executor.Manual
	log           *storage.Log
	core          *core.Core
	cleaner       *cleaner.Cleaner
	uploader      *upload.Uploader // nil without a bucket
	home          homeState
	cache         *readpath.Cache            // nil without tiering
	sendQueues    map[core.NodeID]*sendQueue // send queues for lagging peers
	writes        []*core.Write              // unfinished disk writes, oldest first
	startedWrites int                        // number of writes that have started
	// unpaidSyncs counts the fsyncs that have run, but whose simulated latency has yet to pass.
	unpaidSyncs   int
	pendingReport func() // reports the oldest write to the core; nil unless that write is durable
	*server
}

// newNode creates a machine with an empty disk, whose clock runs fast or slow by up to plan.driftPercent per cent. It
// does not boot the node.
func (w *world) newNode(id core.NodeID) *node {
	n := &node{
		world:       w,
		id:          id,
		disk:        vfs.NewMem(),
		clockRate:   1,
		waitsToJoin: int(id) > w.plan.initialVoters,
		address:     fmt.Sprintf("node%d:1", id),
		version:     w.drawVersion(),
	}
	n.standby = int(id) > w.plan.nodes-w.plan.standbys
	n.mayVote = !n.standby
	n.durableState = newDurableState()
	if w.plan.driftPercent > 0 {
		n.clockRate += float64(w.random("drift").IntN(2*w.plan.driftPercent+1)-w.plan.driftPercent) / 100
	}
	return n
}

// copySyncedData returns a new disk with everything that the node has synced. The node's own disk is unchanged.
func (n *node) copySyncedData() *vfs.Mem {
	return n.disk.Crash(nil) // without a random source, no unsynced sector survives
}

// later schedules fn to run in the node's current process after the delay d. If the process is paused by then, fn waits
// until it resumes. If the process has ended, fn never runs.
func (n *node) later(d time.Duration, fn func()) {
	pid := n.pid
	n.after(d, func() { n.ifRunning(pid, fn) })
}

// ifRunning calls fn, unless the node's process with the given pid has ended. If the process is paused, the call is
// postponed until it resumes.
func (n *node) ifRunning(pid uint64, fn func()) {
	switch {
	case n.pid != pid || n.core == nil:
	case n.now < n.pausedUntil:
		n.after(n.pausedUntil-n.now, func() { n.ifRunning(pid, fn) })
	default:
		fn()
	}
}

// injectDiskFault is the hook that the simulated disk calls before each operation. It returns the error that n.fault
// prescribes, if any: one I/O error, a power failure, or a full disk. Reads never fail. It also counts fsyncs, so that
// their latency can be simulated.
func (n *node) injectDiskFault(op vfs.Op, name string) error {
	if op == vfs.OpRead {
		return nil
	}
	if op == vfs.OpSync || op == vfs.OpSyncDir {
		n.syncs++
	}
	f := &n.fault
	if f.opsUntilFailure > 0 {
		f.opsUntilFailure--
		if f.opsUntilFailure == 0 {
			n.diskFailed = true
			n.tracef("%d: disk fails at %s %s, power failure: %t", n.id, op, name, !f.once)
			f.powerOff = !f.once
			if f.once {
				n.stats.DiskErrors++
				return syscall.EIO
			}
		}
	}
	if f.powerOff {
		return errPowerOff
	}
	if f.full && (op == vfs.OpAllocate || op == vfs.OpCreate ||
		op == vfs.OpWrite && n.random("writes to full disks").IntN(2) == 0) {
		n.diskFailed = true
		n.stats.FullDisks++
		return syscall.ENOSPC
	}
	return nil
}

// boot starts the node's server process: it opens the log, checks crash recovery, and starts replication and the
// background work.
func (n *node) boot() {
	if n.core != nil || n.keepDown {
		return
	}
	n.diskFailed = false
	n.sendQueues = map[core.NodeID]*sendQueue{}
	n.executor = executor.NewManual(time.Unix(1, 0).Add(n.now))
	n.disk.Inject(n.injectDiskFault)
	o := storage.Options{
		FS: n.disk, Executor: n.executor, ManualCommit: true, SegmentBytes: storage.MinSegmentBytes, IndexInterval: 256,
	}
	log, err := storage.Open(dir, o)
	if err != nil {
		n.bootFailed(err)
		return
	}
	n.log = log
	n.checkRecovery()
	n.core, err = core.New(coreConfig(n))
	if err != nil {
		n.core = nil
		n.bootFailed(err)
		return
	}
	n.pid++
	n.tracef("%d: boots, %+v to %+v, %+v, status %+v",
		n.id, log.CleanedEnd(), log.LastPosition(), log.Recovery(), n.core.Status())
	n.lastChecked = 0
	n.cleaner = cleaner.New(cleaner.Options{
		Log:              log,
		Catalog:          n.core.Catalog(),
		SegmentBytes:     storage.MinSegmentBytes,
		CompactionMemory: 10_000,
		Now:              func() time.Duration { return n.now + time.Millisecond },
		MinBound:         minCleaningDelay,
		Free:             n.diskSpace,
		CompactedUpTo:    n.core.Watermarks().Current().CompactedUpTo,
	})
	n.startUploader()
	n.startServer()
	n.later(n.tickPeriod(), n.tick)
	n.later(n.random("cleaning").between(0, time.Second), n.clean)
	if n.plan.bitFlips > 0 {
		n.later(n.random("scrubs").between(0, time.Second), n.scrub)
	}
	if n.hasTransactions() {
		n.core.SetFreeSpace(n.freeSpace)
		n.later(0, n.checkTimeouts)
		// Check compacted topics at once, before new values hide a key that a restore has lost.
		n.later(0, n.checkCompacted)
	}
	if n.hasShareGroups() {
		n.later(0, n.redrive)
	}
	n.handleReady()
}

// coreConfig returns the replication settings for a new process of the node.
func coreConfig(n *node) core.Config {
	// A node that waits to be added knows only itself. The others start with the initial voters, and prefer node 1 as
	// leader.
	nodes, preferred := []core.Node{{ID: n.id, Address: n.address}}, n.id
	if !n.waitsToJoin {
		nodes, preferred = nil, 1
		for _, o := range n.nodes[:n.plan.initialVoters] {
			nodes = append(nodes, core.Node{ID: o.id, Address: fmt.Sprintf("node%d:1", o.id)})
		}
	}
	return core.Config{
		Self:            n.id,
		Nodes:           nodes,
		Join:            n.waitsToJoin,
		MaxLevel:        n.version.maxLevel,
		Preferred:       preferred,
		Quorum:          n.plan.quorum,
		MaxLag:          maxLag,
		RecentBytes:     n.plan.recentBytes,
		CheckpointBytes: n.plan.checkpointBytes,
		ElectionTicks:   electionTicks,
		ReportTicks:     reportTicks,
		TimeoutTicks:    timeoutTicks,
		Log:             n.log,
		Rand:            rand.New(rand.NewPCG(n.random("cores").Uint64(), 2)),
		ReservedTopics:  []string{offsetsTopic},
		Defaults:        n.plan.defaults(),
		RetentionTicks:  10,
		AwayTicks:       n.plan.awayTicks,
		BackedUpIndex:   n.backedUpIndexFunc(),
		SegmentBytes:    storage.MinSegmentBytes,
		Now:             func() (unix, uptime time.Duration) { return epoch + n.now + n.clockError, n.now + 1 },
	}
}

// bootFailed handles an error at startup, which an injected fault must explain. It schedules another boot, with an
// empty disk if the log is corrupt.
func (n *node) bootFailed(err error) {
	n.tracef("%d: cannot boot: %v", n.id, err)
	n.stats.FailedBoots++
	switch {
	case n.fault.powerOff:
		n.crash()
	case n.isTooOld(err):
		n.upgrade()
	case errors.Is(err, storage.ErrCorrupt) && (n.corrupted || n.diskFailed):
		n.wipe()
	case n.diskFailed:
		n.kill()
	default:
		n.failRun("node %d cannot boot: %v", n.id, err)
	}
}

// diskSpace tells the log cleaner how many bytes are free on the disk, and whether space is low. If so, the cleaner
// works sooner and merges fewer segments.
func (n *node) diskSpace() (bytes int64, little bool) {
	if n.freeSpace != core.SpaceForAll {
		return storage.MinSegmentBytes, true
	}
	return 1 << 40, false
}

// tickPeriod returns the simulated time between two ticks of the node's drifting clock.
func (n *node) tickPeriod() time.Duration { return time.Duration(float64(tick) / n.clockRate) }

// tick advances the node's timers by one tick, runs the periodic checks, and schedules the next tick.
func (n *node) tick() {
	// Run one of the log's background jobs only now and then, so that they lag.
	n.executor.Advance(tick)
	if n.random("background work").IntN(3) == 0 {
		n.executor.Step()
	}
	n.checkHandshakes()
	n.checkLevels()
	n.tickStandby()
	n.tickCore()
	// Cache the errors, if any, with which the broker must refuse appends to internal topics and to users' topics.
	n.refusal, n.refusalOfRecords = n.core.Refusal(), n.core.RefusalOfRecords()
	n.later(n.tickPeriod(), n.tick)
	n.handleReady()
	n.checkTieredGaps()
}

// outdated reports whether the node's log may still have aborted batches that the cluster no longer lists as aborted.
// Such a node must discard its log and rejoin.
func (n *node) outdated() bool {
	// Up to the index AbortsForgottenUpTo, the cluster has dropped its list of aborted transactions. Up to
	// AbortsPurgedUpTo, this node has removed their batches.
	return n.core.Catalog().Watermarks().AbortsForgottenUpTo > n.core.Watermarks().Durable().AbortsPurgedUpTo
}

// tickCore ticks the replication core, and counts how often this makes an outdated node discard its log. A node is
// outdated if it may still have aborted batches that the cluster no longer lists as aborted.
func (n *node) tickCore() {
	if !n.outdated() {
		n.core.Tick()
		return
	}
	self := n.core.Status().Self
	n.core.Tick()
	// A node takes a new Raft identity when it discards its log.
	if n.core.Status().Self != self {
		n.tracef("%d: is outdated, and starts empty", n.id)
		n.stats.Outdated++
	}
}

// handleReady processes the replication core's output, like the Ready loop of etcd's raft: it sends messages, starts
// disk writes and completes requests. It also checks the node against the model.
func (n *node) handleReady() {
	out := n.core.Ready()
	if out.Diverged != nil {
		n.failRun("node %d refuses a legal leader: %v", n.id, out.Diverged)
	}
	if out.Nodes != nil {
		n.peers = out.Nodes
	}
	for _, m := range out.Messages {
		if !slices.ContainsFunc(n.peers, func(o core.Node) bool { return o.ID == m.To }) {
			n.stats.LostMessages++ // the node was removed
			continue
		}
		n.sendOrQueue(m)
	}
	n.writes = append(n.writes, out.Writes...)
	// Tell the cleaner which entries repairs have replaced, because that can undo its progress.
	n.cleaner.NoteEntriesReplaced(out.RecompactFrom)
	for _, r := range out.Repairs {
		d := n.random("disk latency").between(0, n.plan.writeTime) + repairSyncs*n.plan.syncTime
		n.later(d, func() { n.repair(r) })
	}
	n.checkNode()
	n.updateRole()
	for _, a := range out.Appends {
		n.checkAppend(a)
		n.appends.Completed(a, n.clock())
		n.respondingIndex = a.Index
		gather.Respond(a)
	}
	for _, b := range out.ReadIndexRequests {
		b.Tag.(func(*core.ReadIndex))(b)
	}
	n.wakeReady()
	if n.fault.powerOff {
		n.crash()
		return
	}
	if err := n.core.Err(); err != nil {
		n.failed(err)
		return
	}
	n.startWrites()
}

// clean runs one pass of the log cleaner and checks the result. It reports the progress to the replication core,
// enforces retention if the node leads, and schedules the next pass.
func (n *node) clean() {
	if n.stalled.cleaner {
		n.later(time.Second, n.clean)
		return
	}
	if rng := n.random("crashes while cleaning"); rng.faultOneIn(10) && n.plan.crashes > 0 {
		n.fault.cutPowerWithin(30, rng)
	}
	n.runCleaner()
	needs := n.cleaner.Needs()
	expiry := n.core.ReportCleaning(core.CleanerReport{
		Progress: n.cleaner.Progress(),
		CleanerNeeds: core.CleanerNeeds{
			FreeSpace:      n.freeSpace,
			WantsCleanUpTo: needs.CleanUpToIndex,
			WakeAtMillis:   needs.ClockEntryAtMillis,
		},
	})
	n.enforceRetention(expiry)
	pause := 2 * time.Second
	if n.hasTransactions() && n.random("cleaning").faultOneIn(15) && n.now < n.opts.Duration-5*pause {
		pause *= 5 // so that the node keeps aborted batches longer than the others
	}
	n.checkTieredGaps()
	n.later(n.random("cleaning").between(0, pause), n.clean)
	n.handleReady()
}

// runCleaner runs the node's log cleaner once, and checks that it has removed only records that it may remove.
func (n *node) runCleaner() {
	compactedBefore := n.cleaner.Progress().CompactedUpTo
	bytesBefore := n.log.Metrics().EntryBytes
	err := n.cleaner.Run()
	n.cleanedEnd = n.log.CleanedEnd().Index
	compacted := n.cleaner.Progress().CompactedUpTo != compactedBefore
	mayHavePurgedAborts := n.hasTransactions() && n.log.Metrics().EntryBytes < bytesBefore
	if (compacted || mayHavePurgedAborts) && !n.fault.powerOff {
		n.checkCompacted()
	}
	beforeDisaster := n.now < n.plan.disasterAt
	if n.hasTransactions() && compacted && beforeDisaster && n.riskyRestoreOffset() > 0 {
		// Compaction has just passed a recently committed transaction. That is a rare and risky moment for a restore,
		// so destroy the cluster now instead of at the planned time.
		n.after(0, n.disaster)
	}
	if err != nil {
		n.tracef("%d: clean: %v", n.id, err)
	}
	if err != nil && !n.diskFailed && !n.corrupted && !errors.Is(err, storage.ErrNotSealed) {
		n.failRun("node %d: clean: %v", n.id, err)
	}
}

// enforceRetention makes the leader append an entry that advances the log start offsets past expired records.
func (n *node) enforceRetention(expiry core.Expiry) {
	if expiry.NowMillis <= 0 {
		return // only a leader gets a time by which to judge retention
	}
	starts, err := n.cleaner.Expired(expiry.NowMillis)
	if err != nil && !n.diskFailed && !n.corrupted && !n.isTolerable(err) {
		n.failRun("node %d: find expired records: %v", n.id, err)
	}
	// Skip partitions that use a default retention which a majority of the voters has not confirmed.
	starts = expiry.Permitted(n.core.Catalog(), starts)
	if len(starts) > 0 {
		readpath.Reader{Log: n.log, Catalog: n.core.Catalog()}.LocateRemovals(starts)
		n.append(core.NewControl(catalog.AdvanceLogStarts(expiry.SettingsVersion, starts...)), func(*core.Append) {})
	}
}

// repair runs one step of a log repair or a state transfer, unless these are stalled, and reports the result to the
// core.
func (n *node) repair(r *core.Repair) {
	if n.defersRepair(r) {
		return
	}
	size := n.log.Metrics().EntryBytes
	if r.WritesSegment() {
		n.runTransferStep(r)
	} else {
		r.Do(n.log)
	}
	n.tracef("%d: repair of %v: %d entries, %v", n.id, r.Damage(), r.Replaced(), r.Err())
	if r.Err() == nil {
		n.stats.RepairedEntries += r.Replaced()
	}
	if n.hasTransactions() && (r.Replaced() > 0 || n.log.Metrics().EntryBytes != size) {
		// The new entries must not bring back aborted batches that the node had removed.
		n.checkPurged()
	}
	n.core.Repaired(r)
	n.handleReady()
	// Check that the step has not removed tiered records from the disk too early.
	n.checkTieredGaps()
}

// scrub checks the log for damage and reports it to the core, every second.
func (n *node) scrub() {
	n.scrubOnce()
	n.later(time.Second, n.scrub)
}

// scrubOnce verifies the log if a bit was flipped on the node's disk, and reports any damage so that it gets repaired.
func (n *node) scrubOnce() {
	if !n.corrupted {
		return
	}
	report, err := n.log.Verify(context.Background(), nil)
	if err != nil {
		return
	}
	for _, d := range report.Damage {
		n.core.Damaged(d)
	}
	n.handleReady()
}

// failed ends the node's process after a fatal error. It fails the run unless an injected fault explains the error.
func (n *node) failed(err error) {
	n.tracef("%d: failed: %v", n.id, err)
	recopy, mustRecopy := errors.AsType[*core.RecopyError](err)
	switch {
	case strings.HasPrefix(err.Error(), "raft: ") && !n.corrupted:
		n.failRun("node %d failed: %v", n.id, err)
	case n.fault.powerOff:
		n.crash()
	case mustRecopy:
		n.keepLog(recopy.CompleteLog)
	case n.isTooOld(err):
		n.upgrade()
	case errors.Is(err, storage.ErrCorrupt) && n.corrupted:
		n.stats.DiscardedLogs++
		n.wipe()
	case n.diskFailed:
		n.kill()
	default:
		n.failRun("node %d failed: %v", n.id, err)
	}
}

// startWrites starts the queued disk writes in order. It stops at an exclusive write, such as a truncation, which must
// wait until all earlier writes have finished.
func (n *node) startWrites() {
	rng := n.random("crashes while truncating")
	for n.startedWrites < len(n.writes) {
		w := n.writes[n.startedWrites]
		if w.Exclusive() && n.startedWrites > 0 {
			return
		}
		n.writeStarted(w)
		if w.Truncates() && n.plan.crashes > 0 && rng.faultOneIn(3) {
			n.fault.cutPowerWithin(30, rng)
		}
		syncs := n.syncs
		if err := w.Begin(n.log); err != nil {
			n.failed(err)
			return
		}
		// The simulated latency of these fsyncs is added when the oldest write finishes.
		n.unpaidSyncs += n.syncs - syncs
		n.startedWrites++
		// Writes finish in order, so only the oldest needs a timer.
		if n.startedWrites == 1 {
			n.scheduleFinish()
		}
	}
}

// scheduleFinish schedules the completion of the oldest disk write after a random latency, which is sometimes seconds.
func (n *node) scheduleFinish() {
	d := n.random("disk latency").between(0, n.plan.writeTime)
	// A write without changes only holds back messages, and takes no time.
	if !n.writes[0].Changes() {
		d = 0
	}
	if rng := n.random("stalled writes"); rng.faultOneIn(n.plan.stall) {
		d = rng.between(0, 5*time.Second)
		n.stats.Stalls++
	}
	n.later(d, n.finishWrite)
}

// finishWrite syncs the oldest disk write. It reports the result to the replication core once the simulated latency of
// the fsyncs has passed. Writes that start in the meantime share the next fsync, as on a real disk.
func (n *node) finishWrite() {
	w := n.writes[0]
	before := n.syncs
	err := w.Finish(n.log)
	// A failed write is fatal, except on a single server.
	if err != nil && !w.MayFail() {
		n.failed(err)
		return
	}
	if err == nil {
		n.writeDurable(w)
	}
	// Wait for this write's fsyncs, and for earlier ones whose latency has not been simulated yet.
	syncs := n.unpaidSyncs + n.syncs - before
	n.unpaidSyncs = 0
	// Keep the callback, so that a graceful shutdown can call it early.
	n.pendingReport = func() { n.reportWrite(w, err) }
	n.afterSyncs(syncs, n.pendingReport)
}

// reportWrite removes w, the oldest disk write, from the queue, and tells the replication core its result. It then
// schedules the completion of the next write.
func (n *node) reportWrite(w *core.Write, err error) {
	n.pendingReport = nil
	n.writes = n.writes[1:]
	n.startedWrites--
	// The write may advance the index up to which the node reports that it has removed all aborted batches.
	purged := n.core.Watermarks().Durable().AbortsPurgedUpTo
	n.core.Written(w, err)
	if n.hasTransactions() {
		n.checkPurgedAfterWrite(w, purged)
	}
	if n.startedWrites > 0 {
		n.scheduleFinish()
	}
	n.handleReady()
}

// endProcess discards the in-memory state of the node's server process, and schedules a reboot within 3 seconds.
func (n *node) endProcess() {
	n.stopTasks(n)
	// A new pid cancels the events that the old process has scheduled.
	n.pid++
	n.core, n.log, n.cleaner, n.executor, n.uploader = nil, nil, nil, nil, nil
	n.writes, n.startedWrites = nil, 0
	n.pendingReport = nil
	n.unpaidSyncs = 0
	n.fault.opsUntilFailure, n.fault.powerOff = 0, false
	n.after(n.random("boots").between(0, 3*time.Second), n.boot)
}

// shutDown stops the process gracefully.
func (n *node) shutDown() {
	n.tracef("%d: stops", n.id)
	n.stats.Stops++
	n.stopTasks(n)
	n.core.Close()
	n.handleReady()
	// Complete the disk writes in flight. The oldest may be synced already, and only wait to be reported.
	for n.core != nil && n.startedWrites > 0 {
		if n.pendingReport != nil {
			n.pendingReport()
		} else {
			n.finishWrite()
		}
	}
	if n.core == nil {
		return // its disk has failed
	}
	if err := n.log.Close(); err != nil && !n.diskFailed {
		n.failRun("node %d: close: %v", n.id, err)
	}
	n.endProcess()
}

// kill ends the process. Written data survives, because the machine keeps running.
func (n *node) kill() {
	n.tracef("%d: killed", n.id)
	n.stats.Kills++
	n.disk.UnlockAll()
	n.endProcess()
}

// crash is a power failure. Each sector that was not synced may be lost.
func (n *node) crash() {
	rng := n.random("lost sectors").Rand
	if rng.IntN(4) == 0 {
		rng = nil // all of them are lost
	}
	n.tracef("%d: power failure", n.id)
	n.stats.Crashes++
	n.disk = n.disk.Crash(rng)
	n.endProcess()
}

// wipe ends the node's process and replaces its disk with an empty one. The node reboots soon afterwards.
func (n *node) wipe() {
	n.tracef("%d: loses its disk", n.id)
	n.stats.Wipes++
	// Use the occasion to check what happens if an operator starts the emptied node as a single server.
	n.startByMistake()
	n.disk = vfs.NewMem()
	// A node that began as the only voter must now wait to be added, or it would bootstrap a second cluster. So must
	// the initial voters after a switch of sites, because they can then all lose their disks.
	n.waitsToJoin = n.waitsToJoin || n.plan.initialVoters == 1 || n.stats.Switches > 0
	n.diskLost()
	n.standbyDisk = standbyDisk{}
	n.endProcess()
}

// flipRandomBit flips a random bit in a random file of the node's log, and one time in three also cuts the power. It
// does nothing if the file is empty or cannot be opened.
func (n *node) flipRandomBit() {
	names, err := n.disk.List(dir)
	if err != nil || len(names) == 0 {
		return
	}
	// Suspend the injection of disk faults.
	n.disk.Inject(nil)
	defer n.disk.Inject(n.injectDiskFault)
	rng := n.random("flipped bits")
	name := dir + "/" + names[rng.IntN(len(names))]
	f, err := n.disk.Open(name, true)
	if err != nil {
		return
	}
	size, err := f.Size()
	if err != nil || size == 0 {
		return
	}
	at := rng.Int64N(size)
	// Half of the time, aim at the last 1000 bytes before the preallocated zeros.
	if rng.IntN(2) == 0 {
		b := make([]byte, size)
		_, _ = f.ReadAt(b, 0)
		used := len(bytes.TrimRight(b, "\x00"))
		at = int64(max(0, used-1-rng.IntN(1000)))
	}
	n.flipAt(f, name, at)
	if n.core != nil && rng.IntN(3) == 0 {
		n.crash()
	}
}

// flipAt flips a random bit of the byte at the given position in f, closes f, and marks the node as corrupted. It
// ignores I/O errors, which at worst leave the file intact.
func (n *node) flipAt(f vfs.File, name string, position int64) {
	var b [1]byte
	_, _ = f.ReadAt(b[:], position)
	b[0] ^= 1 << n.random("flipped bits").IntN(8)
	_, _ = f.WriteAt(b[:], position)
	_ = f.Sync()
	_ = f.Close()
	n.corrupted, n.pidAtBitFlip = true, n.pid
	n.everCorrupted = true
	n.stats.BitFlips++
	n.tracef("%d: bit flip in %s at byte %d", n.id, name, position)
}

// append proposes a as a log entry of its own, after the appends that are already queued. It calls done with the
// outcome.
func (n *node) append(a *core.Append, done func(*core.Append)) {
	// AddEntry fails only for a wrong term, which AnyTerm rules out.
	_ = n.appends.AddEntry(gather.AnyTerm, a, done, n.clock())
	n.propose()
}
