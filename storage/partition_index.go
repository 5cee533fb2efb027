package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"path/filepath"
	"runtime/debug"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// partitionIndex locates the batches of each partition within a segment, which all partitions share. It has one row for
// each batch. While the segment receives appends, the rows are in memory, in the field active. Afterwards they are
// sorted and written to a file. That file is mapped on first use, and rebuilt from the segment if it is missing,
// damaged or stale.
type partitionIndex struct {
	active  atomic.Pointer[activeBatchIndex]
	sealed  atomic.Pointer[sealedBatchIndex]
	loading sync.Mutex  // held while sealed and mapping are set
	mapping vfs.Mapping // of the file, or nil
}

// partitionRows is a sequence of encoded layout.PartitionRow values, sorted by partition and offset. Each locates one
// batch.
type partitionRows []byte

func (r partitionRows) count() int { return len(r) / layout.PartitionRowSize }

func (r partitionRows) row(i int) layout.PartitionRow {
	return layout.ParsePartitionRow(r[i*layout.PartitionRowSize:])
}

// take returns the first n rows.
func (r partitionRows) take(n int) partitionRows { return r[:n*layout.PartitionRowSize] }

// skip returns r without its first n rows.
func (r partitionRows) skip(n int) partitionRows { return r[n*layout.PartitionRowSize:] }

// ifStartsWith returns r if its first row locates a batch of the partition, and nil otherwise.
func (r partitionRows) ifStartsWith(partition uint32) partitionRows {
	if r.count() == 0 || r.row(0).Partition != partition {
		return nil
	}
	return r
}

// find returns the index rows with which a read of the partition at offset begins. The first row is that of the last
// batch that starts at or before offset, or else of the partition's first batch. Rows of other partitions may follow.
// If the partition has no rows, the result is empty.
func (r partitionRows) find(partition uint32, offset uint64) partitionRows {
	return r.startingNear(partition, r.search(partition, offset))
}

// search returns the number of the first row that sorts after the key (partition, offset).
func (r partitionRows) search(partition uint32, offset uint64) int {
	return sort.Search(r.count(), func(i int) bool { return r.after(i, partition, offset) })
}

// after reports whether row i sorts after the key (partition, offset).
func (r partitionRows) after(i int, partition uint32, offset uint64) bool {
	p, o := layout.ParsePartitionKey(r[i*layout.PartitionRowSize:])
	return p > partition || p == partition && o > offset
}

// startingNear turns the result of a binary search into the rows with which a read of the partition begins. Row
// firstAfter is the first that sorts after the wanted offset, so the batch of row firstAfter-1 may contain that offset.
// The result starts at row firstAfter-1 if it belongs to the partition, or else at row firstAfter. It is empty if
// neither does.
func (r partitionRows) startingNear(partition uint32, firstAfter int) partitionRows {
	if firstAfter > 0 && r.row(firstAfter-1).Partition == partition {
		return r.skip(firstAfter - 1)
	}
	return r.skip(firstAfter).ifStartsWith(partition)
}

// sealedBatchIndex is the complete partition index of a segment that receives no more appends: one row for each batch.
//
// If the rows are in a mapped file, each use verifies the checksums of their blocks. Once would not be enough, because
// the kernel may reread a page from a failing disk at any time, and a damaged row would look like a removed batch.
type sealedBatchIndex struct {
	rows  partitionRows
	terms []layout.TermStart // where each raft term begins in the segment
	// The rest is zero if the rows are on the heap.
	fences      []byte           // an encoded layout.Fence for each block of rows: its first key and its checksum
	mapping     vfs.Mapping      // of the file, which ends with the fences and the rows
	cachedPages pageCacheTracker // which pages of mapping were recently loaded into memory
}

// blocks returns the number of checksummed blocks into which the rows are divided. It is 0 if the rows are on the heap.
func (x *sealedBatchIndex) blocks() int { return len(x.fences) / layout.FenceSize }

// fence returns the directory record for block i of the index: the key of the block's first row, and its checksum.
func (x *sealedBatchIndex) fence(i int) layout.Fence {
	return layout.ParseFence(x.fences[i*layout.FenceSize:])
}

// block returns block i of the rows. The rows of a block share one checksum.
func (x *sealedBatchIndex) block(i int) partitionRows {
	const size = layout.BlockRows * layout.PartitionRowSize
	return x.rows[i*size : min((i+1)*size, len(x.rows))]
}

