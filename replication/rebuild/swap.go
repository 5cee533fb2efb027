package rebuild

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// This file replaces the log inside a data directory. docs/explanations/datadir.md has the steps and the invariants.

// Names in a data directory.
const (
	// OldDir is the subdirectory in which replaced logs are kept, each in a directory of its own.
	OldDir = "old"
	// LostAndFound belongs to the file system, if the data directory is a mount point.
	LostAndFound = "lost+found"

	lockFile = "lock"
	// The subdirectory with the new log is renamed at each step of Swap, so its name tells Resume where to continue.
	buildingDir   = "new.part"   // the new log is incomplete
	waitingPrefix = "new.for-"   // in "new.for-X", the complete new log waits while the former one moves to old/X
	movingDir     = "new.moving" // the new log moves to the data directory
)

// noOldLog is passed to [Swap] as oldDir if the data directory has no log to set aside.
const noOldLog = ""

// The modes of vfs.FS.Lock.
const (
	sharedLock    = true
	exclusiveLock = false
)

// logFile matches the names of the files of a log: see storage/FORMAT.md.
var logFile = regexp.MustCompile(`^(state|\d{20}\.\w+|segment-\d+\.tmp)$`)

// ErrInterrupted says that a data directory has no complete log, because a command was interrupted.
var ErrInterrupted = errors.New("a command that builds a new log was interrupted")

// OldPath returns an unused path to which the log in dir can be moved when it is replaced:
// dir/old/<why>-20270115T080000Z.
func OldPath(fsys vfs.FS, dir, why string, now time.Time) string {
	taken, _ := fsys.List(filepath.Join(dir, OldDir)) // it may not exist; Swap reports other errors
	name := why + "-" + now.UTC().Format("20060102T150405Z")
	free := name
	for n := 2; slices.Contains(taken, free); n++ {
		free = fmt.Sprintf("%s-%d", name, n)
	}
	return filepath.Join(dir, OldDir, free)
}

// Swap puts a new log into the data directory dir, and creates dir if necessary. The build callback must write the
// files of the new log durably to the empty directory that it gets. The former log moves to oldDir, a result of
// [OldPath], and so does each file that the new log replaces. If oldDir is "", dir must pass [CheckVacant].
//
// After a crash, call [Resume] to finish the swap. If Resume finds nothing to finish, call Swap again. The error wraps
// vfs.ErrLocked if a process uses dir.
func Swap(fsys vfs.FS, dir, oldDir string, build func(dir string) error) error {
	if err := fsys.MkdirAll(dir); err != nil {
		return err
	}
	lock, err := fsys.Lock(filepath.Join(dir, lockFile), exclusiveLock)
	if err != nil {
		return err
	}
	defer lock.Close() // it has no data
	// The new log is built in a subdirectory, which is then renamed. After a crash, the name tells Resume what is left
	// to do.
	var builtDir string
	if oldDir == noOldLog {
		builtDir = movingDir // the new files only have to move in
		err = CheckVacant(fsys, dir)
	} else {
		builtDir = waitingPrefix + filepath.Base(oldDir) // the old log must move out first
		err = checkFinished(fsys, dir)
	}
	if err != nil {
		return err
	}
	if err := prepare(fsys, filepath.Join(dir, buildingDir), build); err != nil {
		return err
	}
	if err := fsys.Rename(filepath.Join(dir, buildingDir), filepath.Join(dir, builtDir)); err != nil {
		return err
	}
	return finish(fsys, dir, builtDir)
}

