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

// convertedEntryOverhead is the number of bytes by which each log entry grows when a log that was written directly with
// package storage is converted for the server. The entry gains a partition table and a row in the partition index.
const convertedEntryOverhead = 64

// convertIfNeeded converts a log that an application has written directly with package storage into a log that a server
// can use: it closes log, rewrites it, and opens the result. Any other log is returned unchanged. After an error, log
// is closed. See docs/internals/conversion.md.
func (m *Member) convertIfNeeded(log *storage.Log) (*storage.Log, error) {
	if !rebuild.NeedsConversion(log) {
		return log, nil
	}
	dir := m.opts.Dir
	size := convertedSize(log)
	if err := log.Close(); err != nil {
		return nil, err
	}
	if err := checkSpaceForConversion(dir, size); err != nil {
		return nil, err
	}
	m.logger.Info("the storage library has written this log; converting it", "data_dir", dir, "bytes", size)
	old := rebuild.OldPath(vfs.OS{}, dir, "library", time.Now())
	options := rebuild.Options{SegmentBytes: m.opts.Storage.SegmentBytes}
	if err := rebuild.Convert(context.Background(), dir, old, options); err != nil {
		return nil, err
	}
	m.logger.Info("the log is converted; delete the library's files when you no longer need them", "moved_to", old)
	return m.openLog()
}

// checkSpaceForConversion returns an error unless the disk of dir has size free bytes.
func checkSpaceForConversion(dir string, size int64) error {
	// Without this check, a supervisor that restarts the server would fill the disk again and again.
	if free, total := diskSpace(dir); total > 0 && free < size {
		return fmt.Errorf("the storage library has written the log in %s, "+
			"and converting it needs %s of free space, but there are only %s: "+
			"enlarge the disk, or move the directory to a larger one",
			dir, humanize.IBytes(uint64(size)), humanize.IBytes(uint64(free)))
	}
	return nil
}

// convertedSize estimates how many bytes a log written directly with package storage will take after it has been
// converted for the server.
func convertedSize(log *storage.Log) (size int64) {
	sealed, open := log.Segments()
	for _, s := range slices.Concat(sealed, open) {
		// The range of indexes overstates the number of entries if damaged ones were dropped, so cap it.
		indexes := int64(s.EndLogPos.Index - s.StartLogPos.Index)
		maxEntries := s.Bytes / convertedEntryOverhead // no entry is shorter than the overhead
		size += s.Bytes + min(indexes, maxEntries)*convertedEntryOverhead
	}
	return size
}
