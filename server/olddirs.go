package server

import (
	"os"
	"path/filepath"

	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
)

// oldDirectories returns the absolute paths of the directories in dir/old, where logs are kept after they have been
// replaced, for example because of damage. Retention and compaction never remove records from them.
func oldDirectories(dir string) []string {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil
	}
	old := filepath.Join(dir, rebuild.OldDir)
	entries, _ := os.ReadDir(old) // it may not exist
	var paths []string
	for _, e := range entries {
		paths = append(paths, filepath.Join(old, e.Name()))
	}
	return paths
}

// cutFiles returns the files in which crash recovery has saved the bytes that it cut from the end of the log. The paths
// are absolute, so that a command that a warning suggests works in any directory.
func cutFiles(log *storage.Log) []string {
	paths := log.CutFiles()
	for i, path := range paths {
		if absolute, err := filepath.Abs(path); err == nil {
			paths[i] = absolute
		}
	}
	return paths
}