// valid reports whether block i of the rows matches its checksum.
func (x *sealedBatchIndex) valid(i int) bool {
	return batch.Checksum(x.block(i)) == x.fence(i).Checksum
}

// all returns all rows, or layout.ErrBadPartitionIndex if one is damaged.
func (x *sealedBatchIndex) all() (partitionRows, error) {
	for i := range x.blocks() {
		if !x.valid(i) {
			return nil, layout.ErrBadPartitionIndex
		}
	}
	return x.rows, nil
}

// find returns the rows that locate a partition's batches in a sealed segment, one row for each batch. The result
// begins with the last batch that starts at or before offset, or else with the partition's first batch.
//
// The index file is sorted by partition and offset, and divided into blocks with checksums. To load few blocks, find
// may cut the result after limit+1 rows; limit must be positive. It returns layout.ErrBadPartitionIndex if it needs a
// damaged block.
func (x *sealedBatchIndex) find(partition uint32, offset uint64, limit int, disk *diskReads) (partitionRows, error) {
	if x.mapping == nil {
		// The rows are on the heap, and need no verification.
		return x.rows.find(partition, offset), nil
	}
	pages := disk.loader(x.mapping, &x.cachedPages, int64(len(x.mapping.Bytes())))
	firstAfter := x.searchUnverified(&pages, partition, offset)
	// The batch of the row before firstAfter may contain the offset, so verify the blocks from that row on.
	verifiedEnd := 0
	for block := max(firstAfter-1, 0) / layout.BlockRows; block < x.blocks(); block++ {
		x.loadBlock(&pages, block)
		if !x.valid(block) {
			return nil, layout.ErrBadPartitionIndex
		}
		verifiedEnd = min((block+1)*layout.BlockRows, x.rows.count())
		partitionEnded := verifiedEnd > firstAfter && x.rows.row(verifiedEnd-1).Partition != partition
		if partitionEnded || verifiedEnd > firstAfter+limit {
			break
		}
	}
	// Damage may have misled the search, so confirm its result with the verified rows.
	tooHigh := firstAfter > 0 && x.rows.after(firstAfter-1, partition, offset)
	tooLow := firstAfter < verifiedEnd && !x.rows.after(firstAfter, partition, offset)
	if tooHigh || tooLow {
		return nil, layout.ErrBadPartitionIndex
	}
	return x.rows.take(verifiedEnd).startingNear(partition, firstAfter), nil
}

// searchUnverified returns the number of the first row of the index file that sorts after (partition, offset), without
// verifying checksums. It loads only one block of rows, which it chooses by the fences: the first keys of the blocks.
func (x *sealedBatchIndex) searchUnverified(pages *loader, partition uint32, offset uint64) int {
	pages.load(0, x.rowsFilePos()) // the fences precede the rows
	block := sort.Search(x.blocks()-1, func(i int) bool {
		next := x.fence(i + 1)
		return next.Partition > partition || next.Partition == partition && next.Offset > offset
	})
	x.loadBlock(pages, block)
	return block*layout.BlockRows + x.block(block).search(partition, offset)
}

// rowsFilePos returns the position of the rows in the index file, which ends with them.
func (x *sealedBatchIndex) rowsFilePos() int64 { return int64(len(x.mapping.Bytes()) - len(x.rows)) }

// loadBlock reads block i of the index file's rows from the disk into the page cache.
func (x *sealedBatchIndex) loadBlock(pages *loader, i int) {
	pages.load(x.rowsFilePos()+int64(i)*layout.BlockRows*layout.PartitionRowSize, int64(len(x.block(i))))
}

const (
	rowChunk = 1 << 9 // number of rows that are allocated at a time
	// maxRowWalk limits a search of the active segment's partition index, whose rows form linked lists. After this many
	// steps, the reader sorts the index and uses a binary search instead.
	maxRowWalk = 4096
	// lookupWalk makes a search for a single batch give up sooner: after 32 + n/32 steps in an index of n rows. Such a
	// search has no use for the rows that it passes, so sorting pays off earlier. With 4,000 rows,
	// BenchmarkReadPartitionRecord takes eight times as long without this rule.
	lookupWalk = 32
)