// prepare creates or empties buildDir, and calls build to write a new log there. If that fails, the empty directory
// stays, so that [Resume] notices the failed attempt.
func prepare(fsys vfs.FS, buildDir string, build func(dir string) error) error {
	if err := fsys.MkdirAll(buildDir); err != nil {
		return err
	}
	if err := removeFiles(fsys, buildDir); err != nil {
		return err
	}
	if err := build(buildDir); err != nil {
		_ = removeFiles(fsys, buildDir) // only to free the space
		return err
	}
	// The new log's lock file must not replace the lock file that Swap holds.
	if err := fsys.Remove(filepath.Join(buildDir, lockFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return fsys.SyncDir(buildDir)
}

// Resume recovers from a crash during [Swap], which replaces the log in dir:
//   - If the new log is complete, Resume moves it into place, and returns true.
//   - If it is incomplete and dir still has its former log, Resume deletes the new one.
//   - If it is incomplete and dir has no other log, the error wraps [ErrInterrupted].
//
// If a newer program has written the complete new log or the former one, Resume changes nothing, and the error wraps
// catalog.ErrNewerFormat. Because each program calls Resume before it changes a directory, Resume also refuses a log
// that does not pass [CheckReleased], even if nothing was interrupted.
func Resume(fsys vfs.FS, dir string) (finished bool, err error) {
	state, _ := inspect.ReadState(fsys, dir) // damage is a reason to replace a log
	if err := CheckReleased(&state); err != nil {
		return false, fmt.Errorf("%s: %w", dir, err)
	}
	names, err := fsys.List(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	interrupted := findBuiltLogDir(names) != "" || slices.Contains(names, buildingDir)
	if err != nil || !interrupted {
		return false, err
	}
	lock, err := fsys.Lock(filepath.Join(dir, lockFile), exclusiveLock)
	if err != nil {
		return false, err
	}
	defer lock.Close() // it has no data
	// List again, because the directory may have changed before the lock was taken.
	if names, err = fsys.List(dir); err != nil {
		return false, err
	}
	buildDir, complete := filepath.Join(dir, buildingDir), findBuiltLogDir(names)
	// The state file of the new log may already have moved.
	if err := cmp.Or(refuseNewerLog(fsys, dir), refuseNewerLog(fsys, filepath.Join(dir, complete))); err != nil {
		return false, err
	}
	switch {
	case complete != "":
		return true, finish(fsys, dir, complete)
	case !slices.Contains(names, buildingDir): // another process has finished it
		return false, nil
	case !slices.ContainsFunc(names, logFile.MatchString):
		return false, fmt.Errorf("%s: %w: run it again, or delete %s to start with an empty log",
			dir, ErrInterrupted, buildDir)
	}
	if err := removeFiles(fsys, buildDir); err != nil {
		return false, err
	}
	return false, removeEmpty(fsys, buildDir)
}

// refuseNewerLog returns an error if the state file in dir shows that a newer program has written the log, which may
// then have files that this program would not move. It accepts a state that is missing, damaged or unreadable, because
// such damage is a reason to replace a log.
func refuseNewerLog(fsys vfs.FS, dir string) error {
	state, _ := inspect.ReadState(fsys, dir)
	if err := checkStateVersion(&state); err != nil {
		return err
	}
	if _, err := core.ReadFormer(state.Data); errors.Is(err, catalog.ErrNewerFormat) {
		return fmt.Errorf("%s: %w", dir, err)
	}
	return nil
}

// findBuiltLogDir searches the listing of a data directory for a subdirectory in which [Swap] has left a fully built
// log that is not in place yet. It returns the subdirectory's name, or "".
func findBuiltLogDir(names []string) string {
	for _, name := range names {
		if name == movingDir || strings.HasPrefix(name, waitingPrefix) {
			return name
		}
	}
	return ""
}

// checkFinished returns an error if a swap has built a new log in dir, but has not moved all files yet.
func checkFinished(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	if err == nil && findBuiltLogDir(names) != "" {
		return fmt.Errorf("%s: %w: run it again, or start the server, which finishes it", dir, ErrInterrupted)
	}
	return err
}

// finish completes a [Swap]: it moves the old log out of dir, and then moves the new log from subdir into dir.
func finish(fsys vfs.FS, dir, subdir string) error {
	// The name "new.for-X" means that the old log must still move to old/X. moveOut then renames subdir to movingDir.
	if old, waiting := strings.CutPrefix(subdir, waitingPrefix); waiting {
		if err := moveOut(fsys, dir, filepath.Join(dir, subdir), filepath.Join(dir, OldDir, old)); err != nil {
			return err
		}
	}
	moving := filepath.Join(dir, movingDir)
	if err := fsys.SyncDir(dir); err != nil { // the rename that ended the previous step must be durable first
		return err
	}
	if err := moveFiles(fsys, moving, dir, func(string) bool { return true }); err != nil {
		return err
	}
	return removeEmpty(fsys, moving)
}

// moveOut moves the old log from dir to oldDir, along with any other file that the new log in newLogDir would
// overwrite. It then renames newLogDir to record that this step is done.
func moveOut(fsys vfs.FS, dir, newLogDir, oldDir string) error {
	replaced, err := fsys.List(newLogDir)
	if err != nil {
		return err
	}
	if err := fsys.SyncDir(dir); err != nil { // the rename that ended the previous step must be durable first
		return err
	}
	if err := fsys.MkdirAll(oldDir); err != nil {
		return err
	}
	// An earlier process may have been killed between creating these directories and syncing their names.
	if err := errors.Join(fsys.SyncDir(dir), fsys.SyncDir(filepath.Dir(oldDir))); err != nil {
		return err
	}
	former := func(name string) bool { return logFile.MatchString(name) || slices.Contains(replaced, name) }
	if err := moveFiles(fsys, dir, oldDir, former); err != nil {
		return err
	}
	return fsys.Rename(newLogDir, filepath.Join(dir, movingDir))
}

// moveFiles durably moves the selected files to another directory.
func moveFiles(fsys vfs.FS, from, to string, selected func(name string) bool) error {
	names, err := fsys.List(from)
	if err != nil {
		return err
	}
	for _, name := range names {
		if !selected(name) {
			continue
		}
		if err := fsys.Rename(filepath.Join(from, name), filepath.Join(to, name)); err != nil {
			return err
		}
	}
	return errors.Join(fsys.SyncDir(to), fsys.SyncDir(from))
}

// CheckVacant verifies that a new log can be put into dir without replacing anything. The error wraps [fs.ErrExist] if
// dir contains a log or any unexpected file.
func CheckVacant(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, name := range names {
		hidden := strings.HasPrefix(name, ".") // such as the .snapshot of a file server
		if !hidden && !slices.Contains([]string{lockFile, buildingDir, OldDir, LostAndFound}, name) {
			return fmt.Errorf("%s: %w: choose another directory, or move the files of this one away",
				filepath.Join(dir, name), fs.ErrExist)
		}
	}
	return nil
}

// removeFiles durably removes all files in dir, including the subdirectory of a downloaded backup.
func removeFiles(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	for _, name := range names {
		if name == downloadDir {
			err = errors.Join(err, removeFiles(fsys, filepath.Join(dir, name)))
		}
		err = errors.Join(err, fsys.Remove(filepath.Join(dir, name)))
	}
	if err != nil {
		return err
	}
	return fsys.SyncDir(dir)
}

// removeEmpty durably removes an empty directory.
func removeEmpty(fsys vfs.FS, dir string) error {
	if err := fsys.Remove(dir); err != nil {
		return err
	}
	return fsys.SyncDir(filepath.Dir(dir))
}
