package broker

import (
	"errors"
	"strings"
	"time"

	"github.com/zue-log/zue/storage"
)

const (
	// firstScrub is the time from the start of the server to its first scrub, unless ScrubInterval is shorter. The
	// delay keeps scrubs from slowing down the recovery of a cluster that was down.
	firstScrub = 10 * time.Minute
	// repairTimeout limits how long a reader waits for a repair. repairPoll is the time between two checks.
	repairTimeout = 3 * time.Second
	repairPoll    = 5 * time.Millisecond
)

// foundDamage tells the node of damage, and reports whether the repair needs another node's copy.
func (b *Broker) foundDamage(e *storage.CorruptionError) (needsCopy bool) {
	needsCopy = strings.HasSuffix(e.Path, ".log")
	if needsCopy {
		b.badPlaces.CompareAndSwap(0, 1)
	}
	b.Node.Damaged(e)
	return needsCopy
}

// retry reports whether to repeat a read that has failed with err. If err reports damage, retry tells the node. For the first
// damage of a request, it then waits until the node has repaired all damage that it knows of, or repairTimeout has passed.
func (c *Caller) retry(err error) bool {
	damage := storage.DamageIn(err)
	if damage == nil {
		return false
	}
	c.broker.foundDamage(damage)
	if c.repaired || c.Meter.BeforeWait() != nil {
		return false
	}
	c.repaired = true
	timeout := time.NewTimer(repairTimeout)
	defer timeout.Stop()
	poll := time.NewTicker(repairPoll)
	defer poll.Stop()
	for c.broker.Node.Damage() > 0 {
		select {
		case <-poll.C:
		case <-timeout.C:
			return true // the remaining damage may be elsewhere
		case <-c.broker.Limits.Stopping.Done():
			return false
		}
	}
	return true
}

// scrubRegularly reads the whole log every ScrubInterval until the server stops, to find damage while other nodes still have
// copies.
func (b *Broker) scrubRegularly() {
	pause := time.NewTimer(min(firstScrub, b.ScrubInterval))
	defer pause.Stop()
	for {
		select {
		case <-pause.C:
		case <-b.Limits.Stopping.Done():
			return
		}
		b.Scrub()
		pause.Reset(b.ScrubInterval)
	}
}

// Scrub reads the log once, at ScrubRate. The node repairs the damage that it finds.
func (b *Broker) Scrub() {
	began, damaged := time.Now(), int64(0)
	report, err := b.Log.VerifyPaced(b.Limits.Stopping, func(n int64) error {
		pause := time.NewTimer(time.Duration(float64(n) / float64(b.ScrubRate) * float64(time.Second)))
		defer pause.Stop()
		select {
		case <-pause.C:
			return nil
		case <-b.Limits.Stopping.Done():
			return b.Limits.Stopping.Err()
		}
	}, func(e *storage.CorruptionError) {
		b.Logger.Error("scrub found damage", "err", e)
		if b.foundDamage(e) {
			damaged++
		}
	})
	switch {
	case b.Limits.Stopping.Err() != nil, errors.Is(err, storage.ErrClosed):
	case err != nil:
		b.Logger.Warn("scrub failed", "err", err)
	default:
		b.badPlaces.Store(damaged)
		b.Logger.Info("scrub finished", "bytes", report.Bytes, "records", report.Records, "damaged", len(report.Damage), "took", time.Since(began).Round(time.Millisecond))
	}
}
