package conf

import (
	"errors"
	"fmt"
	"iter"
	"strings"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
)

// File helps to parse a file with the syntax of cluster.conf, such as the inventory of zue-deploy. It splits the lines
// into words, and collects errors with their line numbers.
type File struct {
	Path string // the name of the file in messages
	Line int    // the line that Errorf reports, from 1; 0: the whole file

	errs []error
	seen map[string]int // the line of each thing that may occur only once
}

// Lines returns the words of each line that has any, and sets f.Line. After the last line, f.Line is 0.
func (f *File) Lines(text []byte) iter.Seq[[]string] {
	f.seen = map[string]int{}
	return func(yield func([]string) bool) {
		for line := range strings.Lines(string(text)) {
			f.Line++
			line, _, _ = strings.Cut(line, "#")
			if words := strings.Fields(line); len(words) > 0 && !yield(words) {
				return
			}
		}
		f.Line = 0
	}
}

// Errorf records an error, prefixed with the file's path and the current line.
func (f *File) Errorf(format string, args ...any) {
	location := f.Path
	if f.Line > 0 {
		location = fmt.Sprintf("%s:%d", f.Path, f.Line)
	}
	f.errs = append(f.errs, fmt.Errorf("%s: %s", location, fmt.Sprintf(format, args...)))
}

// Once notes that something which may occur only once is on the current line. If it has occurred before, Once records
// an error and returns false.
func (f *File) Once(what string) bool {
	if line := f.seen[what]; line > 0 {
		f.Errorf("%s is already on line %d", what, line)
		return false
	}
	f.seen[what] = f.Line
	return true
}

// NodeID parses the number of a new node. If it is invalid or taken, NodeID records an error and returns false.
func (f *File) NodeID(word string) (core.NodeID, bool) {
	id, err := ParseNodeID(word)
	if err != nil {
		f.Errorf("node %q: %v", word, err)
		return 0, false
	}
	return id, f.Once(fmt.Sprintf("node %d", id))
}

// ParseNodeID parses the number of a node.
func ParseNodeID(text string) (core.NodeID, error) {
	return units.ParseBetween[core.NodeID](text, 1, core.MaxNodeID)
}

// Err returns all recorded errors, each on a line of the form "path:line: text", or nil if there are none.
func (f *File) Err() error { return errors.Join(f.errs...) }
