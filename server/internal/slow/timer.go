// Package slow finds out why requests are slow. Each request has a [Timer], which the layers switch to a [Phase] while
// they wait. At the end of the request, the timer adds its latency to a histogram and, if the request was slow, passes
// it to the node's [Log]. Nothing is allocated for a request that is not slow.
//
// docs/guides/troubleshooting.md explains the causes to operators.
package slow

import (
	"time"

	"github.com/zue-log/zue/net/api"
)

// Phase says what a request is waiting for.
type Phase uint8

// The phases up to Unknown are the causes, in the order of [api.SlowTimes.List].
const (
	Queue Phase = iota
	Quota
	disk
	followers
	Leader
	Bucket
	Client
	// Unknown is all time outside of the other phases.
	Unknown
	// Idle is a wait on purpose, such as a long poll. It is not part of the request's latency.
	Idle
	// Commit is the leader's wait for log entries. Its time is divided between the disk and the followers.
	Commit
	// Confirm is the wait of a leader with followers for a read index. It is like Commit, but the followers also have
	// to confirm the leadership.
	Confirm

	causes = Unknown + 1
)

// Sender describes the client of a request. It is asked only if the request was slow.
type Sender interface {
	// Describe fills in who has sent r, or returns false to keep r out of the log. It may be called from any goroutine
	// that finishes a timer.
	Describe(r *api.SlowRequest) bool
}

// Timer times one request at a time. It must not be used concurrently. Between requests, and in the zero value, its
// methods do nothing, so code that also runs without a client need not check for one.
type Timer struct {
	log       *Log
	sender    Sender
	histogram *histogram // of the last request that had a type, which saves most lookups

	request
}

// request is the part of a [Timer] that begins anew with each request. Its instants are readings of [Log.now].
type request struct {
	// Every request needs these fields, so they share a cache line with those of the timer.
	running, hasType, hasPartition bool
	phase                          Phase
	began, phaseBegan              time.Duration

	spent        [Idle + 1]time.Duration
	allowance    time.Duration
	topic, group string
	partition    uint32 // stands for the topic, if hasPartition is set
	others       uint16 // further requests that share this one's time
}

// SetSender makes t time the requests of a client for a log. With a nil log, t does nothing.
func (t *Timer) SetSender(l *Log, s Sender) { t.log, t.sender = l, s }

// Start begins a request, unless one is running.
func (t *Timer) Start() {
	if !t.running && t.log != nil {
		t.startAt(t.log.now())
	}
}

func (t *Timer) startAt(now time.Duration) {
	t.began, t.phaseBegan = now, now
	t.phase = Unknown
	t.running = true
}

// LastReading returns when the timer has last read the clock for the running request, or 0.
func (t *Timer) LastReading() Instant { return Instant(t.phaseBegan) }

// SetType names the request. Both names become labels of a metric, so clients must not be able to invent them. All
// requests of a timer have the same protocol. A request without a type is not recorded.
func (t *Timer) SetType(protocol, name string) {
	if !t.running {
		return
	}
	if t.histogram == nil || t.histogram.name != name {
		t.histogram = t.log.histogramOf(requestType{protocol, name})
	}
	t.hasType = true
}

// SetCount says that n requests have arrived together, and get their responses together.
func (t *Timer) SetCount(n int) {
	if t.running {
		t.others = uint16(n - 1)
	}
}

// NoteTopic notes the topic of the request, unless it has one.
func (t *Timer) NoteTopic(name string) {
	if t.running && t.topic == "" {
		t.topic = name
	}
}

// NotePartition is like NoteTopic, for a request that names a partition by its cluster-wide number.
func (t *Timer) NotePartition(number uint32) {
	if t.running && !t.hasPartition {
		t.partition, t.hasPartition = number, true
	}
}

// NoteGroup notes the group of the request.
func (t *Timer) NoteGroup(name string) {
	if t.running {
		t.group = name
	}
}

// Allow raises the threshold for this request by d, because the request is expected to take that long.
func (t *Timer) Allow(d time.Duration) {
	if t.running {
		t.allowance = d
	}
}

// Wait is a phase of a request that has begun.
type Wait struct {
	timer  *Timer
	before Phase
}

// Begin enters a phase until [Wait.End], or else until the end of the request. Phases may be nested.
func (t *Timer) Begin(p Phase) Wait {
	if !t.running {
		return Wait{}
	}
	w := Wait{t, t.phase}
	if p != t.phase {
		t.switchAt(t.log.now(), p)
	}
	return w
}

// End returns to the phase from before the wait.
func (w Wait) End() {
	if w.timer != nil {
		w.timer.Begin(w.before)
	}
}

// BeginSoonAfter is like Begin, for a request that has done little since the last reading of the clock. It saves
// another reading, and counts that little for p.
func (t *Timer) BeginSoonAfter(p Phase) {
	if t.phase == Unknown {
		t.phase = p
	} else {
		t.Begin(p)
	}
}

// BeginAt is like Begin, for a phase that began at an earlier instant.
func (t *Timer) BeginAt(at Instant, p Phase) {
	if t.running {
		t.switchAt(time.Duration(at), p)
	}
}

// switchAt adds the time until now to the current phase, and enters the next one.
func (t *Timer) switchAt(now time.Duration, next Phase) {
	from := t.phaseBegan
	now = max(now, from)
	switch {
	case t.phase <= Idle:
		t.spent[t.phase] += now - from
	case now-t.began < t.log.Threshold()/16:
		// Most requests end here, and save the lock of the history. A slow one loses little precision.
		t.spent[Unknown] += now - from
	default:
		onDisk, onFollowers := t.log.commits.during(from, now)
		if t.phase == Confirm {
			onFollowers = now - from - onDisk
		}
		t.spent[disk] += onDisk
		t.spent[followers] += onFollowers
		t.spent[Unknown] += now - from - onDisk - onFollowers
	}
	t.phase, t.phaseBegan = next, now
}

// IdleTime returns how long the request has waited on purpose.
func (t *Timer) IdleTime() time.Duration { return t.spent[Idle] }

// LeaderWasIdle says that the leader has spent d of the time in the phase Leader waiting on purpose.
func (t *Timer) LeaderWasIdle(d time.Duration) {
	d = min(max(d, 0), t.spent[Leader])
	t.spent[Leader] -= d
	t.spent[Idle] += d
}

// MoveTo leaves the running request to another timer, so that t can start the next one.
func (t *Timer) MoveTo(other *Timer) {
	*other = *t
	t.Discard()
}

// Discard ends the request without recording it.
func (t *Timer) Discard() { t.request = request{} }

// Finish ends the request, and records it.
func (t *Timer) Finish() {
	if t.running {
		t.FinishAt(t.log.Now())
	}
}

// FinishAndStart is like Finish followed by Start, with one reading of the clock.
func (t *Timer) FinishAndStart() {
	if t.running {
		now := t.log.Now()
		t.FinishAt(now)
		t.startAt(time.Duration(now))
	}
}

// FinishAt is like Finish, for a request that ended at an earlier instant. It does not block.
func (t *Timer) FinishAt(at Instant) {
	if t.running && t.hasType {
		t.switchAt(time.Duration(at), Unknown)
		took := t.phaseBegan - t.began - t.spent[Idle]
		t.histogram.add(took, uint64(t.others)+1)
		if took-t.allowance >= t.log.Threshold() {
			t.log.add(t, took)
		}
	}
	t.Discard()
}
