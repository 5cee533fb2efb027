package storage

import (
	"math/rand/v2"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// coldMapping is a mapping of which no page is in memory at first. It counts what its user asks for.
type coldMapping struct {
	vfs.Mapping
	bytes []byte
	wait  func() // called by Load; may be nil

	mu                sync.Mutex
	cached            map[int64]bool // by page; false while the page is in flight
	calls, reads      int
	inFlight, deepest int // pages
}

func (m *coldMapping) Bytes() []byte { return m.bytes }

func (m *coldMapping) each(off, n int64, visit func(page int64)) {
	_ = m.bytes[off : off+n]
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cached == nil {
		m.cached = map[int64]bool{}
	}
	m.calls++
	for page := off / pageSize; page*pageSize < off+n; page++ {
		visit(page)
	}
}

func (m *coldMapping) Resident(off, n int64) bool {
	all := true
	m.each(off, n, func(page int64) { all = all && m.cached[page] })
	return all
}

func (m *coldMapping) Prefetch(off, n int64) {
	m.each(off, n, func(page int64) {
		if page == off/pageSize {
			m.reads++
		}
		if _, known := m.cached[page]; !known {
			m.cached[page] = false
			m.inFlight++
			m.deepest = max(m.deepest, m.inFlight)
		}
	})
}

func (m *coldMapping) Load(off, n int64) {
	if m.wait != nil {
		m.wait()
	}
	m.each(off, n, func(page int64) {
		if !m.cached[page] {
			m.inFlight--
		}
		m.cached[page] = true
	})
}

// loadEach loads n bytes at every step bytes of m, from a position on.
func loadEach(d *diskReads, m *coldMapping, r *pageCacheTracker, from, n, step int64) {
	size := int64(len(m.bytes))
	pages := d.loader(m, r, size)
	for pos := from; pos+n <= size; pos += step {
		pages.enqueue(pos, n)
	}
	pages.loadQueued()
}

func TestLoadScatteredRanges(t *testing.T) {
	clock := executor.NewManual(time.Unix(1, 0))
	d, m, r := newDiskReads(clock), &coldMapping{bytes: make([]byte, 64<<20)}, new(pageCacheTracker)
	loadEach(d, m, r, 4000, 1000, 1<<20)
	require.Len(t, m.cached, 2*64, "only the pages of the ranges")
	require.Equal(t, 2*64, m.deepest, "all at once")
	require.EqualValues(t, 2*64*pageSize, d.bytes.Load())

	m.calls = 0
	loadEach(d, m, r, 4000, 1000, 1<<20)
	require.Zero(t, m.calls, "a read from memory makes no system call")

	clear(m.cached)
	clock.Advance(pageCacheTTL + 1)
	loadEach(d, m, r, 4000, 1000, 1<<20)
	require.Len(t, m.cached, 2*64, "evicted pages are loaded again")
}

// Readers of many partitions cause few, large reads, but never keep the disk busy for long.
func TestLoadDenseRanges(t *testing.T) {
	d, m, r := newDiskReads(executor.NewManual(time.Unix(1, 0))), &coldMapping{bytes: make([]byte, 16<<20+100)}, new(pageCacheTracker)
	for _, partition := range rand.Perm(1024) {
		loadEach(d, m, r, int64(partition)<<10, 1<<10, 1<<20)
	}
	require.GreaterOrEqual(t, len(m.cached), 16<<20/pageSize)
	require.LessOrEqual(t, m.reads, 16*(readsBeforeFullLoad+1))
	require.LessOrEqual(t, m.deepest, maxPagesInFlight+blockPages)
}

func TestLoadAnyRanges(t *testing.T) {
	for seed := range uint64(200) {
		rng := rand.New(rand.NewPCG(seed, 0))
		size := 1 + rng.Int64N(5<<20)
		d, m, r := newDiskReads(executor.System{}), &coldMapping{bytes: make([]byte, size)}, new(pageCacheTracker)
		for range 5 {
			end := rng.Int64N(size + 1)
			pages := d.loader(m, r, end)
			var wanted [][2]int64
			for pos := int64(0); pos < end; pos += rng.Int64N(1 << rng.IntN(20)) {
				n := 1 + rng.Int64N(1<<rng.IntN(22))
				pages.enqueue(pos, n)
				wanted, pos = append(wanted, [2]int64{pos, min(n, end-pos)}), pos+n
			}
			pages.loadQueued()
			for _, w := range wanted {
				require.True(t, m.Resident(w[0], w[1]), "seed %d, range %v", seed, w)
			}
		}
	}
}

// While the disk hangs, only maxLoaders readers block a thread, and a reader of pages that are in memory passes them.
func TestLoadFromMemoryPassesTheDisk(t *testing.T) {
	d, hang, entered := newDiskReads(executor.System{}), make(chan struct{}), make(chan struct{}, 3*maxLoaders)
	m := &coldMapping{bytes: make([]byte, 64<<20)}
	m.Load(0, pageSize)
	m.wait = func() {
		entered <- struct{}{}
		<-hang
	}
	var r pageCacheTracker
	load := func(pos int64) {
		pages := d.loader(m, &r, 64<<20)
		pages.load(pos, 1)
	}
	var readers sync.WaitGroup
	for i := range int64(cap(entered)) {
		readers.Go(func() { load((i + 1) << 20) })
	}
	for range maxLoaders {
		<-entered
	}
	load(0)
	require.Empty(t, entered)
	close(hang)
	readers.Wait()
}

func TestReadWithStrictLimit(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem()})
	require.NoError(t, l.WriteEntries(newEntryMaker(1, 3, 1, 100).next(1)))
	const framed = 170
	for limit, want := range map[Limit]int{
		{Bytes: 0}: 1, {Bytes: framed - 1, Strict: true}: 0, {Bytes: framed, Strict: true}: 1,
		{Bytes: 2*framed - 1}: 1, {Bytes: 2 * framed, Strict: true}: 2,
	} {
		got, lease, err := l.ReadPartition(nil, 0, 0, 3, limit)
		lease.Release()
		require.Len(t, got, want, "%v", limit)
		if want == 0 {
			require.ErrorIs(t, err, ErrBeyondLimit)
		}
	}
}

