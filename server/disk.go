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
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage"
)

// diskSegments is the number of segments that must fit on a disk. The node's reserve takes four, and the warning begins at eight.
// The log needs room for several more, because only a deadline cleans the newest segments.
const diskSegments = 32

// fitSegments lowers the size of segments if the disk is small. Otherwise the allocation of one segment could take the whole reserve.
func (o *MemberOptions) fitSegments() {
	_, size := diskSpace(nearestExisting(o.Dir)) // the log creates the directory later
	if size == 0 || size/diskSegments >= cmp.Or(o.Storage.SegmentBytes, storage.DefaultSegmentBytes) {
		return
	}
	o.Storage.SegmentBytes = 1 << (bits.Len64(uint64(max(size/diskSegments, storage.MinSegmentBytes))) - 1)
	o.Server.Logger.Info("the disk is small, so segments are smaller than --segment-size", "disk_bytes", size, "segment_bytes", o.Storage.SegmentBytes)
}

// nearestExisting returns dir if it exists, and otherwise its nearest ancestor that exists.
func nearestExisting(dir string) string {
	if _, err := os.Stat(dir); err == nil || dir == filepath.Dir(dir) {
		return dir
	}
	return nearestExisting(filepath.Dir(dir))
}

// diskStatus returns the part of hostStatus that describes the disk.
func (in *instance) diskStatus() (h api.HostStatus) {
	h.FreeBytes, h.DiskBytes = diskSpace(in.member.opts.Dir)
	_, h.ReserveBytes = in.node.Reserve()
	return h
}

// spaceProblem returns "" unless the disk is almost full.
func (in *instance) spaceProblem() string {
	if h := in.diskStatus(); health.DiskAlmostFull(&h) {
		return health.DiskProblem(&h)
	}
	return ""
}

// hostStatus returns the state of the member's machine.
func (in *instance) hostStatus() api.HostStatus {
	o, h := &in.member.opts, in.diskStatus()
	h.Now, h.MaxFiles = time.Now().UnixMilli(), maxFiles()
	h.Settings = map[string]string{
		"sync": o.Storage.Sync.String(), "retention-age": o.RetentionAge.String(), "retention-size": strconv.FormatInt(o.RetentionBytes, 10),
		"max-downtime": o.MaxDowntime.String(), "max-partitions": strconv.Itoa(o.Server.MaxPartitions),
		"segment-age": o.Deadlines.SegmentAge.String(), "max-compaction-lag": o.Deadlines.MaxCompactionLag.String(),
		"min-deadline":           o.Deadlines.Min.String(),
		"default-partitions":     strconv.Itoa(o.Server.DefaultPartitions),
		"max-memory":             strconv.FormatInt(o.Server.MaxMemory, 10),
		"quorum in cluster.conf": strconv.Itoa(o.Conf.Quorum), "election static in cluster.conf": strconv.FormatBool(o.Conf.Static),
		"election_timeout in cluster.conf": o.Conf.ElectionTimeout.String(), "heartbeat in cluster.conf": o.Conf.Heartbeat.String(),
	}
	if b := o.Backup; b.Bucket != nil {
		h.Settings["bucket"], h.Settings["bucket-interval"], h.Settings["bucket-keep"] = b.Bucket.String(), units.Duration(b.Interval), units.Duration(b.Keep)
		if len(b.Former) > 0 {
			h.Settings["former-bucket"] = strings.Trim(fmt.Sprint(b.Former), "[]")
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

// diskSpace returns the free space and the size of the disk with a directory, in bytes, or 0 if they are unknown.
func diskSpace(dir string) (free, size int64) {
	var s unix.Statfs_t
	if unix.Statfs(dir, &s) != nil {
		return 0, 0
	}
	return int64(s.Bavail) * int64(s.Bsize), int64(s.Blocks) * int64(s.Bsize)
}
