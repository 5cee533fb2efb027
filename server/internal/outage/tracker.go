// Package outage detects and reports the periods in which a node refuses or fails appends through no error of the
// client. Most outages are visible in the node's state, even while no client appends, and the others are detected when
// an append fails. The status, the metrics and the server's log all get their outages from [Tracker.Status].
package outage

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// DiskFullAdvice is appended to messages about a full disk, to tell the operator what to do.
const DiskFullAdvice = `shorten the retention of large topics with "zue-client topic alter", ` +
	`remove old records with "zue-client topic trim", or make the disk larger`

const (
	// checkInterval is the time between two checks for outages.
	checkInterval = 250 * time.Millisecond
	// LeaderlessAfter is how long a node may be without a leader before this counts as an outage. It is longer than an
	// ordinary election or leadership transfer.
	LeaderlessAfter = 3 * time.Second
	// stuckAfter is how long a node may wait for its disk before the disk counts as stuck. It equals the default
	// timeout of appends.
	stuckAfter = 5 * time.Second
	// failureLasts applies when an append fails although the node's state shows no problem. An outage is then reported
	// for this long.
	failureLasts = 10 * time.Second
	// stateLag applies when a problem, such as a full disk, has just disappeared from the node's state. Appends that
	// fail within this time are still blamed on that problem.
	stateLag = time.Second
)

// reason is a server-side cause of failing appends.
type reason int

// The server-side causes of failing appends. numReasons is their count.
const (
	diskFull reason = iota
	diskStuck
	logFailed
	ioError
	noLeader
	notInSync
	timedOut
	overloaded
	bucketFailed
	oldLevel
	numReasons
)

// reasons holds the metric label of each outage reason, and advice for the operator. docs/guides/monitoring.md lists
// them.
var reasons = [numReasons]struct{ label, remedy string }{
	diskFull:     {"disk_full", DiskFullAdvice},
	diskStuck:    {"disk_stuck", "check the disk"},
	logFailed:    {"log_failed", "correct the cause, and restart the server"},
	ioError:      {"io_error", "check the disk, and look at the server's log"},
	noLeader:     {"no_leader", "start more nodes, or check the network between them"},
	notInSync:    {"not_in_sync", "start more nodes, or check their disks and the network"},
	timedOut:     {"timeout", "check the disks of all nodes, and the network between them"},
	overloaded:   {"overloaded", `look at the limits that "zue-client doctor" names`},
	bucketFailed: {"bucket", "check the bucket of the direct topics, the credentials and the network"},
	oldLevel:     {"format_level", "the level rises by itself as soon as all voters support it"},
}

// Options holds what a [Tracker] observes. All fields are required.
type Options struct {
	// Log and Node return the errors that have stopped them.
	Log, Node interface{ Err() error }
	Cluster   interface {
		Observation() cluster.Observation
		Tick() time.Duration
	}
	Limits *limit.Limits
}

// NewTracker returns a tracker that has seen no outage.
func NewTracker(o Options) *Tracker { return &Tracker{opts: o} }

// Leaderless reports whether a node had been without a working leader for longer than [LeaderlessAfter] when its status
// was observed.
func Leaderless(st *cluster.Observation) bool { return st.At.Sub(st.LastHadLeader) > LeaderlessAfter }

// Tracker records, for each server-side cause, how many appends have failed and when the cause was last seen. Its
// methods may be called concurrently.
type Tracker struct {
	opts Options

	mu       sync.Mutex
	byReason [numReasons]struct {
		failures uint64
		last     *errcode.Error // the last failure
		failedAt time.Time
		shownAt  time.Time // when the node's status last showed this problem, even if no append failed
	}
}

// reasonOf classifies the error of a failed append. ok is false if the client caused the error.
func (t *Tracker) reasonOf(f *errcode.Error) (r reason, ok bool) {
	switch f.Kind {
	case errcode.DiskFull:
		return diskFull, true
	case errcode.IO:
		if t.opts.Log.Err() != nil {
			return logFailed, true
		}
		return ioError, true
	case errcode.NotLeader, errcode.QuorumFailed:
		return noLeader, true
	case errcode.NotEnoughReplicas:
		if errors.Is(f, core.ErrOldLevel) {
			return oldLevel, true
		}
		// A batch without an open transaction gets this kind too, only so that the client retries.
		return notInSync, !errors.Is(f, catalog.ErrNoTransaction)
	case errcode.Timeout:
		return timedOut, true
	case errcode.Overloaded:
		return overloaded, true
	case errcode.BucketUnavailable:
		return bucketFailed, true
	}
	return 0, false
}

