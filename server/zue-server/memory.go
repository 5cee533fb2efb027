package main

import (
	"io/fs"
	"os"
	"path"
	"runtime/debug"
	"strconv"
	"strings"

	"github.com/zue-log/zue/server"
)

// maxMaxMemory is the largest value of --max-memory, in bytes. It keeps the arithmetic of the limits from overflowing.
const maxMaxMemory = 1 << 40

// limitRuntime makes Go collect garbage before the process exceeds maxMemory bytes, unless GOMEMLIMIT is set.
func limitRuntime(maxMemory int64) {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(maxMemory)
	}
}

// defaultMemory returns the default of --max-memory. It leaves a quarter of a cgroup's limit for the page cache and the
// buffers of sockets. root is the root of the file system.
func defaultMemory(root fs.FS) int64 {
	memory := int64(server.DefaultMaxMemory)
	groups, _ := fs.ReadFile(root, "proc/self/cgroup") // other systems than Linux have none
	for line := range strings.Lines(string(groups)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // number, controllers, path
		if len(fields) < 3 {
			continue
		}
		controllers, groupPath := fields[1], fields[2]
		mount, file := "sys/fs/cgroup", "memory.max"
		if controllers != "" { // cgroup version 1
			mount, file = "sys/fs/cgroup/"+controllers, "memory.limit_in_bytes"
		}
		// Each parent can have a limit. In a container, the root of the mount may be the process's own group.
		for dir := path.Clean("/" + groupPath); ; dir = path.Dir(dir) {
			text, _ := fs.ReadFile(root, path.Join(mount, dir, file))
			if limit, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64); err == nil { // "max" means none
				memory = min(memory, limit/4*3)
			}
			if dir == "/" {
				break
			}
		}
	}
	return max(memory, server.MinMaxMemory)
}