// activeBatchIndex is the in-memory index that locates each partition's batches in a segment that still receives
// appends. It has one row for each batch, stored in log order, so that an append does not cost a cache miss per
// partition.
//
// It is also a hash table by partition. The rows of each bucket are linked from the newest to the oldest, which suits
// consumers at the end of the log. For lagging consumers, a sorted copy of the rows is made on demand.
type activeBatchIndex struct {
	buckets int // size of the hash table

	mu          sync.RWMutex
	chunks      [][]linkedBatchRow // the rows, in log order
	count       uint32             // number of rows
	oldest      []rowLink          // each bucket's oldest row
	newest      []rowLink          // each bucket's newest row
	sorted      partitionRows      // the copy that is sorted by partition and offset
	sortedCount uint32             // number of rows when that copy was made

	sorting    sync.Mutex                         // held while rows are sorted
	termStarts atomic.Pointer[[]layout.TermStart] // where each Raft term begins; never nil, and elements never change
}

// linkedBatchRow locates one batch of the active segment. The rows form a hash table by partition, in which each bucket
// is a linked list from the newest row to the oldest.
type linkedBatchRow struct {
	layout.PartitionRow
	older rowLink // the next row in the list
}

// rowLink points to a row of the active segment's batch index. It counts rows from 1, so that its zero value is noRow.
type rowLink = uint32

// noRow ends a linked list of index rows, like a nil pointer.
const noRow rowLink = 0

// newActiveBatchIndex returns an empty in-memory index that locates each partition's batches in a segment that is being
// written.
func newActiveBatchIndex(segmentBytes int) *activeBatchIndex {
	// The index is a hash table by partition, which never grows. A larger segment can hold more partitions, so it gets
	// one bucket for each KiB.
	x := &activeBatchIndex{buckets: segmentBytes/1024 + 1}
	// The index also lists where each Raft term begins. Readers rely on that pointer never being nil.
	x.termStarts.Store(new([]layout.TermStart))
	return x
}

// bucketOf returns the hash table bucket of a partition. It scrambles the number by Fibonacci hashing, and scales the
// result to [0, x.buckets).
func (x *activeBatchIndex) bucketOf(partition uint32) int {
	// The 32-bit hash h stands for the fraction h / 2^32. For example, h = 2^31 selects the middle bucket.
	return int(uint64(partition*0x9e3779b1) * uint64(x.buckets) >> 32)
}

func (x *activeBatchIndex) row(i uint32) *linkedBatchRow { return &x.chunks[i/rowChunk][i%rowChunk] }

// rowAt returns the row to which link points. Links count rows from 1, because 0 stands for none.
func (x *activeBatchIndex) rowAt(link rowLink) *linkedBatchRow { return x.row(link - 1) }

// These values say whether a function that goes through record batches must verify their checksums.
const (
	verifyBatches = true
	trustBatches  = false
)

// unknownTime is the timestamp that the partition index records for a batch that was damaged when it was indexed. It is
// the greatest possible value, so that searches by time do not skip the batch.
const unknownTime = math.MaxInt64

// add indexes the batches of the entry at file position pos. table is the batch table at the start of body. If verify
// is true, add checks each batch's checksum, and records unknownTime as the timestamp of a damaged one.
func (x *activeBatchIndex) add(pos int64, term uint64, table batch.Table, body []byte, verify bool) {
	// Record where each Raft term begins, so that readers can tell the term of a batch.
	if terms := *x.termStarts.Load(); len(terms) == 0 || terms[len(terms)-1].Term != term {
		x.termStarts.Store(new(append(terms, layout.TermStart{FilePos: uint32(pos), Term: term})))
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.newest == nil {
		x.oldest, x.newest = make([]rowLink, x.buckets), make([]rowLink, x.buckets)
	}
	batchPos := uint32(pos) + layout.EntryHeaderSize + uint32(len(table))
	for row, b := range table.Batches(body) {
		if row.IsGap() {
			continue
		}
		maxTime := int64(unknownTime)
		if len(b) >= batch.HeaderSize && (!verify || batch.Checksum(b) == row.Checksum) {
			maxTime = batch.MaxTimestamp(b)
		}
		x.insert(layout.PartitionRow{
			Partition:  row.Partition,
			Length:     row.Length,
			BaseOffset: row.Offset,
			FilePos:    batchPos,
			Checksum:   row.Checksum,
			MaxTime:    maxTime,
		})
		batchPos += row.Length
	}
}

// insert stores the location of a batch as the newest row in the linked list of its partition's hash bucket. x.mu is
// held.
func (x *activeBatchIndex) insert(row layout.PartitionRow) {
	if x.count%rowChunk == 0 {
		x.chunks = append(x.chunks, make([]linkedBatchRow, rowChunk))
	}
	x.count++
	link := x.count // links count rows from 1
	bucket := x.bucketOf(row.Partition)
	if x.newest[bucket] == noRow {
		x.oldest[bucket] = link
	}
	*x.rowAt(link) = linkedBatchRow{PartitionRow: row, older: x.newest[bucket]}
	x.newest[bucket] = link
}

// find returns the locations (rows) of the batches that a read of a partition at offset needs. The first row is the
// last batch that starts at or before offset or, if there is none, the partition's first batch. The result need not
// reach the partition's end. limit is the most batches that the caller will read.
func (x *activeBatchIndex) find(partition uint32, offset uint64, limit int) partitionRows {
	rows, ok := x.walk(partition, offset, limit)
	if !ok {
		// Following the linked list of rows would take too long, so sort them for a binary search.
		rows = x.sort().find(partition, offset)
	}
	return rows
}

// startsAfter reports whether the partition's first batch in this segment is known to start after offset. A lagging
// consumer can then skip the segment without searching its index.
func (x *activeBatchIndex) startsAfter(partition uint32, offset uint64) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	bucket := x.bucketOf(partition)
	if x.count == 0 || x.oldest[bucket] == noRow {
		return false
	}
	// Partitions share hash buckets. If the bucket's oldest batch belongs to another one, the answer is unknown.
	oldest := x.rowAt(x.oldest[bucket])
	return oldest.Partition == partition && oldest.BaseOffset > offset
}