// NoteFailure counts a failed append, unless the client is the cause. It does not wait for the Raft node.
func (t *Tracker) NoteFailure(f *errcode.Error) {
	r, ok := t.reasonOf(f)
	if !ok {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	outage := &t.byReason[r]
	if r == noLeader {
		// NotLeader is normally just a redirect, so count it only if the node has recently been without a leader.
		if time.Since(outage.shownAt) < stateLag {
			outage.failures++
		}
		return
	}
	outage.failures++
	outage.last = f
	outage.failedAt = time.Now()
}

// Failure returns the fatal error that keeps the node from accepting appends until it is restarted, or nil.
func (t *Tracker) Failure() error {
	if err := cmp.Or(t.opts.Log.Err(), t.opts.Node.Err()); !errors.Is(err, replication.ErrStopped) {
		return err
	}
	return nil
}

// currentProblems describes, for each outage reason, the problem that would make the next append fail, or "" if there
// is none. It uses the node's cached state, so it works even if the node is stuck.
func (t *Tracker) currentProblems() (found [numReasons]string) {
	if err := t.Failure(); err != nil {
		found[logFailed] = err.Error()
		return found
	}
	st := t.opts.Cluster.Observation()
	// A node that is blocked on its disk cannot refresh its cached status, so the age of the status counts too.
	waitedForDisk := time.Duration(st.OldestWriteTicks)*t.opts.Cluster.Tick() + time.Since(st.At)
	if t.opts.Node.Err() == nil && waitedForDisk > stuckAfter {
		found[diskStuck] = fmt.Sprintf("the node has waited for more than %v", stuckAfter)
	}
	// st.Refusal is the error that an append would get now.
	switch {
	case st.Role == core.RoleStandby:
		// The cluster accepts appends whether or not its standby can reach the leader.
	case Leaderless(&st):
		found[noLeader] = "no leader is known, or it cannot be reached"
	case errors.Is(st.Refusal, core.ErrDiskFull) && st.Alone:
		found[diskFull] = "the disk is full"
	case errors.Is(st.Refusal, core.ErrDiskFull):
		found[diskFull] = "the disks of too many nodes are full"
	case errors.Is(st.Refusal, core.ErrInsufficientISR):
		found[notInSync] = fmt.Sprintf("fewer than %s are in sync", units.Count(st.Quorum, "voter"))
	case errors.Is(st.Refusal, core.ErrOldLevel):
		found[oldLevel] = st.Refusal.Error()
	case st.Refusal != nil:
		found[ioError] = st.Refusal.Error()
	}
	if found[diskFull] != "" && st.DiskFull {
		found[diskFull] += ", so consumer groups cannot commit offsets or change their members either"
	}
	if refused, ago := t.opts.Limits.Reached.Connections.Load(); refused > 0 && ago < failureLasts {
		found[overloaded] = "the server has just refused new connections"
	}
	return found
}

// Status returns, indexed by outage reason, the number of failed appends and the current problem, if any. It
// uses the node's cached state, so it works even if the node is stuck.
func (t *Tracker) Status() []api.RefusalStatus {
	obstacles := t.currentProblems()
	all := make([]api.RefusalStatus, numReasons)
	t.mu.Lock()
	defer t.mu.Unlock()
	for r, cause := range obstacles {
		o := &t.byReason[r]
		all[r] = api.RefusalStatus{Reason: reasons[r].label, Count: o.failures}
		switch {
		case cause != "":
			// The node's state shows the problem now.
			o.shownAt = time.Now()
			all[r].Problem = fmt.Sprintf("appends are refused (%s): %s", cause, reasons[r].remedy)
		case time.Since(o.failedAt) < failureLasts && o.failedAt.Sub(o.shownAt) > stateLag:
			// An append has failed recently, although the node's state showed no such problem at the time.
			message := strings.TrimSuffix(o.last.Message, ": "+DiskFullAdvice)
			all[r].Problem = fmt.Sprintf("appends have just failed (%s): %s", message, reasons[r].remedy)
		}
	}
	return all
}

// Log logs when appends begin and cease to fail for a server-side reason. It runs until the server stops.
func (t *Tracker) Log(clock scheduler.Scheduler, logger *slog.Logger) {
	var episodes [numReasons]Episode
	for r := range episodes {
		episodes[r] = Episode{Began: "appends fail", Ended: "appends no longer fail"}
	}
	for clock.Sleep(t.opts.Limits.Stopping, checkInterval) == nil {
		for r, st := range t.Status() {
			episodes[r].Log(logger, st.Problem, "reason", st.Reason, "failed_since_start", st.Count)
		}
	}
}

// Warnings returns the current problems in a result of [Tracker.Status], except for [Tracker.Failure], which a node's
// status reports by itself.
func Warnings(refusals []api.RefusalStatus) (warnings []string) {
	for r, refusal := range refusals {
		if refusal.Problem != "" && reason(r) != logFailed {
			warnings = append(warnings, refusal.Problem)
		}
	}
	return warnings
}
