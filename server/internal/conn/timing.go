package conn

import (
	"cmp"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/slow"
)

// Sender is a [Conn] acting as a [slow.Sender].
type Sender Conn

// Describe implements [slow.Sender]. If the cluster has users, it keeps anonymous clients out of the log, because
// anybody could otherwise fill it, and a wrong password is slow on purpose.
func (c *Sender) Describe(r *api.SlowRequest) bool {
	c.info.mu.Lock()
	d := c.info.described
	c.info.mu.Unlock()
	r.User, r.Address, r.ClientID = d.User, c.socket.RemoteAddr().String(), cmp.Or(d.ClientID, d.Software)
	return d.User != "" || !c.server.Users.AuthRequired()
}

// slotTiming is what a [Slot] knows about the time of its request. The queue's mutex guards it.
type slotTiming struct {
	timer       slow.Timer // not running until TimeDeferred
	completedAt slow.Instant
	// The request has entered nextPhase at nextPhaseAt, unless that is 0.
	nextPhaseAt slow.Instant
	nextPhase   slow.Phase
}

// TimeDeferred leaves the timer of the connection's current request to the response that it has deferred last, so that
// the request ends when that response is written. It must follow the start of the append.
func TimeDeferred(c *Conn) {
	q := &c.responses
	q.mu.Lock()
	if q.last != nil {
		c.Meter.Timer.MoveTo(&q.last.timing.timer)
	}
	q.mu.Unlock()
	c.Meter.Timer.Finish() // if the response was written already
}

// BeginPhase says that the request has entered another phase at some time after [TimeDeferred]. Any goroutine may call
// it, once, before [Slot.Complete].
func (s *Slot) BeginPhase(at time.Time, p slow.Phase) {
	q := &s.conn.responses
	q.mu.Lock()
	defer q.mu.Unlock()
	s.timing.nextPhaseAt, s.timing.nextPhase = s.conn.server.Limits.Slow.InstantOf(at), p
}

// finish ends the request, whose response is written now.
func (t *slotTiming) finish(now slow.Instant) {
	if t.nextPhaseAt != 0 {
		t.timer.BeginAt(t.nextPhaseAt, t.nextPhase)
	}
	if t.completedAt < now {
		t.timer.BeginAt(t.completedAt, slow.Queue) // behind earlier responses
	}
	t.timer.FinishAt(max(now, t.completedAt))
}