// walk looks up a partition's batches in the active segment's index, which has one row for each batch. The oldest
// x.sortedCount rows have a sorted copy, x.sorted. The newer rows are only in linked lists, which walk follows so that
// it need not sort them. ok is false if that would take too many steps.
//
// The result starts with the last batch that starts at or before offset, or else with the partition's first batch.
// limit is the most batches that the caller will read.
func (x *activeBatchIndex) walk(partition uint32, offset uint64, limit int) (rows partitionRows, ok bool) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	if x.count == 0 {
		return nil, true
	}
	// Try the sorted rows first. If the partition has another sorted row after the match, no newer row can match
	// better.
	sortedMatch := x.sorted.find(partition, offset)
	if sortedMatch.count() > 1 && sortedMatch.row(1).Partition == partition {
		return sortedMatch, true
	}
	// Follow the partition's hash bucket from the newest row back to the offset.
	newestFirst := make([]rowLink, 0, 32)
	stepsLeft := x.maxWalkSteps(limit)
	for link := x.newest[x.bucketOf(partition)]; link != noRow; stepsLeft-- {
		if link <= x.sortedCount {
			// The remaining rows are all in the sorted copy, so the result begins with the match there, if any.
			rows = slices.Clip(sortedMatch.take(min(sortedMatch.count(), 1)))
			break
		}
		if stepsLeft == 0 {
			return nil, false
		}
		row := x.rowAt(link)
		if row.Partition == partition {
			newestFirst = append(newestFirst, link)
			if row.BaseOffset <= offset {
				break
			}
		}
		link = row.older
	}
	// Return the oldest limit+1 of these rows, in ascending order.
	newestFirst = newestFirst[max(len(newestFirst)-(limit+1), 0):]
	rows = slices.Grow(rows, len(newestFirst)*layout.PartitionRowSize)
	for _, link := range slices.Backward(newestFirst) {
		rows = x.rowAt(link).AppendTo(rows)
	}
	return rows, true
}

// maxWalkSteps returns how many steps a lookup may take through the index's linked lists before it should sort the
// index instead. A lookup of a single batch gives up sooner, because it has no use for the rows that it passes.
func (x *activeBatchIndex) maxWalkSteps(wantedBatches int) int {
	if wantedBatches == 1 {
		return min(lookupWalk+int(x.count)/lookupWalk, maxRowWalk)
	}
	return maxRowWalk
}

