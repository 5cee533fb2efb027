package rebuild

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// A standby that must copy the log again keeps its old one in [OldDir] until the copy is complete, because it may be
// the only one outside the first site. See "Copying the log again" in docs/internals/standby.md.

const (
	// keptFormat is the name of such a directory. It describes the log, so that nobody has to open it.
	keptFormat = "standby-%016x-%d-%d-%016x"
	// divergedPrefix replaces "standby-" in the name of a kept log that the cluster may not have continued.
	divergedPrefix = "diverged-"
	// obsoleteName is the name of a directory in OldDir whose files are being deleted.
	obsoleteName = "standby-obsolete"
)

// Keep moves the complete log l of a standby aside, and puts the log that build writes in its place: see [Swap]. If an
// earlier kept log is at least as long and as recent, the next [PruneKept] deletes l.
func Keep(fsys vfs.FS, dir string, l core.CompleteLog, build func(dir string) error) error {
	if err := removeObsolete(fsys, dir); err != nil {
		return err
	}
	if kept := Kept(fsys, dir, l.Cluster); kept.CommitIndex >= l.CommitIndex && kept.UpToMillis >= l.UpToMillis {
		return Swap(fsys, dir, obsoletePath(dir), build)
	}
	return Swap(fsys, dir, KeptPath(dir, l), build)
}

// KeptPath returns the path to which [Keep] moves a log.
func KeptPath(dir string, l core.CompleteLog) string {
	return filepath.Join(dir, OldDir, fmt.Sprintf(keptFormat, l.Cluster, l.CommitIndex, l.UpToMillis, l.TermID))
}

// obsoletePath returns the path to which a standby moves a log that it does not need, so that [PruneKept] deletes it.
func obsoletePath(dir string) string { return filepath.Join(dir, OldDir, obsoleteName) }

// keptLogs returns the logs of a cluster that the standby with this data directory has kept.
func keptLogs(fsys vfs.FS, dir string, cluster uint64) (logs []core.CompleteLog) {
	names, _ := fsys.List(filepath.Join(dir, OldDir)) // it may not exist
	for _, name := range names {
		var l core.CompleteLog
		_, err := fmt.Sscanf(name, keptFormat, &l.Cluster, &l.CommitIndex, &l.UpToMillis, &l.TermID)
		if err == nil && l.Cluster == cluster && filepath.Base(KeptPath(dir, l)) == name {
			logs = append(logs, l)
		}
	}
	return logs
}

// Kept returns the longest log of a cluster that the standby with this data directory has kept, or zero.
func Kept(fsys vfs.FS, dir string, cluster uint64) (longest core.CompleteLog) {
	for _, l := range keptLogs(fsys, dir, cluster) {
		if l.CommitIndex > longest.CommitIndex {
			longest = l
		}
	}
	return longest
}

// RestoreKept makes the kept log l the log of dir again, in place of an unfinished copy, which [PruneKept] deletes. The
// log in dir must be closed. After a crash, call [Resume].
func RestoreKept(fsys vfs.FS, dir string, l core.CompleteLog) error {
	if err := removeObsolete(fsys, dir); err != nil {
		return err
	}
	// With this name, the kept log looks like the result of an interrupted Swap.
	if err := fsys.Rename(KeptPath(dir, l), filepath.Join(dir, waitingPrefix+obsoleteName)); err != nil {
		return err
	}
	if err := errors.Join(fsys.SyncDir(dir), fsys.SyncDir(filepath.Join(dir, OldDir))); err != nil {
		return err
	}
	_, err := Resume(fsys, dir)
	return err
}

// PruneKept deletes the kept logs of which the current log is a continuation. current describes the current log, and
// needs only its Cluster if that log is incomplete. terms are those of its catalog.
//
// If the current log has passed a kept log in length or in time, but its terms do not show that it continues that log,
// a voter's disk may have been rolled back. Either log may then have the only copy of records. The kept one is left to
// the operator, and no promotion will use it: see [Diverged].
func PruneKept(fsys vfs.FS, dir string, current core.CompleteLog, terms catalog.Terms) error {
	if err := removeObsolete(fsys, dir); err != nil {
		return err
	}
	for _, l := range keptLogs(fsys, dir, current.Cluster) {
		sameTerm := l.TermID != 0 && l.TermID == terms.IDAt(l.CommitIndex)
		isLongEnough := current.CommitIndex >= l.CommitIndex
		isMoreRecent := current.UpToMillis > l.UpToMillis
		var newPath string
		switch {
		case sameTerm && isLongEnough:
			newPath = obsoletePath(dir)
		case !sameTerm && (isLongEnough || isMoreRecent):
			description := strings.TrimPrefix(filepath.Base(KeptPath(dir, l)), "standby-")
			newPath = filepath.Join(dir, OldDir, divergedPrefix+description)
		default:
			continue // the copy has not got that far yet
		}
		// Rename it first, so that a crash cannot leave a part of a log under the name of a complete one.
		if err := fsys.Rename(KeptPath(dir, l), newPath); err != nil {
			return err
		}
		if err := fsys.SyncDir(filepath.Join(dir, OldDir)); err != nil {
			return err
		}
		if err := removeObsolete(fsys, dir); err != nil {
			return err
		}
	}
	return nil
}

// Diverged returns the paths of the logs that [PruneKept] has not deleted, because they may have the only copy of
// records.
func Diverged(fsys vfs.FS, dir string) (paths []string) {
	names, _ := fsys.List(filepath.Join(dir, OldDir)) // it may not exist
	for _, name := range names {
		if strings.HasPrefix(name, divergedPrefix) {
			paths = append(paths, filepath.Join(dir, OldDir, name))
		}
	}
	return paths
}

// removeObsolete deletes the directory obsoleteName, if it exists.
func removeObsolete(fsys vfs.FS, dir string) error {
	obsolete := obsoletePath(dir)
	if err := removeFiles(fsys, obsolete); errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	return removeEmpty(fsys, obsolete)
}
