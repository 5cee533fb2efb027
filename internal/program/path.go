package program

import (
	"os"
	"path/filepath"
)

// FromCaller resolves a relative path in the directory in which "bazel run" was called. Bazel starts programs in
// another one. An empty path stays empty.
func FromCaller(path string) string {
	if dir := os.Getenv("BUILD_WORKING_DIRECTORY"); dir != "" && path != "" && !filepath.IsAbs(path) {
		return filepath.Join(dir, path)
	}
	return path
}