// sort returns all rows of the index, sorted by partition and offset, and caches the result. It sorts without holding
// x.mu, so appends do not wait.
func (x *activeBatchIndex) sort() partitionRows {
	x.sorting.Lock()
	defer x.sorting.Unlock()
	x.mu.RLock()
	snapshot := activeBatchIndex{chunks: x.chunks, count: x.count}
	sorted := x.sorted
	upToDate := x.sortedCount == x.count
	x.mu.RUnlock()
	if upToDate {
		return sorted
	}
	sorted = make(partitionRows, 0, int(snapshot.count)*layout.PartitionRowSize)
	// Each partition's rows are already in offset order. The low 32 bits of k are the row's number.
	for _, k := range orderByPartition(snapshot.count, func(i uint32) uint32 { return snapshot.row(i).Partition }) {
		sorted = snapshot.row(uint32(k)).AppendTo(sorted)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.sorted, x.sortedCount = sorted, snapshot.count
	return sorted
}

// sealed returns the final, sorted form of the partition index. No rows may be added afterwards.
func (x *activeBatchIndex) sealed() *sealedBatchIndex {
	return &sealedBatchIndex{rows: x.sort(), terms: *x.termStarts.Load()}
}

// orderByPartition stably sorts the numbers 0 to count-1 by partition(i). Each element of the result has the partition
// in its upper 32 bits, and i in the lower ones. It uses a radix sort, which takes a fifth of the time of slices.Sort.
func orderByPartition(count uint32, partition func(i uint32) uint32) []uint64 {
	const digit = 11 // bits
	keys, next := make([]uint64, count), make([]uint64, count)
	for i := range count {
		keys[i] = uint64(partition(i))<<32 | uint64(i)
	}
	for shift := 32; shift < 64; shift += digit {
		var ends [1 << digit]int
		for _, k := range keys {
			ends[k>>shift%(1<<digit)]++
		}
		if slices.Max(ends[:]) == len(keys) {
			continue // all have the same digit
		}
		for i := 1; i < len(ends); i++ {
			ends[i] += ends[i-1]
		}
		for _, k := range slices.Backward(keys) {
			end := &ends[k>>shift%(1<<digit)]
			*end--
			next[*end] = k
		}
		keys, next = next, keys
	}
	return keys
}

// partitionIndexPath returns the path of the segment's partition index.
func (s *segment) partitionIndexPath() string {
	return filepath.Join(filepath.Dir(s.path), layout.PartitionsName(s.firstIndex()))
}

// terms returns the file positions at which Raft terms begin in s. A lookup must already have loaded the partition
// index.
func (s *segment) terms() []layout.TermStart {
	if live := s.partitionIndex.active.Load(); live != nil {
		return *live.termStarts.Load()
	}
	return s.partitionIndex.sealed.Load().terms
}

// findBatchRows looks up a partition's batches in s, and returns one index row for each. The first row is for the last
// batch that starts at or before offset, or else for the partition's first batch. baseOffset is where that batch
// starts.
//
// The result may be incomplete, with as few as two rows, so a caller that needs more must call again. It may also run
// on into other partitions, so the caller must check each row. limit is the most batches that the caller will read.
// With a low limit, less of the index has to be verified.
func (l *Log) findBatchRows(
	s *segment, partition uint32, offset uint64, limit int,
) (rows partitionRows, baseOffset uint64, err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	if live := s.partitionIndex.active.Load(); live != nil {
		// The segment still receives appends, so its index is in memory.
		rows = live.find(partition, offset, limit)
	} else {
		rows, err = l.selectRows(s, func(x *sealedBatchIndex) (partitionRows, error) {
			return x.find(partition, offset, limit, l.disk)
		})
	}
	if len(rows) > 0 {
		baseOffset = rows.row(0).BaseOffset
	}
	return rows, baseOffset, err
}

// selectRows runs query on the partition index of s, which receives no more appends. An error of query means that the
// index is damaged or unreadable, so selectRows then rebuilds the index and runs query again.
func (l *Log) selectRows(
	s *segment, query func(*sealedBatchIndex) (partitionRows, error),
) (rows partitionRows, err error) {
	batchIndex := s.partitionIndex.sealed.Load()
	if batchIndex == nil {
		if batchIndex, err = l.loadPartitionIndex(s); err != nil {
			return nil, err
		}
	}
	func() {
		defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
		rows, err = query(batchIndex)
	}()
	if err == nil {
		return rows, nil
	}
	if batchIndex, err = l.repairPartitionIndex(s, err); err != nil {
		return nil, err
	}
	return query(batchIndex)
}

// loadPartitionIndex loads the partition index of s from its file or, if the file is unusable, rebuilds it from the
// entries. s must no longer receive appends.
func (l *Log) loadPartitionIndex(s *segment) (sorted *sealedBatchIndex, err error) {
	indexState := &s.partitionIndex
	indexState.loading.Lock()
	defer indexState.loading.Unlock()
	if sorted := indexState.sealed.Load(); sorted != nil {
		return sorted, nil // in the meantime, another reader has loaded them
	}
	defer func() {
		if err == nil {
			indexState.sealed.Store(sorted)
		}
	}()
	if sorted, err = l.openPartitionIndex(s); err == nil || isResourceExhausted(err) {
		return sorted, asBusy(err)
	}
	// Only KindBatches entries have partitions, and a log never goes back from them to plain KindData entries. So if
	// the segment's last records are of another kind, all of them are, and the index is empty.
	if kind, err := s.lastRecordKind(); err != nil || kind != KindBatches {
		return &sealedBatchIndex{}, err
	}
	if sorted, err = l.buildPartitionIndex(s, err); err != nil {
		return nil, err
	}
	return l.savePartitionIndex(s, sorted), nil
}

// repairPartitionIndex rebuilds the damaged partition index of s on the heap, and writes a new file. The old mapping
// stays until s is unmapped, because other readers may be using it.
func (l *Log) repairPartitionIndex(s *segment, damage error) (*sealedBatchIndex, error) {
	indexState := &s.partitionIndex
	indexState.loading.Lock()
	defer indexState.loading.Unlock()
	if indexState.sealed.Load().mapping != nil { // nil means that another reader has already rebuilt the index
		rebuilt, err := l.buildPartitionIndex(s, damage)
		if err != nil {
			return nil, err
		}
		indexState.sealed.Store(rebuilt)
		if l.maySave(s, rebuilt) {
			_ = l.writePartitionIndex(s, rebuilt) // if this fails, the index is rebuilt the next time s is mapped
		}
	}
	return indexState.sealed.Load(), nil
}

// buildPartitionIndex rebuilds the partition index of s by reading its entries. reason says why the index file is
// unusable.
func (l *Log) buildPartitionIndex(s *segment, reason error) (*sealedBatchIndex, error) {
	if !errors.Is(reason, fs.ErrNotExist) {
		l.opts.Logger.Warn("rebuilding a partition index", "file", s.partitionIndexPath(), "reason", reason)
	}
	live := newActiveBatchIndex(len(s.data))
	if err := s.collectRows(live, s.endFilePos.Load()); err != nil {
		return nil, err
	}
	return live.sealed(), nil
}

// openPartitionIndex maps the partition index file of s, and checks its header. s.partitionIndex.loading is held.
func (l *Log) openPartitionIndex(s *segment) (*sealedBatchIndex, error) {
	m, err := l.mapWhole(s.partitionIndexPath())
	if err != nil {
		return nil, err
	}
	x := &sealedBatchIndex{mapping: m}
	// Read the header's page from the disk before parsing it.
	pages := l.disk.loader(m, &x.cachedPages, int64(len(m.Bytes())))
	pages.load(0, layout.PartitionsHeaderSize)
	if err := s.parsePartitionIndex(x); err != nil {
		return nil, errors.Join(err, m.Close())
	}
	s.partitionIndex.mapping = m
	return x, nil
}

// mapWhole maps a whole file, such as a partition index, for reading. It keeps no file descriptor open.
func (l *Log) mapWhole(path string) (vfs.Mapping, error) {
	// Take a semaphore that limits how many files are open for mapping.
	defer l.mapped.acquireOpenSlot()()
	f, err := l.fs.Open(path, readOnly)
	if err != nil {
		return nil, err
	}
	defer f.Close() // only read, so the error does not matter
	size, err := f.Size()
	if err != nil {
		return nil, err
	}
	if size == 0 || size > math.MaxUint32 {
		return nil, fmt.Errorf("%s cannot have %d bytes", path, size)
	}
	return f.Map(int(size), readOnly)
}

// parsePartitionIndex decodes the mapped partition index x.mapping into x, and checks that it belongs to this version
// of s.
func (s *segment) parsePartitionIndex(x *sealedBatchIndex) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	h, contents, err := layout.ParsePartitions(x.mapping.Bytes())
	if err != nil {
		return err
	}
	// A rewrite of the segment changes its checksum seed, and a truncation changes its end.
	if h.Seed != s.storedSeed || h.EndLogPos != s.endLogPos || h.Count == 0 || h.Terms == 0 {
		return errors.New("it belongs to an older version of the segment")
	}
	x.rows = contents.Rows
	x.terms = contents.Terms
	x.fences = contents.Fences // a fence has the first key and checksum of a block of rows
	return nil
}

