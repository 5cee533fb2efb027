package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"runtime/debug"
	"sort"
	"sync/atomic"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// index is the sparse index of one segment, like Kafka's offset and time indexes combined. It is a mapped file of
// points in ascending order, each of which gives the file position of one record. The writer adds points while readers
// search: it writes each point before it increases count, so that readers see only complete points.
//
// The kernel may read a page of the file from the disk again at any time. So each search verifies the point that it
// returns, and skips points with a wrong checksum. That only makes readers walk further, until Open rebuilds the index.
type index struct {
	path       string
	file       vfs.File    // nil once the segment is sealed
	mapping    vfs.Mapping // nil if data is on the heap, because the log is open for reading only
	data       []byte
	pointCount atomic.Int64
	// nextPointPos is the position in the segment after which the next record or entry gets a point.
	nextPointPos int64
}

// indexCapacity returns the number of bytes to preallocate for a segment's sparse index. interval is the distance
// between two index points, in bytes of the segment. The result includes two spare points, and is rounded up to whole
// pages.
func indexCapacity(segmentSize int64, interval int) int64 {
	n := (segmentSize/int64(interval) + 2) * layout.PointSize
	const page = 4096
	return (layout.IndexHeaderSize + n + page - 1) &^ (page - 1)
}

// createIndex creates an empty index file. It replaces an existing file of this name.
func createIndex(fsys vfs.FS, path string, capacity int64) (*index, error) {
	if err := fsys.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("replace index: %w", err)
	}
	f, err := fsys.Create(path)
	if err != nil {
		return nil, fmt.Errorf("create index: %w", err)
	}
	// Allocate real blocks. Otherwise, if the disk is full, writing to the mapping would end the process with a signal.
	if err := f.Allocate(capacity); err != nil {
		return nil, errors.Join(fmt.Errorf("create index: %w", err), f.Close(), fsys.Remove(path))
	}
	ix, err := mapIndex(f, path, capacity, readWrite)
	if err != nil {
		return nil, errors.Join(err, fsys.Remove(path))
	}
	return ix, nil
}

// mapIndex maps f. If that fails, it closes f.
func mapIndex(f vfs.File, path string, size int64, writable bool) (*index, error) {
	m, err := f.Map(int(size), writable)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("map index: %w", err), f.Close())
	}
	return &index{path: path, file: f, mapping: m, data: m.Bytes()}, nil
}

// openIndexFile opens an index file, and returns its size.
func openIndexFile(fsys vfs.FS, path string, writable bool) (vfs.File, int64, error) {
	f, err := fsys.Open(path, writable)
	if err != nil {
		return nil, 0, err
	}
	size, err := f.Size()
	if err == nil && (size < layout.IndexHeaderSize || size > indexCapacity(math.MaxUint32, MinIndexInterval)) {
		err = fmt.Errorf("%s: an index cannot have %d bytes", path, size)
	}
	if err != nil {
		return nil, 0, errors.Join(err, f.Close())
	}
	return f, size, nil
}

// openIndex opens an index file and verifies it. After any error, the caller must rebuild the index from the segment.
func openIndex(fsys vfs.FS, path string, writable bool) (*index, layout.IndexHeader, error) {
	f, size, err := openIndexFile(fsys, path, writable)
	if err != nil {
		return nil, layout.IndexHeader{}, err
	}
	ix, err := mapIndex(f, path, size, writable)
	if err != nil {
		return nil, layout.IndexHeader{}, err
	}
	header, err := ix.parse()
	if err != nil {
		return nil, layout.IndexHeader{}, errors.Join(fmt.Errorf("%s: %w", path, err), ix.close())
	}
	ix.pointCount.Store(int64(header.PointCount))
	ix.nextPointPos = header.EndFilePos
	return ix, header, nil
}

// parse verifies the index, and returns its header.
func (ix *index) parse() (_ layout.IndexHeader, err error) {
	defer catchMmapFault(ix.path, &err, debug.SetPanicOnFault(true))
	return layout.ParseIndex(ix.data)
}

// seal completes the index file: it writes the header, which makes the next Open trust the file, and syncs. No points
// may be added afterwards.
func (ix *index) seal(header layout.IndexHeader) (err error) {
	defer catchMmapFault(ix.path, &err, debug.SetPanicOnFault(true))
	header.PointCount = uint32(ix.pointCount.Load())
	header.Put(ix.data)
	return ix.file.Sync()
}

