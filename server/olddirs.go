package server

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

// OldName returns a free name for a data directory that is replaced, next to it. why is a part of this name, and so is the
// time: data.damaged-20270115T080000Z.
func OldName(dir, why string, now time.Time) string {
	name := fmt.Sprintf("%s.%s-%s", filepath.Clean(dir), why, now.UTC().Format("20060102T150405Z"))
	free := name
	for n := 2; ; n++ {
		if _, err := os.Lstat(free); errors.Is(err, fs.ErrNotExist) {
			return free
		}
		free = fmt.Sprintf("%s-%d", name, n)
	}
}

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
