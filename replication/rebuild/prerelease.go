package rebuild

import (
	"errors"
	"fmt"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
)

// Builds from before release 0.9 wrote other formats, but called them level 1 too. This file recognizes their logs, so
// that no command takes them for damaged, or for those of another node.

// prereleaseLevel is the format level of all such logs, and the first byte of their state.
const prereleaseLevel = 1

// errPrerelease refuses a log of such a build.
var errPrerelease = errors.New(
	"it was written by a build from before Zue 0.9, whose format this program cannot read. Nothing was changed. " +
		"Run the old zue-server with this data, start a new server with an empty directory, " +
		`and copy the topics with "zue-client import": see "before Zue 0.9" in docs/guides/troubleshooting.md`)

// CheckReleased returns an error if a state file belongs to a node that ran a build from before release 0.9.
//
// Decoding the state is not enough to find out, because after a crash it happens to be valid in today's format too. But
// those builds saved no fingerprint, whereas every release saves one, except in a backup.
func CheckReleased(state *inspect.StateItem) error {
	if state.HasFingerprint() || len(state.Data) == 0 || state.Data[0] != prereleaseLevel {
		return nil
	}
	if former, _ := core.ReadFormer(state.Data); former.Backup {
		return nil
	}
	return errPrerelease
}

// mayBePrereleaseBackup reports whether the log is a backup that a build from before release 0.9 may have made. Its
// state is then the same as in a backup of 0.9, so only its entries can tell.
func (s *Source) mayBePrereleaseBackup() bool { return s.Backup && s.Level == prereleaseLevel }

// explainRejected returns the error for an intact entry that the catalog has rejected with err.
func (s *Source) explainRejected(e *storage.Entry, err error) error {
	if s.mayBePrereleaseBackup() && e.Kind == storage.KindControl && errors.Is(err, catalog.ErrMalformed) {
		return fmt.Errorf("%w (%w)", errPrerelease, err)
	}
	return fmt.Errorf("list of topics: %w", err)
}
