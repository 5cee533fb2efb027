package catalog

import (
	"errors"
	"fmt"
)

// Level is a format level, like Kafka's metadata.version: it determines which formats the nodes may write to the log.
// docs/internals/format-levels.md has the rules.
type Level uint8

// FirstLevel is the format level of a log in which no entry declares a level. Release 0.9 knows only this one.
const FirstLevel Level = 1

// StandbyLevel is the format level from which checkpoints, state files and snapshots have the fields for standbys.
const StandbyLevel Level = 2

// DirectLevel is the format level from which checkpoints have the fields for direct topics.
const DirectLevel Level = 3

// MinLevel is the lowest format level at which a cluster accepts changes. A log of a lower level can be read and
// replicated, and its leader raises it to this one.
const MinLevel = DirectLevel

// SafeDefaultsLevel is the format level from which the nodes apply the safer defaults that they must all agree on, and
// write the records that these need.
const SafeDefaultsLevel Level = 4

// latestLevel is the highest real format level. It equals [MaxLevel], except with the build tag nextlevel.
const latestLevel = SafeDefaultsLevel

var (
	// ErrNewerFormat is wrapped by errors about a log that this program cannot read. The log is not damaged.
	ErrNewerFormat = errors.New("install a newer program")
	// ErrLevel is wrapped by the error for a request that needs a higher level than the log has.
	ErrLevel = errors.New("the cluster's format level is too low")
)

// Check returns an error that wraps [ErrNewerFormat] if l is above maxLevel, the highest level that the program knows.
func (l Level) Check(maxLevel Level) error {
	if l > maxLevel {
		return fmt.Errorf("format level %d, but this program knows only levels up to %d: %w",
			l, maxLevel, ErrNewerFormat)
	}
	return nil
}

// EncodeLevel returns the body of a control entry that raises the cluster's format level to l.
func EncodeLevel(l Level) []byte { return []byte{controlLevel, byte(l)} }

// LevelIn returns the format level (like Kafka's metadata.version) that a metadata entry declares, or 0 if it declares
// none. The level is always in the second byte, so that an older program can recognize a newer log.
func LevelIn(body []byte) Level {
	switch {
	case len(body) > 1 && body[0] == controlLevel:
		return Level(body[1])
	case len(body) > 1 && body[0] == controlCheckpoint:
		// In a part of a metadata snapshot, the lowest bit of that byte is a flag.
		return FirstLevel + Level(body[1]>>1)
	}
	return 0
}

// Level returns the committed format level of the log. It may be 0 while the catalog is still loading.
func (r *Reader) Level() Level {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.log.state.committed.level
}

// Levels returns the committed format level, and the level that the log will have if all its entries are committed.
func (c *Catalog) Levels() (committed, latest Level) {
	return c.log.state.committed.level, c.log.state.latest().level
}

// Require returns an error that wraps [ErrLevel] if a feature needs a higher level than l.
func (l Level) Require(needed Level, feature string) error {
	if l < needed {
		return fmt.Errorf("%w: %s needs level %d, not %d; see \"zue-client cluster raise-level --help\"",
			ErrLevel, feature, needed, l)
	}
	return nil
}
