package limit

import (
	"io/fs"
	"math"
	"path"
	"strconv"
	"strings"
)

// CgroupMemory returns the memory limit of this process in bytes, or the largest number if it has none. root is the root
// of the file system.
func CgroupMemory(root fs.FS) int64 {
	memory := int64(math.MaxInt64)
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
				memory = min(memory, limit)
			}
			if dir == "/" {
				break
			}
		}
	}
	return memory
}