// coldFS is a file system in which no page of a segment is in memory at first.
type coldFS struct {
	vfs.FS
	mappings *[]*coldMapping
}

type coldFile struct {
	vfs.File
	fs coldFS
}

func (fs coldFS) Open(name string, writable bool) (vfs.File, error) {
	f, err := fs.FS.Open(name, writable)
	if err != nil || filepath.Ext(name) != ".log" {
		return f, err
	}
	return coldFile{f, fs}, nil
}

func (f coldFile) Map(length int, writable bool) (vfs.Mapping, error) {
	m, err := f.File.Map(length, writable)
	if err != nil {
		return nil, err
	}
	cold := &coldMapping{Mapping: m, bytes: m.Bytes()}
	*f.fs.mappings = append(*f.fs.mappings, cold)
	return cold, nil
}

// A reader of one partition loads only its batches. Readers of all partitions find the next segment in memory.
func TestReadAhead(t *testing.T) {
	const partitions, segmentBytes = 100, 4 << 20
	ex, mappings := executor.NewManual(time.Unix(1, 0)), []*coldMapping{}
	o := Options{FS: coldFS{vfs.NewMem(), &mappings}, Executor: ex, Sync: SyncNever(), SegmentBytes: segmentBytes}
	l, m := open(t, "d", o), newEntryMaker(partitions, 64, 1, 1000)
	for l.Metrics().Bytes < 5*segmentBytes {
		require.NoError(t, l.WriteEntries(m.next(l.LastPosition().Index+1)))
		ex.Advance(0)
	}
	require.NoError(t, l.Close())
	l = open(t, "d", o)
	loaded := func() (bytes int) {
		for _, m := range mappings {
			bytes += len(m.cached) * pageSize
		}
		return bytes
	}
	next := make([]uint64, partitions)
	readSegment := func(partition uint32) (batches int) {
		got, lease, err := l.ReadPartition(nil, partition, next[partition], m.ends[partition],
			Limit{Bytes: segmentBytes})
		require.NoError(t, err)
		lease.Release()
		next[partition] += uint64(len(got))
		ex.Advance(0)
		return len(got)
	}
	for readSegment(0) > 0 {
	}
	require.Greater(t, loaded(), int(next[0])*len(m.body))
	require.Less(t, loaded(), int(next[0])*len(m.body)*6)
	require.InEpsilon(t, loaded(), l.Metrics().LoadedBytes, 0.5)

	for range 2 { // the first segment is too small to count
		for partition := range uint32(partitions) {
			readSegment(partition)
		}
	}
	require.InDelta(t, firstSegmentBytes+2*segmentBytes, loaded(), 1<<20)
	require.LessOrEqual(t, mappings[2].deepest*pageSize, 256<<10, "a sync waits for the reads in flight")
}
