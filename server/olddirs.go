package server

import (
	"os"
	"path/filepath"

	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
)

// oldDirectories returns the directories with former logs of the data directory dir. No deadline applies to their records.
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

// cutFiles returns the cut files of a log with absolute paths, so that the command in a warning works in any directory.
func cutFiles(log *storage.Log) []string {
	paths := log.CutFiles()
	for i, path := range paths {
		if absolute, err := filepath.Abs(path); err == nil {
			paths[i] = absolute
		}
	}
	return paths
}
