package broker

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
	"github.com/zue-log/zue/server/internal/errcode"
)

// An outage is a period in which a node refuses or fails appends through no error of the client. Most outages are
// visible in the node's state, even while no client appends, and the others are detected when an append fails. The
// status, the metrics and the server's log all get their outages from refusalStatus.

const (
	// outageInterval is the time between two checks for outages.
	outageInterval = 250 * time.Millisecond
	// leaderlessAfter is how long a node may be without a leader before this counts as an outage. It is longer than an
	// ordinary election or leadership transfer.
	leaderlessAfter = 3 * time.Second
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

// outageReason is a server-side cause of failing appends.
type outageReason int

// The server-side causes of failing appends. numReasons is their count.
const (
	diskFull outageReason = iota
	diskStuck
	logFailed
	ioError
	noLeader
	notInSync
	timedOut
	overloaded
	bucketFailed
	numReasons
)

// reasons holds the metric label of each outage reason, and advice for the operator. docs/guides/monitoring.md lists
// them.
var reasons = [numReasons]struct{ label, remedy string }{
	diskFull:     {"disk_full", diskFullAdvice},
	diskStuck:    {"disk_stuck", "check the disk"},
	logFailed:    {"log_failed", "correct the cause, and restart the server"},
	ioError:      {"io_error", "check the disk, and look at the server's log"},
	noLeader:     {"no_leader", "start more nodes, or check the network between them"},
	notInSync:    {"not_in_sync", "start more nodes, or check their disks and the network"},
	timedOut:     {"timeout", "check the disks of all nodes, and the network between them"},
	overloaded:   {"overloaded", `look at the limits that "zue-client doctor" names`},
	bucketFailed: {"bucket", "check the bucket of the direct topics, the credentials and the network"},
}

// outages records, for each server-side cause, how many appends have failed and when the cause was last seen.
type outages struct {
	mu       sync.Mutex
	byReason [numReasons]struct {
		failures uint64
		last     *errcode.Error // the last failure
		failedAt time.Time
		shownAt  time.Time // when the node's status last showed this problem, even if no append failed
	}
}

// reasonOf classifies the error of a failed append. ok is false if the client caused the error.
func (b *Broker) reasonOf(f *errcode.Error) (r outageReason, ok bool) {
	switch f.Kind {
	case errcode.DiskFull:
		return diskFull, true
	case errcode.IO:
		if b.Log.Err() != nil {
			return logFailed, true
		}
		return ioError, true
	case errcode.NotLeader, errcode.QuorumFailed:
		return noLeader, true
	case errcode.NotEnoughReplicas:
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

// noteFailure counts a failed append, unless the client is the cause. It does not wait for the Raft node.
func (b *Broker) noteFailure(f *errcode.Error) {
	r, ok := b.reasonOf(f)
	if !ok {
		return
	}
	b.outages.mu.Lock()
	defer b.outages.mu.Unlock()
	outage := &b.outages.byReason[r]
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

// failure returns the fatal error that keeps the node from accepting appends until it is restarted, or nil.
func (b *Broker) failure() error {
	if err := cmp.Or(b.Log.Err(), b.Node.Err()); !errors.Is(err, replication.ErrStopped) {
		return err
	}
	return nil
}

// currentProblems describes, for each outage reason, the problem that would make the next append fail, or "" if there
// is none. It uses the node's cached state, so it works even if the node is stuck.
func (b *Broker) currentProblems() (found [numReasons]string) {
	if err := b.failure(); err != nil {
		found[logFailed] = err.Error()
		return found
	}
	st := b.Cluster.Observation()
	// A node that is blocked on its disk cannot refresh its cached status, so the age of the status counts too.
	waitedForDisk := time.Duration(st.OldestWriteTicks)*b.Cluster.Tick() + time.Since(st.At)
	if b.Node.Err() == nil && waitedForDisk > stuckAfter {
		found[diskStuck] = fmt.Sprintf("the node has waited for more than %v", stuckAfter)
	}
	// st.Refusal is the error that an append would get now.
	switch {
	case st.Role == core.RoleStandby:
		// The cluster accepts appends whether or not its standby can reach the leader.
	case timeWithoutLeader(&st) > leaderlessAfter:
		found[noLeader] = "no leader is known, or it cannot be reached"
	case errors.Is(st.Refusal, core.ErrDiskFull) && st.Alone:
		found[diskFull] = "the disk is full"
	case errors.Is(st.Refusal, core.ErrDiskFull):
		found[diskFull] = "the disks of too many nodes are full"
	case errors.Is(st.Refusal, core.ErrInsufficientISR):
		found[notInSync] = fmt.Sprintf("fewer than %s are in sync", units.Count(st.Quorum, "voter"))
	case st.Refusal != nil && !errors.Is(st.Refusal, core.ErrNotLeader):
		found[ioError] = st.Refusal.Error()
	}
	if found[diskFull] != "" && st.DiskFull {
		found[diskFull] += ", so consumer groups cannot commit offsets or change their members either"
	}
	if refused, ago := b.Limits.Reached.Connections.Load(); refused > 0 && ago < failureLasts {
		found[overloaded] = "the server has just refused new connections"
	}
	return found
}

// refusalStatus returns, indexed by outage reason, the number of failed appends and the current problem, if any. It
// uses the node's cached state, so it works even if the node is stuck.
func (b *Broker) refusalStatus() []api.RefusalStatus {
	obstacles := b.currentProblems()
	all := make([]api.RefusalStatus, numReasons)
	b.outages.mu.Lock()
	defer b.outages.mu.Unlock()
	for r, cause := range obstacles {
		o := &b.outages.byReason[r]
		all[r] = api.RefusalStatus{Reason: reasons[r].label, Count: o.failures}
		switch {
		case cause != "":
			// The node's state shows the problem now.
			o.shownAt = time.Now()
			all[r].Problem = fmt.Sprintf("appends are refused (%s): %s", cause, reasons[r].remedy)
		case time.Since(o.failedAt) < failureLasts && o.failedAt.Sub(o.shownAt) > stateLag:
			// An append has failed recently, although the node's state showed no such problem at the time.
			message := strings.TrimSuffix(o.last.Message, ": "+diskFullAdvice)
			all[r].Problem = fmt.Sprintf("appends have just failed (%s): %s", message, reasons[r].remedy)
		}
	}
	return all
}

// logOutages logs when appends begin and cease to fail for a server-side reason. It runs until the server stops.
func (b *Broker) logOutages() {
	var episodes [numReasons]Episode
	for r := range episodes {
		episodes[r] = Episode{Began: "appends fail", Ended: "appends no longer fail"}
	}
	for b.Scheduler.Sleep(b.Limits.Stopping, outageInterval) == nil {
		for r, st := range b.refusalStatus() {
			episodes[r].Log(b.Logger, st.Problem, "reason", st.Reason, "failed_since_start", st.Count)
		}
	}
}

const (
	// episodeRepeat is the time between two log lines about a persistent problem.
	episodeRepeat = time.Minute
	// episodeQuiet is how long a problem must be absent before it is logged as resolved, so that an intermittent
	// problem cannot flood the log.
	episodeQuiet = 2 * time.Second
)

// Episode logs a problem when it begins, once a minute while it lasts, and when it is over. Its methods must not be
// called concurrently.
type Episode struct {
	// Began is the message that is logged while the problem exists, and Ended the one when it is resolved.
	Began, Ended string

	// When the problem was first seen, last seen, and last logged. All are zero while there is no problem.
	first, last, logged time.Time
}

// Log warns when a problem begins, repeats the warning every episodeRepeat, and logs the end once the problem has been
// gone for episodeQuiet. It must be called regularly, with the current problem or "".
func (e *Episode) Log(logger *slog.Logger, problem string, attrs ...any) {
	now := time.Now()
	if problem == "" {
		if !e.first.IsZero() && now.Sub(e.last) >= episodeQuiet {
			logger.Info(e.Ended, append(attrs, "lasted", e.last.Sub(e.first).Round(time.Second))...)
			*e = Episode{Began: e.Began, Ended: e.Ended}
		}
		return
	}
	e.first = cmp.Or(e.first, now)
	e.last = now
	if now.Sub(e.logged) >= episodeRepeat {
		logger.Warn(e.Began, append(attrs, "problem", problem)...)
		e.logged = now
	}
}
