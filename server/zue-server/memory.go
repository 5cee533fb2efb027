package main

import (
	"cmp"
	"fmt"
	"os"
	"runtime/debug"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/server"
)

// maxMaxMemory is the largest value of --max-memory, in bytes. It keeps the arithmetic of the limits from overflowing.
const maxMaxMemory = 1 << 40

// minCgroupLimit is the smallest memory limit, in bytes, within which a server stays under load. The program itself and
// the kernel's buffers come on top of [server.MinMaxMemory].
const minCgroupLimit = 128 << 20

// limitRuntime makes Go collect garbage before the process exceeds maxMemory bytes, unless GOMEMLIMIT is set.
func limitRuntime(maxMemory int64) {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(maxMemory)
	}
}

// planMemory returns the value of --max-memory, given the flag, which may be 0, and the limit of the cgroup. The
// default leaves a quarter of the limit for the page cache and the buffers of sockets.
func planMemory(flag, limit int64) (int64, error) {
	if least := max(minCgroupLimit, flag); limit < least {
		advice := "raise it to at least " + units.ExactSize(least)
		if limit >= minCgroupLimit {
			advice += ", or lower --max-memory"
		}
		return 0, fmt.Errorf("the container's (cgroup's) memory limit is %s, so the kernel would kill the server "+
			"under load: %s", units.ExactSize(limit), advice)
	}
	return cmp.Or(flag, min(server.DefaultMaxMemory, limit/4*3)), nil
}
