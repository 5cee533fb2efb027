package server

import (
	"cmp"
	"fmt"
	"math/bits"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// minSegmentsPerDisk is the minimum number of segments that must fit on the disk. The node keeps the space of four
// segments in reserve, and warns when there is space for fewer than eight. The log needs several more, because its
// newest segments are cleaned only when a deadline such as segment.ms requires it.
const minSegmentsPerDisk = 32

// fitSegments lowers the segment size if the disk is small. Otherwise, allocating one segment could use up all the free
// space that the node keeps in reserve for a full disk.
func (o *MemberOptions) fitSegments() {
	_, size := diskSpace(nearestExisting(o.Dir)) // the log creates the directory later
	if size == 0 || size/minSegmentsPerDisk >= cmp.Or(o.Storage.SegmentBytes, storage.DefaultSegmentBytes) {
		return
	}
	// Round down to a power of two.
	o.Storage.SegmentBytes = 1 << (bits.Len64(uint64(max(size/minSegmentsPerDisk, storage.MinSegmentBytes))) - 1)
	o.Server.Logger.Info("the disk is small, so segments are smaller than --segment-size",
		"disk_bytes", size, "segment_bytes", o.Storage.SegmentBytes)
}

// nearestExisting returns dir if it exists, and otherwise its nearest ancestor that exists.
func nearestExisting(dir string) string {
	if _, err := os.Stat(dir); err == nil || dir == filepath.Dir(dir) {
		return dir
	}
	return nearestExisting(filepath.Dir(dir))
}

// diskStatus returns a HostStatus in which only the size, the free space and the reserve of the data disk are set.
func (in *instance) diskStatus() (h api.HostStatus) {
	h.FreeBytes, h.DiskBytes = diskSpace(in.member.opts.Dir)
	_, h.ReserveBytes = in.node.Reserve()
	return h
}

// spaceProblem returns a warning if the data disk is almost full, and "" otherwise.
func (in *instance) spaceProblem() string {
	if h := in.diskStatus(); health.DiskAlmostFull(&h) {
		return health.DiskProblem(&h)
	}
	return ""
}

// hostStatus describes the machine for the node's status: its disk, clock and file descriptor limit, and the settings
// that should be equal on all nodes.
func (in *instance) hostStatus() api.HostStatus {
	o := &in.member.opts
	h := in.diskStatus()
	h.Now = time.Now().UTC()
	h.MaxFiles = maxFiles()
	h.BucketOnLogDisk = in.member.bucketOnLogDisk.Load()
	h.Settings = map[string]string{
		"sync":                             o.Storage.Sync.String(),
		"min-deadline":                     o.Deadlines.Min.String(),
		"max-memory":                       strconv.FormatInt(o.Server.MaxMemory, 10),
		"quorum in cluster.conf":           strconv.Itoa(o.Conf.Quorum),
		"election_timeout in cluster.conf": o.Conf.ElectionTimeout.String(),
		"heartbeat in cluster.conf":        o.Conf.Heartbeat.String(),
	}
	in.comparedSettings(h.Settings)
	// Below this level there may be older nodes, whose settings doctor compares with these. They report one more.
	if in.node.Catalog().Level() < catalog.SafeDefaultsLevel {
		h.Settings["election static in cluster.conf"] = "false"
	}
	if b := o.Backup; b.Bucket != nil {
		h.Settings["bucket"] = b.Bucket.String()
		if len(b.FormerBuckets) > 0 {
			h.Settings["former-bucket"] = strings.Trim(fmt.Sprint(b.FormerBuckets), "[]")
		}
	} else {
		h.Settings["bucket"] = "none"
	}
	return h
}

// maxFiles returns the number of file descriptors that the process may have, or 0 if it is unknown.
func maxFiles() uint64 {
	var limit unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &limit) != nil {
		return 0
	}
	return limit.Cur
}

// diskSpace returns the free and total bytes of the file system that contains dir, or zeros if they are unknown.
func diskSpace(dir string) (free, size int64) {
	var s unix.Statfs_t
	if unix.Statfs(dir, &s) != nil {
		return 0, 0
	}
	return int64(s.Bavail) * blockBytes(&s), int64(s.Blocks) * blockBytes(&s)
}