// savePartitionIndex writes the partition index of s to a file, and returns a version that is mapped from the file. If
// that fails or is unnecessary, it returns rows. The file is not synced, because its checksums reveal a partial write.
// s.partitionIndex.loading is held.
func (l *Log) savePartitionIndex(s *segment, rows *sealedBatchIndex) *sealedBatchIndex {
	if !l.maySave(s, rows) {
		return rows
	}
	err := l.writePartitionIndex(s, rows)
	if err == nil {
		var mapped *sealedBatchIndex
		if mapped, err = l.openPartitionIndex(s); err == nil {
			return mapped
		}
	}
	l.opts.Logger.Warn("could not save a partition index; it stays in memory",
		"file", s.partitionIndexPath(), "err", err)
	return rows
}

// maySave reports whether to write the partition index of s to a file: the index is not empty, the log is writable, and
// s is still in the log. A reader can hold s after it was removed or the log was closed.
func (l *Log) maySave(s *segment, rows *sealedBatchIndex) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(rows.rows) > 0 && !l.opts.ReadOnly && !s.removedFromLog
}

// writePartitionIndex writes x to the partition index file of s, replacing any existing one. It leaves no partial file.
func (l *Log) writePartitionIndex(s *segment, x *sealedBatchIndex) error {
	path := s.partitionIndexPath()
	if err := l.fs.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	f, err := l.fs.Create(path)
	if err != nil {
		return err
	}
	// The segment's checksum seed and end position tie the index to this version of the segment.
	head := layout.PartitionsHeader{Seed: s.storedSeed, EndLogPos: s.endLogPos}.Encode(x.terms, x.rows)
	if _, err = f.WriteAt(x.rows, int64(len(head))); err == nil {
		_, err = f.WriteAt(head, 0)
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return errors.Join(err, l.fs.Remove(path))
	}
	return nil
}

