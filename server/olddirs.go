package server

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// oldSuffix matches what [OldName] appends to the name of a data directory.
var oldSuffix = regexp.MustCompile(`^\.[a-z-]+-\d{8}T\d{6}Z(-\d+)?$`)

// oldDirectories returns the former data directories next to dir. No deadline applies to their records.
func oldDirectories(dir string) (found []string) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil
	}
	parent, name := filepath.Split(dir)
	entries, _ := os.ReadDir(parent) // a server may lack the right to list it
	for _, e := range entries {
		if suffix, ok := strings.CutPrefix(e.Name(), name); ok && oldSuffix.MatchString(suffix) {
			found = append(found, filepath.Join(parent, e.Name()))
		}
	}
	return found
}
