package conf

import (
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"

	"github.com/zue-log/zue/replication/core"
)

// File collects the faults of a file with the syntax of cluster.conf, such as the inventory of zue-deploy.
type File struct {
	Path string // the name of the file in messages
	Line int    // the line that Fault reports, from 1; 0: the whole file

	faults []error
	seen   map[string]int // the line of each thing that may occur only once
}

// Lines returns the words of each line that has any, and sets f.Line. After the last line, f.Line is 0.
func (f *File) Lines(text []byte) iter.Seq[[]string] {
	f.seen = map[string]int{}
	return func(yield func([]string) bool) {
		for line := range strings.Lines(strings.TrimPrefix(string(text), "\ufeff")) {
			f.Line++
			line, _, _ = strings.Cut(line, "#")
			if words := strings.Fields(line); len(words) > 0 && !yield(words) {
				return
			}
		}
		f.Line = 0
	}
}

// Fault adds a fault.
func (f *File) Fault(format string, args ...any) {
	place := f.Path
	if f.Line > 0 {
		place = fmt.Sprintf("%s:%d", f.Path, f.Line)
	}
	f.faults = append(f.faults, fmt.Errorf("%s: %s", place, fmt.Sprintf(format, args...)))
}

// Once records the line of something that may occur only once. If it has occurred before, Once adds a fault and returns false.
func (f *File) Once(what string) bool {
	if line := f.seen[what]; line > 0 {
		f.Fault("%s is already on line %d", what, line)
		return false
	}
	f.seen[what] = f.Line
	return true
}

// NodeID parses the number of a new node. If it is invalid or taken, NodeID adds a fault and returns false.
func (f *File) NodeID(word string) (core.NodeID, bool) {
	id, err := strconv.ParseUint(word, 10, 64)
	if err != nil || id < 1 || id > core.MaxNodeID {
		f.Fault("node %q: must be a number from 1 to %d", word, core.MaxNodeID)
		return 0, false
	}
	return core.NodeID(id), f.Once(fmt.Sprintf("node %d", id))
}

// Err returns an error with a line "path:line: text" for each fault, or nil.
func (f *File) Err() error { return errors.Join(f.faults...) }
