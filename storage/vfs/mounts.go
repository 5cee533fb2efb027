package vfs

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// ErrNotMounted is wrapped by the error of [CheckMounted].
var ErrNotMounted = errors.New("is not mounted")

// fstabEscapes undoes the octal escapes of fstab(5).
var fstabEscapes = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\134`, `\`)

// CheckMounted returns an error if path, which need not exist, belongs on a file system that /etc/fstab lists but that
// is not mounted. Files at such a path would go to another disk, and be hidden by the mount later. As for mount(8), the
// variable LIBMOUNT_FSTAB can name another file. Without a readable fstab, all paths pass.
//
// It compares devices instead of reading the kernel's mount table, because systemd's ReadWritePaths= binds a directory
// onto itself, so that the table lists it although the volume is missing.
func CheckMounted(path string) error {
	fstab := cmp.Or(os.Getenv("LIBMOUNT_FSTAB"), "/etc/fstab")
	text, _ := os.ReadFile(fstab)
	if target := findUnmounted(parseFstab(string(text)), path); target != "" {
		return fmt.Errorf("%s %w: mount it, or remove it from %s", target, ErrNotMounted, fstab)
	}
	return nil
}

// fstabEntry is a line of fstab(5).
type fstabEntry struct {
	source, target string
	isBind         bool
}

// parseFstab returns the entries of an fstab, except the root, which is always mounted.
func parseFstab(text string) (entries []fstabEntry) {
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		if len(fields) < 3 || strings.HasPrefix(fields[0], "#") || !filepath.IsAbs(fields[1]) || fields[1] == "/" {
			continue
		}
		options := strings.Split(strings.Join(fields[2:], ","), ",")
		entries = append(entries, fstabEntry{
			source: fstabEscapes.Replace(fields[0]),
			target: filepath.Clean(fstabEscapes.Replace(fields[1])),
			isBind: slices.Contains(options, "bind") || slices.Contains(options, "rbind"),
		})
	}
	return entries
}

// findUnmounted returns the mount point of an entry that path needs, but that is not mounted, or else "".
func findUnmounted(entries []fstabEntry, path string) string {
	if len(entries) == 0 {
		return ""
	}
	path, _ = filepath.Abs(path) // without a working directory, using the path fails anyway
	resolved := Resolve(path)
	for i, e := range entries {
		// Other entries are not even looked at, because that could hang, or trigger an automount.
		if !isBelow(path, e.target) && !isBelow(resolved, e.target) {
			continue
		}
		if e.isBind {
			// fstab lists the volume of the source first, which also ends the recursion.
			if target := findUnmounted(entries[:i], e.source); target != "" {
				return target
			}
			if mayBeBound(e.source, e.target) { // a bind mount can have the device of its parent
				continue
			}
		}
		if parent := filepath.Dir(e.target); SameDevice(e.target, parent) && SameDevice(path, parent) {
			return e.target
		}
	}
	return ""
}

// isBelow reports whether the absolute path is dir, or lies inside it.
func isBelow(path, dir string) bool { return strings.HasPrefix(path+"/", dir+"/") }

// mayBeBound reports whether target is the same directory as source, or whether that cannot be told because source is
// hidden from this process.
func mayBeBound(source, target string) bool {
	from, err := os.Stat(source)
	if err != nil {
		return true
	}
	to, err := os.Stat(target)
	return err == nil && os.SameFile(from, to)
}

// SameDevice reports whether two paths are on the same file system, or would be if they were created.
func SameDevice(a, b string) bool {
	first, second := statNearest(a), statNearest(b)
	return first != nil && second != nil && first.Dev == second.Dev
}

// statNearest describes path or, if it does not exist, its nearest parent that does. It returns nil after other errors.
func statNearest(path string) *unix.Stat_t {
	var st unix.Stat_t
	switch err := unix.Stat(path, &st); {
	case err == nil:
		return &st
	case errors.Is(err, unix.ENOENT) && filepath.Dir(path) != path:
		return statNearest(filepath.Dir(path))
	}
	return nil
}

// Resolve returns an absolute path without symbolic links. The last parts of the path need not exist.
func Resolve(path string) string {
	path, _ = filepath.Abs(path) // without a working directory, using the path fails anyway
	resolved, err := filepath.EvalSymlinks(path)
	if parent := filepath.Dir(path); err != nil && parent != path {
		return filepath.Join(Resolve(parent), filepath.Base(path))
	}
	return resolved
}
