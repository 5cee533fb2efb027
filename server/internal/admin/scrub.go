package admin

import (
	"errors"
	"math/rand/v2"
	"time"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
)

// firstScrub is the delay before a server first reads its log to look for corruption, unless ScrubInterval is shorter.
// The delay keeps these scrubs from slowing down the recovery of a cluster that was down.
const firstScrub = 10 * time.Minute

// scrubStart is where in the log the scrubs of this process begin, as a fraction. It is random, because a node that
// restarts more often than a scrub takes would otherwise never check its newest segments.
var scrubStart = rand.Float64()

// scrubRegularly reads the whole log every ScrubInterval until the server stops, to find damage while other nodes still
// have copies.
func (mo *Monitor) scrubRegularly() {
	pause := min(firstScrub, mo.opts.ScrubInterval)
	for limit.Sleep(mo.broker.Limits.Stopping, pause) == nil {
		mo.Scrub()
		pause = mo.opts.ScrubInterval
	}
}

// Scrub reads the whole log once, at ScrubRate, and asks the node to repair any corruption that it finds.
func (mo *Monitor) Scrub() {
	began := time.Now()
	throttle := func(bytesRead int64) error {
		seconds := float64(bytesRead) / float64(mo.opts.ScrubRate)
		return limit.Sleep(mo.broker.Limits.Stopping, time.Duration(seconds*float64(time.Second)))
	}
	var damaged int64
	onDamage := func(e *storage.CorruptionError) {
		mo.broker.Logger.Error("scrub found damage", "err", e)
		if inSegment := mo.broker.RequestRepair(e); inSegment {
			damaged++
		}
	}
	report, err := mo.broker.Log.VerifyPaced(mo.broker.Limits.Stopping, scrubStart, throttle, onDamage)
	switch {
	case mo.broker.Limits.Stopping.Err() != nil, errors.Is(err, storage.ErrClosed):
	case err != nil:
		mo.broker.Logger.Warn("scrub failed", "err", err)
	default:
		mo.broker.DamageCount.Store(damaged)
		mo.broker.Logger.Info("scrub finished",
			"bytes", report.Bytes, "records", report.Records, "damaged", len(report.Damage), "took",
			time.Since(began).Round(time.Millisecond))
	}
}
