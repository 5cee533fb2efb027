package coordinator

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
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
	api.GroupStopped, api.GroupStalled, api.GroupBlocked, api.GroupLostRecords,
}

func severity(s api.GroupStatus) int { return slices.Index(statusOrder, s) }

// groupTotals has the numbers from which a group's status follows, apart from the times and the trend of its lag.
type groupTotals struct {
	health  api.GroupHealth // without Status and Problems
	members int
	lag     uint64
	// These count the jobs of a share group.
	locked, notDue, failed uint64
	// unknown says that the group reads a topic that is hidden from the caller, or reads no topic that Zue knows of.
	unknown bool
	// deadLetterFailure is why the group's dead letters cannot be written, in words that the caller may see, or "".
	deadLetterFailure string
}

// totalsOf adds up the progress of a group.
func (c *Coordinator) totalsOf(caller *broker.Caller, group string, g *progress, topics topicBounds) groupTotals {
	t := groupTotals{members: g.members, lag: totalLag(g.offsets), unknown: g.partial || len(g.topics) == 0}
	t.health.UncommittedPartitions = topics.countUncommitted(g)
	for _, o := range g.offsets {
		t.health.Blocked += o.Blocked
		t.health.Lost += o.Lost
		if q := o.queue; q != nil {
			t.health.FailingJobs += q.Failing
			t.health.UnwrittenDeadLetters += q.Dead
			t.locked += uint64(q.Locked)
			t.notDue += q.notDue
			t.failed += q.failed
		}
	}
	if failure, failed := (*c.deadLetterFailures.Load())[group]; failed && t.health.UnwrittenDeadLetters > 0 {
		// The error can name the dead-letter topic, and any topic that the group reads.
		t.deadLetterFailure = "the cause concerns a topic that you may not describe"
		if g.hidden == 0 && caller.Allows(api.PermissionDescribe, g.deadLetterTopic) {
			t.deadLetterFailure = errcode.Shorten(failure.err.Error())
		}
	}
	return t
}

// judge returns the status and the problems of a group. trend is nil if it is unknown.
func (t *groupTotals) judge(group string, ages *backlogAges, trend *api.LagTrend) api.GroupHealth {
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
		report(api.GroupLostRecords, "has lost %s that retention or a trim removed before the group read them: start "+
			`its consumers, or accept the loss with "zue-client group reset <group> --shift 0"`, units.Count(h.Lost, "record"))
	}
	if b := ages.blocker; b.age >= blockedAfter {
		transaction := "an open transaction"
		if b.id != "" {
			transaction = fmt.Sprintf("the open transaction %.250q", b.id)
		}
		report(api.GroupBlocked, `cannot read %s, because %s has not ended for %s: restart its producer, or use `+
			`"zue-client transaction abort"`,
			units.Count(h.Blocked, "record"), transaction, units.Duration(b.age.Truncate(time.Second)))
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
func (t *groupTotals) lagStatus(age *api.LagTime, trend *api.LagTrend) api.GroupStatus {
	measured := age != nil && !age.AtLeast
	isClose := age != nil && age.Seconds < closeSeconds
	// Flink, Spark and HTTP workers make progress without being members, and a long job shows only as a lock.
	progresses, growth := t.members > 0, 0.0
	if trend != nil {
		progresses, growth = trend.Progress != 0, trend.Growth
	}
	progresses = progresses || t.locked > 0
	unattended := t.lag - t.locked - t.notDue - uint64(t.health.UnwrittenDeadLetters)
	switch {
	case t.lag == 0 || measured && age.Seconds == 0:
		return api.GroupUpToDate
	case isClose && measured:
		return api.GroupKeepingUp
	case isClose && progresses: // a partition that was not examined may be further behind
		return api.GroupWorking
	case unattended == 0 && t.locked > 0:
		return api.GroupWorking
	case unattended == 0:
		return api.GroupWaitingToRetry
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
