package server

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// convertedEntryOverhead is how many bytes an entry gains in a conversion: its partition table, and its row in the partition index.
const convertedEntryOverhead = 64

// convertIfNeeded returns log, unless the storage library has written it. In that case, it closes and converts the log, and opens the
// result: see docs/internals/conversion.md. After an error, log is closed.
func (m *Member) convertIfNeeded(log *storage.Log) (*storage.Log, error) {
	if !rebuild.NeedsConversion(log) {
		return log, nil
	}
	dir, size := m.opts.Dir, convertedSize(log)
	if err := log.Close(); err != nil {
		return nil, err
	}
	// Without this check, a supervisor that restarts the server would fill the disk again and again.
	if free, total := diskSpace(dir); total > 0 && free < size {
		return nil, fmt.Errorf("the storage library has written the log in %s, and converting it needs %s of free space, but there are only %s: "+
			"enlarge the disk, or move the directory to a larger one", dir, humanize.IBytes(uint64(size)), humanize.IBytes(uint64(free)))
	}
	m.logger.Info("the storage library has written this log; converting it", "data_dir", dir, "bytes", size)
	old := rebuild.OldPath(vfs.OS{}, dir, "library", time.Now())
	if err := rebuild.Convert(context.Background(), dir, old, rebuild.Options{SegmentBytes: m.opts.Storage.SegmentBytes}); err != nil {
		return nil, err
	}
	m.logger.Info("the log is converted; delete the library's files when you no longer need them", "moved_to", old)
	return m.openLog()
}

// convertedSize returns the approximate size of a log after its conversion, in bytes.
func convertedSize(log *storage.Log) (size int64) {
	sealed, open := log.Segments()
	for _, s := range slices.Concat(sealed, open) {
		entries := s.Last.Index - s.Before.Index // a salvaged segment has fewer, but no entry is shorter than the overhead
		size += s.Bytes + min(int64(entries), s.Bytes/convertedEntryOverhead)*convertedEntryOverhead
	}
	return size
}