// collectRows scans s up to the file position endPos, and adds its batches to the partition index dst. A damaged entry
// header or batch table is an error, but a damaged batch is not.
func (s *segment) collectRows(dst *activeBatchIndex, endPos int64) (err error) {
	defer catchMmapFault(s.path, &err, debug.SetPanicOnFault(true))
	previous := s.startLogPos
	for pos := int64(layout.SegmentHeaderSize); pos < endPos; {
		h, body, err := layout.SplitEntry(s.data[pos:endPos], s.seed)
		if err == nil {
			err = h.CheckContinues(previous, s.cleaned)
		}
		if err == nil && h.Kind == layout.KindBatches {
			var t batch.Table
			if t, err = layout.ParseTable(body, h.BodyCRC); err == nil {
				dst.add(pos, h.Term, t, body, verifyBatches)
			}
		}
		if err != nil {
			return s.corruptionAt(pos, previous.Index+1, previous.Offset, fmt.Errorf("index the partitions: %w", err))
		}
		previous = h.LogPosAfter()
		pos += layout.EntrySize(h.BodyLen)
	}
	return nil
}

// sealPartitionIndex is called when s gets no more entries. It replaces the growing in-memory index of the segment's
// batches (active) with one that is sorted by partition and saved to a file (sealed).
func (l *Log) sealPartitionIndex(s *segment) {
	indexState := &s.partitionIndex
	indexState.loading.Lock()
	defer indexState.loading.Unlock()
	active := indexState.active.Load()
	if active == nil {
		return // there is no index in memory; the first reader will load one
	}
	indexState.sealed.Store(l.savePartitionIndex(s, active.sealed()))
	indexState.active.Store(nil)
}

// indexPartitions updates the partition index of s for the encoded entries in buf, which were written at file position
// pos.
func (s *segment) indexPartitions(buf []byte, pos int64) {
	live := s.partitionIndex.active.Load()
	for len(buf) > 0 {
		h := layout.DecodeEntryHeader(buf)
		if h.Kind == layout.KindBatches {
			body := buf[layout.EntryHeaderSize:][:h.BodyLen]
			// The body begins with a table of its batches. The append has validated it, so parsing cannot fail.
			if t, err := batch.ParseTable(body); err == nil {
				live.add(pos, h.Term, t, body, trustBatches)
			}
		}
		size := layout.EntrySize(h.BodyLen)
		buf, pos = buf[size:], pos+size
	}
}
