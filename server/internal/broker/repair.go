package broker

import (
	"errors"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
)

const (
	// firstScrub is the delay before a server first reads its log to look for corruption, unless ScrubInterval is
	// shorter. The delay keeps these scrubs from slowing down the recovery of a cluster that was down.
	firstScrub = 10 * time.Minute
	// repairTimeout limits how long a reader waits for a repair. repairPoll is the time between two checks.
	repairTimeout = 3 * time.Second
	repairPoll    = 5 * time.Millisecond
)

// scrubStart is where in the log the scrubs of this process begin, as a fraction. It is random, because a node that
// restarts more often than a scrub takes would otherwise never check its newest segments.
var scrubStart = rand.Float64()

// requestRepair asks the node to repair corrupt data. It reports whether the damage is in a segment file, whose repair
// needs a copy from another node.
func (b *Broker) requestRepair(e *storage.CorruptionError) (needsCopy bool) {
	needsCopy = strings.HasSuffix(e.Path, ".log")
	if needsCopy {
		// Make the status report damage, without overwriting the count from the last full check of the log.
		b.damageCount.CompareAndSwap(0, 1)
	}
	b.Node.Damaged(e)
	return needsCopy
}

// shouldRetryAfterRepair reports whether a read that failed with err should be repeated. If err indicates corrupt data,
// it asks the node to repair the data, waits up to repairTimeout, and returns true. A request waits only once, so for
// further corruption it requests the repair and returns false.
func (c *Caller) shouldRetryAfterRepair(err error) bool {
	damage := storage.DamageIn(err)
	if damage == nil {
		return false
	}
	c.broker.requestRepair(damage)
	if c.waitedForRepair || c.Meter.BeforeWait() != nil {
		return false
	}
	c.waitedForRepair = true
	clock := c.broker.Scheduler
	deadline := clock.Now().Add(repairTimeout)
	for c.broker.Node.Damage() > 0 && clock.Now().Before(deadline) {
		if clock.Sleep(c.broker.Limits.Stopping, repairPoll) != nil {
			return false
		}
	}
	return true // any remaining damage may be elsewhere
}

// scrubRegularly reads the whole log every ScrubInterval until the server stops, to find damage while other nodes still
// have copies.
func (b *Broker) scrubRegularly() {
	pause := min(firstScrub, b.ScrubInterval)
	for limit.Sleep(b.Limits.Stopping, pause) == nil {
		b.Scrub()
		pause = b.ScrubInterval
	}
}

// Scrub reads the whole log once, at ScrubRate, and asks the node to repair any corruption that it finds.
func (b *Broker) Scrub() {
	began := time.Now()
	throttle := func(bytesRead int64) error {
		seconds := float64(bytesRead) / float64(b.ScrubRate)
		return limit.Sleep(b.Limits.Stopping, time.Duration(seconds*float64(time.Second)))
	}
	var damaged int64
	onDamage := func(e *storage.CorruptionError) {
		b.Logger.Error("scrub found damage", "err", e)
		if inSegment := b.requestRepair(e); inSegment {
			damaged++
		}
	}
	report, err := b.Log.VerifyPaced(b.Limits.Stopping, scrubStart, throttle, onDamage)
	switch {
	case b.Limits.Stopping.Err() != nil, errors.Is(err, storage.ErrClosed):
	case err != nil:
		b.Logger.Warn("scrub failed", "err", err)
	default:
		b.damageCount.Store(damaged)
		b.Logger.Info("scrub finished",
			"bytes", report.Bytes, "records", report.Records, "damaged", len(report.Damage), "took",
			time.Since(began).Round(time.Millisecond))
	}
}
