package core

import (
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
)

const (
	// maxClockJump is the largest forward jump of the wall clock, relative to the monotonic clock, that is accepted at
	// once. A larger jump is accepted only after jumpProbation, because an operator may have mistyped the date.
	maxClockJump  = time.Minute
	jumpProbation = time.Hour
)

// minValidTime is a date in late 2025. A machine whose clock shows an earlier time has not set its clock yet.
const minValidTime = 56 * 365 * 24 * time.Hour // after 1970

// clock reads this node's wall clock, and ignores large forward jumps for a while, so that they do not expire records.
type clock struct {
	now      func() (unix time.Duration, uptime time.Duration)
	unix     time.Duration // the last result
	uptime   time.Duration // at that time
	jumpedAt time.Duration // uptime when a large step was first seen; 0: there is none
}

// read returns the time in Unix milliseconds, or 0 if the machine's clock is not set. After a large forward jump of the
// wall clock, it continues from the old time for jumpProbation, so that a mistyped date does not expire records.
func (c *clock) read() int64 {
	unix, uptime := c.now()
	// steady is what the wall clock would show without a jump: the last result plus the monotonic time since.
	steady := c.unix + uptime - c.uptime
	jumped := steady > minValidTime && unix > steady+maxClockJump
	switch {
	case !jumped:
		c.jumpedAt = 0
	case c.jumpedAt == 0: // a new jump: start to ignore it
		c.jumpedAt = uptime
		unix = steady
	case uptime < c.jumpedAt+jumpProbation: // keep ignoring it; afterwards, the new time is accepted
		unix = steady
	}
	c.unix, c.uptime = unix, uptime
	if unix < minValidTime {
		return 0
	}
	return unix.Milliseconds()
}

// Clocks returns a lower and an upper bound for the current time, in Unix milliseconds. The bounds hold if the clocks
// of a majority of the voters are correct. ok is false if this node does not know the clocks of a majority.
func (c *Core) Clocks() (low, high int64, ok bool) {
	own := c.retention.clock.read()
	if planted.Bug("one wrong clock") {
		return own, own, own > 0
	}
	if c.singleServer == nil && c.raftLog == nil {
		return 0, 0, false // the node has no membership, for example after it has given up its log
	}
	voters := c.conf().GetVoters()
	var known []int64
	for _, id := range voters {
		millis := own
		if p := PeerID(id); p != c.state.self {
			millis = c.followerClockMillis(p)
		}
		if millis > 0 {
			known = append(known, millis)
		}
	}
	majority := len(voters)/2 + 1
	if len(known) < majority {
		return 0, 0, false
	}
	slices.Sort(known)
	// A majority of the clocks show at least low, and a majority show at most high. With 3 of 3, both are the median.
	return known[len(known)-majority], known[majority-1], true
}

// followerClockMillis estimates what a follower's clock shows now, from the time in its last report and the age of that
// report. It returns 0 if the follower is silent, or does not know the time.
func (c *Core) followerClockMillis(id PeerID) int64 {
	follower := c.membership.peer(id)
	if !c.heardRecently(id) || follower.report.ClockMillis <= 0 {
		return 0
	}
	reportAge := c.retention.clock.uptime - follower.reportUptime
	return follower.report.ClockMillis + reportAge.Milliseconds()
}