// rewrite writes the header and the points to the file again. A previous process may have failed to sync them. Then the
// page cache may have them as clean pages that are not on the disk, and another sync would not write them.
func (ix *index) rewrite() error {
	end := layout.IndexHeaderSize + ix.pointCount.Load()*layout.PointSize
	if _, err := ix.file.WriteAt(append([]byte(nil), ix.data[:end]...), 0); err != nil {
		return fmt.Errorf("rewrite index: %w", err)
	}
	return nil
}

// inMemory returns a copy of ix on the heap, and closes ix.
func (ix *index) inMemory() (*index, error) {
	heap := &index{path: ix.path, data: append([]byte(nil), ix.data...), nextPointPos: ix.nextPointPos}
	heap.pointCount.Store(ix.pointCount.Load())
	return heap, ix.close()
}

// add appends a point to the index. If the file is full, add drops the point, which only makes readers scan further.
func (ix *index) add(p layout.Point) {
	n := ix.pointCount.Load()
	at := layout.IndexHeaderSize + int(n)*layout.PointSize
	if at+layout.PointSize > len(ix.data) {
		return
	}
	p.Put(ix.data[at:])
	ix.pointCount.Store(n + 1)
}

// growOnHeap makes space for extraPoints more points in a sparse index that is on the heap, and has no readers yet.
func (ix *index) growOnHeap(extraPoints int64) {
	needBytes := layout.IndexHeaderSize + int(ix.pointCount.Load()+extraPoints)*layout.PointSize
	if needBytes > len(ix.data) {
		newBytes := max(needBytes, 2*len(ix.data))
		ix.data = append(ix.data, make([]byte, newBytes-len(ix.data))...)
	}
}

// capacity returns the number of points that fit into the index file.
func (ix *index) capacity() int { return (len(ix.data) - layout.IndexHeaderSize) / layout.PointSize }

// point returns point i, which may be damaged.
func (ix *index) point(i int) layout.Point {
	return layout.ParsePoint(ix.data[layout.IndexHeaderSize+i*layout.PointSize:])
}

// isPointIntact reports whether point i is undamaged.
func (ix *index) isPointIntact(i int) bool {
	return layout.ValidPoint(ix.data[layout.IndexHeaderSize+i*layout.PointSize:])
}

// pointBefore returns the last of the first n rows (points) of the sparse index. A reader can scan the segment from
// there. If n is 0, it makes up a point for the segment's first entry, which follows the header and has no timestamp
// before it.
func (ix *index) pointBefore(n int) layout.Point {
	if n == 0 {
		return layout.Point{EntryFilePos: layout.SegmentHeaderSize, MaxTimeBefore: layout.NoTime}
	}
	return ix.point(n - 1)
}

// pointForOffset returns the point of the sparse index from which to scan for a record: the last one at or before
// offset, which is relative to the segment's first offset. nextPoint counts the points up to and including p. If there
// is no such point, nextPoint is 0, and p refers to the segment's first entry.
func (ix *index) pointForOffset(offset uint32) (nextPoint int, p layout.Point) {
	nextPoint = ix.search(layout.PointOffsetField, offset)
	return nextPoint, ix.pointBefore(nextPoint)
}

// guessBytesPerOffset guesses the record size between two adjacent points of a segment's sparse index, so that a reader
// can jump to a record instead of scanning. For example, points that are 4,000 bytes and 40 offsets apart give 100. The
// first point is start, and the second is ix.point(nextPoint).
//
// The guess is right only if all records in between have the same size, so the caller must check it. 0 means no guess.
func (ix *index) guessBytesPerOffset(nextPoint int, start *layout.Point) uint32 {
	if nextPoint == 0 || int64(nextPoint) >= ix.pointCount.Load() {
		return 0 // the record is before the first point or after the last one
	}
	end := ix.point(nextPoint)
	bytesApart := end.EntryFilePos - start.EntryFilePos
	if bytesApart == 0 {
		// Both points are inside one long log entry, so measure the distance within its batch.
		bytesApart = end.RecordBodyPos - recordPosInBatch(start)
	} else if start.RecordBodyPos > 0 || end.RecordBodyPos > 0 {
		// Whole entries can be measured too, but here one of the points is in the middle of an entry.
		return 0
	}
	if offsetsApart := end.RelativeOffset - start.RelativeOffset; offsetsApart > 0 && bytesApart%offsetsApart == 0 {
		return bytesApart / offsetsApart
	}
	return 0
}

