package coordinator

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// closeSeconds is the lag time up to which a group keeps up. Kafka Streams commits only every 30 seconds.
	closeSeconds = 45
	// blockedAfter is the age from which an open transaction blocks a group. In a pipeline of transactions, some
	// partition has a younger one at any moment.
	blockedAfter = 10 * time.Second
)

// statusOrder has the statuses from the best to the worst. A group has the worst one that applies.
var statusOrder = []api.GroupStatus{
	api.GroupUpToDate, api.GroupKeepingUp, api.GroupWorking, api.GroupCatchingUp, api.GroupUnknown,
	api.GroupWaitingToRetry, api.GroupBehind, api.GroupFallingBehind, api.GroupNoCommits, api.GroupFailedJobs,
	api.GroupStopped, api.GroupStalled, api.GroupBlockedKeys, api.GroupBlocked, api.GroupLostRecords,
}

func severity(s api.GroupStatus) int { return slices.Index(statusOrder, s) }

// groupTotals has the numbers from which a group's status follows, apart from the times and the trend of its lag.
type groupTotals struct {
	health  api.GroupHealth // without Status and Problems
	members int
	lag     uint64
	// These count the jobs of a share group.
	locked, notDue, failed uint64
	// These count what the order by key holds back.
	blockedKeys, fullPartitions int
	// unknown says that the group reads a topic that is hidden from the caller, or reads no topic that Zue knows of.
	unknown bool
	// beyondEnd counts the partitions whose end is before the committed offset, as after a restore.
	beyondEnd int
	// blocker is the oldest open transaction in the partitions in which the group has no offset.
	blocker blocker
	// deadLetterFailure is why the group's dead letters cannot be written, in words that the caller may see, or "".
	deadLetterFailure string
}

// totalsOf adds up the progress of a group.
func (r *progressReader) totalsOf(group string, g *progress) groupTotals {
	t := groupTotals{members: g.members, lag: totalLag(g.offsets), unknown: g.partial || len(g.topics) == 0}
	t.health.UncommittedPartitions = r.countUncommitted(g)
	t.health.Blocked, t.blocker = r.blockedUncommitted(g)
	for i := range g.offsets {
		o := &g.offsets[i]
		if o.Offset > o.EndOffset {
			t.beyondEnd++
		}
		t.health.Blocked += o.Blocked
		t.health.Lost += o.Lost
		if q := o.queue; q != nil {
			t.health.FailingJobs += q.Failing
			t.health.UnwrittenDeadLetters += q.Dead
			t.locked += uint64(q.Locked)
			t.notDue += q.notDue
			t.failed += q.failed
			t.blockedKeys += q.BlockedKeys
			if q.Full {
				t.fullPartitions++
			}
		}
	}
	if failure, failed := (*r.c.deadLetterFailures.Load())[group]; failed && t.health.UnwrittenDeadLetters > 0 {
		// The error can name the dead-letter topic, and any topic that the group reads.
		t.deadLetterFailure = "the cause concerns a topic that you may not describe"
		if g.hidden == 0 && r.caller.Allows(api.PermissionDescribe, r.c.deadLetterTopic(group)) {
			t.deadLetterFailure = errcode.Shorten(failure.err.Error())
		}
	}
	return t
}

