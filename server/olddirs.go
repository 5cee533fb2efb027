package server

import (
	"os"
	"path/filepath"
	"strings"

	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
)

// oldDirectories returns the directories with former logs of the data directory dir. No deadline applies to their records.
func oldDirectories(dir string) []string {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil
	}
	removed := withPrefix(filepath.Dir(dir), filepath.Base(dir)+".removed-") // by "zue-deploy remove"
	return append(withPrefix(filepath.Join(dir, rebuild.OldDir), ""), removed...)
}

// withPrefix returns the paths of the files in dir whose names have a prefix.
func withPrefix(dir, prefix string) (paths []string) {
	entries, _ := os.ReadDir(dir) // it may not exist, and a server may lack the right to list it
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), prefix) {
			paths = append(paths, filepath.Join(dir, e.Name()))
		}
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
