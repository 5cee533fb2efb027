package program

import (
	"os"
	"path/filepath"
)

// FromCaller resolves a relative path against the directory in which the user called "bazel run", because Bazel starts
// programs in a different directory. Outside Bazel, or if path is empty, it returns path unchanged.
func FromCaller(path string) string {
	if dir := os.Getenv("BUILD_WORKING_DIRECTORY"); dir != "" && path != "" && !filepath.IsAbs(path) {
		return filepath.Join(dir, path)
	}
	return path
}