// recordPosInBatch returns the byte position, within its batch, of the record to which the index point p refers. A
// p.RecordBodyPos of 0 stands for the first record, which follows the batch header.
func recordPosInBatch(p *layout.Point) uint32 { return max(p.RecordBodyPos, batch.HeaderSize) }

// scanPosForIndex returns the file position from which to scan for an entry: that of the last indexed entry at or
// before it. index is relative to the segment's first entry.
func (ix *index) scanPosForIndex(index uint32) int64 {
	return int64(ix.pointBefore(ix.search(layout.PointIndexField, index)).EntryFilePos)
}

// scanPosBefore returns the file position of the last indexed entry that starts at or before file position pos.
func (ix *index) scanPosBefore(pos uint32) int64 {
	return int64(ix.pointBefore(ix.search(layout.PointFilePosField, pos)).EntryFilePos)
}

// pointForTime returns the point of the sparse index from which to scan for the first record with at least
// minTimestamp. That is the last point before which all records are older, or else the start of the segment.
func (ix *index) pointForTime(minTimestamp int64) layout.Point {
	count := int(ix.pointCount.Load())
	isAfterTarget := func(i int) bool { return ix.point(i).MaxTimeBefore >= minTimestamp }
	olderPoints := sort.Search(count, isAfterTarget)
	olderPoints = ix.confirmSearch(olderPoints, count, isAfterTarget)
	return ix.pointBefore(olderPoints)
}

// field returns one 32-bit field of the i-th point (row) of a segment's sparse index. The argument field is the field's
// byte position within the point, such as layout.PointOffsetField.
func (ix *index) field(i, field int) uint32 {
	return binary.LittleEndian.Uint32(ix.data[layout.IndexHeaderSize+i*layout.PointSize+field:])
}

// search returns the number of points of the sparse index up to the last undamaged one whose field is at most limit.
// For example, for points at the offsets 0, 40 and 80, layout.PointOffsetField and the limit 50 give 2.
func (ix *index) search(field int, limit uint32) int {
	count := int(ix.pointCount.Load())
	unverified := ix.interpolate(count, field, limit)
	exceedsLimit := func(i int) bool { return ix.field(i, field) > limit }
	return ix.confirmSearch(unverified, count, exceedsLimit)
}

// confirmSearch corrects the result n of a binary search of the sparse index, which for speed has verified no
// checksums. The search has placed its target between the points n-1 and n. If either is damaged, a linear search
// that skips damaged points decides instead.
func (ix *index) confirmSearch(n, pointCount int, isAfterTarget func(i int) bool) int {
	if (n == 0 || ix.isPointIntact(n-1)) && (n == pointCount || ix.isPointIntact(n)) {
		return n
	}
	for i := pointCount - 1; i >= 0; i-- {
		if !isAfterTarget(i) && ix.isPointIntact(i) {
			return i + 1
		}
	}
	return 0
}

// interpolate returns how many of the first n index points have a field value of at most limit, without verifying them.
// The values usually ascend evenly, so it uses interpolation search, which avoids most cache misses of a binary search.
func (ix *index) interpolate(n, field int, limit uint32) int {
	if n == 0 {
		return 0
	}
	valueAt := func(i int) uint32 { return ix.field(i, field) }
	first, last := valueAt(0), valueAt(n-1)
	if first > limit {
		return 0
	}
	if last <= limit {
		return n
	}
	// Move lo and hi in growing steps, until valueAt(lo) <= limit < valueAt(hi).
	lo := int(uint64(limit-first) * uint64(n-1) / uint64(last-first))
	hi := lo + 1
	for step := 1; lo > 0 && valueAt(lo) > limit; step *= 2 {
		lo, hi = max(lo-step, 0), lo
	}
	for step := 1; hi < n-1 && valueAt(hi) <= limit; step *= 2 {
		lo, hi = hi, min(hi+step, n-1)
	}
	return lo + 1 + sort.Search(hi-lo-1, func(i int) bool { return valueAt(lo+1+i) > limit })
}

func (ix *index) close() error {
	var err error
	if ix.mapping != nil {
		err = ix.mapping.Close()
		ix.mapping = nil
	}
	if ix.file != nil {
		err = errors.Join(err, ix.file.Close())
		ix.file = nil
	}
	return err
}
