package outage

import (
	"cmp"
	"log/slog"
	"time"
)

const (
	// episodeRepeat is the time between two log lines about a persistent problem.
	episodeRepeat = time.Minute
	// episodeQuiet is how long a problem must be absent before it is logged as resolved, so that an intermittent
	// problem cannot flood the log.
	episodeQuiet = 2 * time.Second
)

// Episode logs a problem when it begins, once a minute while it lasts, and when it is over. Its methods must not be
// called concurrently.
type Episode struct {
	// Began is the message that is logged while the problem exists, and Ended the one when it is resolved.
	Began, Ended string

	// When the problem was first seen, last seen, and last logged. All are zero while there is no problem.
	first, last, logged time.Time
}

// Log warns when a problem begins, repeats the warning every episodeRepeat, and logs the end once the problem has been
// gone for episodeQuiet. It must be called regularly, with the current problem or "".
func (e *Episode) Log(logger *slog.Logger, problem string, attrs ...any) {
	now := time.Now()
	if problem == "" {
		if !e.first.IsZero() && now.Sub(e.last) >= episodeQuiet {
			logger.Info(e.Ended, append(attrs, "lasted", e.last.Sub(e.first).Round(time.Second))...)
			*e = Episode{Began: e.Began, Ended: e.Ended}
		}
		return
	}
	e.first = cmp.Or(e.first, now)
	e.last = now
	if now.Sub(e.logged) >= episodeRepeat {
		logger.Warn(e.Began, append(attrs, "problem", problem)...)
		e.logged = now
	}
}
