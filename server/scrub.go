package server

import (
	"errors"
	"time"

	"github.com/zue-log/zue/storage"
)

// Defaults of [Options].
const (
	DefaultScrubInterval = 24 * time.Hour
	DefaultScrubRate     = 16 << 20
	// firstScrub is the time from the start of the server to its first scrub, unless ScrubInterval is shorter. The
	// delay keeps scrubs from slowing down the recovery of a cluster that was down.
	firstScrub = 10 * time.Minute
)

// scrub reads the whole log every ScrubInterval until the server stops, to find damage while other nodes still have
// copies.
func (s *service) scrub() {
	defer s.running.Done()
	pause := time.NewTimer(min(firstScrub, s.opts.ScrubInterval))
	defer pause.Stop()
	for {
		select {
		case <-pause.C:
		case <-s.stopped:
			return
		}
		s.scrubOnce()
		pause.Reset(s.opts.ScrubInterval)
	}
}

// scrubOnce reads the log once, at ScrubRate. The node repairs the damage that it finds.
func (s *service) scrubOnce() {
	began, damaged := time.Now(), int64(0)
	report, err := s.log.VerifyPaced(s.waits, func(n int64) error {
		pause := time.NewTimer(time.Duration(float64(n) / float64(s.opts.ScrubRate) * float64(time.Second)))
		defer pause.Stop()
		select {
		case <-pause.C:
			return nil
		case <-s.waits.Done():
			return s.waits.Err()
		}
	}, func(e *storage.CorruptionError) {
		s.logger.Error("scrub found damage", "err", e)
		if s.foundDamage(e) {
			damaged++
		}
	})
	switch {
	case s.waits.Err() != nil, errors.Is(err, storage.ErrClosed):
	case err != nil:
		s.logger.Warn("scrub failed", "err", err)
	default:
		s.badPlaces.Store(damaged)
		s.logger.Info("scrub finished", "bytes", report.Bytes, "records", report.Records, "damaged", len(report.Damage), "took", time.Since(began).Round(time.Millisecond))
	}
}
