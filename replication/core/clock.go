package core

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
)

const (
	// maxStep is the largest step forward of the clock, compared with the monotonic clock, that counts at once. A larger one
	// counts when it has lasted for distrust: an operator may have mistyped the date.
	maxStep  = time.Minute
	distrust = time.Hour
)

// firstTime is in the past. A machine that says otherwise does not know the time yet.
const firstTime = 56 * 365 * 24 * time.Hour // after 1970

// clock reads the time of this node.
type clock struct {
	now    func() (unix time.Duration, uptime time.Duration)
	unix   time.Duration // the last result
	uptime time.Duration // at that time
	jumped time.Duration // uptime when a large step was first seen; 0: there is none
}

// read returns the time in Unix milliseconds, or 0 if the node does not know it.
func (c *clock) read() int64 {
	unix, uptime := c.now()
	steady := c.unix + uptime - c.uptime
	step := steady > firstTime && unix > steady+maxStep
	switch {
	case !step:
		c.jumped = 0
	case c.jumped == 0:
		c.jumped, unix = uptime, steady
	case uptime < c.jumped+distrust:
		unix = steady
	}
	c.unix, c.uptime = unix, uptime
	if unix < firstTime {
		return 0
	}
	return unix.Milliseconds()
}

// Clocks returns two estimates of the present, in Unix milliseconds. If the clocks of a majority of the voters are right,
// the present is between them. It returns false if the leader does not know the clocks of a majority.
func (c *Core) Clocks() (low, high int64, ok bool) {
	own := c.retention.clock.read()
	if planted.Bug("one wrong clock") {
		return own, own, own > 0
	}
	if c.solo == nil && c.raft == nil { // the node has no membership, for example after it has given up its log
		return 0, 0, false
	}
	voters := c.conf().GetVoters()
	var known []int64
	for _, id := range voters {
		p := PeerID(id)
		t := own
		if p != c.st.self {
			t = 0
			if m := c.membership.peer(p); c.heardRecently(p) && m.report.Clock > 0 {
				t = m.report.Clock + (c.retention.clock.uptime - m.reported).Milliseconds()
			}
		}
		if t > 0 {
			known = append(known, t)
		}
	}
	majority := len(voters)/2 + 1
	if len(known) < majority {
		return 0, 0, false
	}
	slices.Sort(known)
	return known[len(known)-majority], known[majority-1], true
}