// judge returns the status and the problems of a group. trend is nil if it is unknown.
func (t *groupTotals) judge(group string, ages *backlogAges, trend *lagTrend) api.GroupHealth {
	h := t.health
	h.Status = t.lagStatus(ages.oldest, trend)
	applies := func(s api.GroupStatus) {
		if severity(s) > severity(h.Status) {
			h.Status = s
		}
	}
	report := func(s api.GroupStatus, format string, args ...any) {
		applies(s)
		h.Problems = append(h.Problems, fmt.Sprintf("group %.250q ", group)+fmt.Sprintf(format, args...))
	}
	if t.unknown {
		applies(api.GroupUnknown)
	}
	if h.UncommittedPartitions > 0 {
		applies(api.GroupNoCommits)
	}
	if t.failed > 0 || h.UnwrittenDeadLetters > 0 {
		applies(api.GroupFailedJobs)
	}
	if h.Lost > 0 {
		// A consumer whose offset is out of range continues at the end by default, and would lose the rest too.
		report(api.GroupLostRecords, "has lost %s that retention or a trim removed unread: before you start its consumers, "+
			`move it to the oldest record that is left with "zue-client group reset <group> --shift 0"`,
			units.Count(h.Lost, "record"))
	}
	if t.beyondEnd > 0 {
		report(api.GroupUnknown, "has committed past the end of %s, so it may skip new records: stop its consumers, and "+
			`use "zue-client group reset"`, units.Count(t.beyondEnd, "partition"))
	}
	if b := older(ages.blocker, t.blocker); b.age >= blockedAfter {
		transaction := "an open transaction"
		if b.id != "" {
			transaction = fmt.Sprintf("the open transaction %.250q", b.id)
		}
		report(api.GroupBlocked, "has %s behind %s, which has blocked read_committed consumers for %s: restart its "+
			`producer, or use "zue-client transaction abort"`,
			units.Count(h.Blocked, "record"), transaction, units.Duration(b.age.Truncate(time.Second)))
	}
	if t.blockedKeys > 0 {
		report(api.GroupBlockedKeys, `runs no jobs of %s, because an earlier job has failed: "zue-client group describe" `+
			"shows the failed jobs; redrive or forget them", units.Count(t.blockedKeys, "key"))
	}
	if t.fullPartitions > 0 {
		report(api.GroupBlockedKeys, "runs no new jobs of %s, because too many jobs wait for earlier jobs of their keys: "+
			`"zue-client group describe" shows these keys; unblock them, or speed up their jobs`,
			units.Count(t.fullPartitions, "partition"))
	}
	if h.Status == api.GroupStalled {
		report(api.GroupStalled, "has members and %s to read, but makes no progress: look at the logs of its consumers",
			units.Count(t.lag, "record"))
	}
	if t.deadLetterFailure != "" {
		report(api.GroupFailedJobs, "cannot write the dead letters of %s (%s): correct that, or change its setting "+
			"errors.deadletterqueue.topic.name", units.Count(h.UnwrittenDeadLetters, "failed job"), t.deadLetterFailure)
	}
	if h.FailingJobs > 0 {
		report(api.GroupFailedJobs, `has %s that %s failing: "zue-client group describe" shows the first unfinished offsets`,
			units.Count(h.FailingJobs, "job"), units.Verb(h.FailingJobs, "keeps", "keep"))
	}
	return h
}

// lagStatus returns the status that follows from a group's lag alone. age and trend are nil if they are unknown.
func (t *groupTotals) lagStatus(age *api.LagTime, trend *lagTrend) api.GroupStatus {
	measured := age != nil && !age.AtLeast
	isClose := age != nil && age.Seconds < closeSeconds
	// Flink, Spark and HTTP workers make progress without being members. A group that was idle a minute ago may not
	// have had the time to commit.
	progresses, growth := t.members > 0, 0.0
	if trend != nil && (trend.Progress != 0 || !trend.wasIdle) {
		progresses, growth = trend.Progress != 0, trend.Growth
	}
	// Workers that run a long job show only as a lock, and those whose jobs keep failing as retries.
	progresses = progresses || t.locked > 0 || t.notDue > 0 && t.health.FailingJobs > 0
	finishesSoon := trend == nil || float64(t.lag) < trend.Progress*closeSeconds
	unattended := t.lag - t.locked - t.notDue - uint64(t.health.UnwrittenDeadLetters)
	switch {
	case t.lag == 0 || measured && age.Seconds == 0:
		return api.GroupUpToDate
	case isClose && measured:
		return api.GroupKeepingUp
	case isClose && progresses && finishesSoon: // records that were not examined may be older
		return api.GroupWorking
	case unattended == 0 && t.locked > 0:
		return api.GroupWorking
	case unattended == 0:
		return api.GroupWaitingToRetry
	case !progresses && age == nil && trend == nil:
		return api.GroupUnknown
	case !progresses && t.members == 0:
		return api.GroupStopped
	case !progresses:
		return api.GroupStalled
	case growth > 0:
		return api.GroupFallingBehind
	case growth < 0:
		return api.GroupCatchingUp
	case t.locked > 0:
		return api.GroupWorking
	}
	return api.GroupBehind
}
