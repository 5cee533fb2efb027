package storage

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// keptValue returns the value of the record at an offset in TestCleanWhileInUse. Clean never removes every tenth
// record.
func keptValue(offset uint64) string {
	return fmt.Sprintf("%d %s", offset, strings.Repeat("v", int(offset%100)))
}

func isKept(offset uint64) bool { return offset%10 == 0 }

// TestCleanWhileInUse cleans a log while others append, read, verify, repair and truncate. All readers get the records
// that remain, in order, and only right ones.
func TestCleanWhileInUse(t *testing.T) {
	disk := vfs.NewMem()
	l := open(t, "d", Options{
		FS: disk, SegmentBytes: MinSegmentBytes, Sync: SyncNever(), MappedSegments: 2, summarySizes: tinySummaries,
	})
	stop := time.Now().Add(2 * time.Second)
	var wg sync.WaitGroup
	run := func(seed uint64, step func(rng *rand.Rand) error) {
		wg.Go(func() {
			for rng := rand.New(rand.NewPCG(seed, 0)); time.Now().Before(stop); {
				if !assert.NoError(t, step(rng)) {
					return
				}
			}
		})
	}
	run(1, func(rng *rand.Rand) error {
		records := make([]Record, 1+rng.IntN(20))
		for i := range records {
			records[i] = Record{Timestamp: 1, Value: []byte(keptValue(l.EndOffset() + uint64(i)))}
		}
		_, err := l.Append(records...)
		time.Sleep(50 * time.Microsecond)
		return err
	})
	run(2, func(*rand.Rand) error {
		l.requestSummaries(0)
		time.Sleep(10 * time.Millisecond)
		return nil
	})
	for seed := range uint64(2) {
		run(10+seed, func(rng *rand.Rand) error {
			sealed := l.Sealed()
			if len(sealed) == 0 {
				return nil
			}
			i := rng.IntN(len(sealed))
			k := min(i+rng.IntN(5), len(sealed)-1)
			err := l.Clean(sealed[i].StartLogPos.Index, sealed[k].EndLogPos.Index, func(_ uint64, r batch.Row, body []byte) ([]byte, error) {
				return thin(t, body, func(delta uint64) bool { return isKept(r.Offset+delta) || rng.IntN(3) > 0 }), nil
			})
			if errors.Is(err, ErrNotSealed) {
				return nil // another call was faster
			}
			return err
		})
	}
	run(20, func(*rand.Rand) error { return l.TruncatePrefix(l.LastPosition().Index / 4) })
	run(21, func(*rand.Rand) error {
		report, err := l.Verify(t.Context(), nil)
		assert.Empty(t, report.Damage)
		return err
	})
	run(22, func(rng *rand.Rand) error {
		err := l.Repair(1+rng.Uint64N(l.LastPosition().Index+1), nil)
		if errors.Is(err, ErrNoEntry) {
			return nil
		}
		return err
	})
	for seed := range uint64(2) {
		run(30+seed, func(rng *rand.Rand) error { return iterateKept(l, rng) })
		run(40+seed, func(rng *rand.Rand) error { return readRawKept(l, rng) })
	}
	run(50, func(rng *rand.Rand) error {
		offset := rng.Uint64N(l.EndOffset() + 1)
		rec, lease, err := l.Read(offset)
		defer lease.Release()
		if errors.Is(err, ErrOutOfRange) || errors.Is(err, ErrNoRecord) && !isKept(offset) {
			return nil
		}
		time.Sleep(time.Duration(rng.IntN(1000)) * time.Microsecond) // the lease must hold
		if err == nil && string(rec.Value) != keptValue(offset) {
			return fmt.Errorf("offset %d has the value %q", offset, rec.Value)
		}
		return err
	})
	wg.Wait()
	require.NoError(t, l.Close())
	require.Zero(t, disk.InUse())
}

// checkKept checks that rec can follow the offset next, and returns the offset after it.
func checkKept(rec *Record, next uint64) (uint64, error) {
	for ; next < rec.Offset; next++ {
		if isKept(next) {
			return 0, fmt.Errorf("offset %d is missing before %d", next, rec.Offset)
		}
	}
	if next != rec.Offset || string(rec.Value) != keptValue(rec.Offset) {
		return 0, fmt.Errorf("offset %d after %d has the value %q", rec.Offset, next, rec.Value)
	}
	return next + 1, nil
}

func iterateKept(l *Log, rng *rand.Rand) error {
	first := l.FirstOffset()
	next := first + rng.Uint64N(l.EndOffset()-first+1)
	it, err := l.Iterate(next)
	if errors.Is(err, ErrOutOfRange) {
		return nil
	}
	if err != nil {
		return err
	}
	defer it.Close()
	for err == nil && it.Next() {
		next, err = checkKept(it.Record(), next)
	}
	if errors.Is(it.Err(), ErrOutOfRange) {
		return err // TruncatePrefix was faster
	}
	return errors.Join(err, it.Err())
}

func readRawKept(l *Log, rng *rand.Rand) error {
	first := l.FirstOffset()
	next := first + rng.Uint64N(l.EndOffset()-first+1)
	for next < l.EndOffset() {
		raw, lease, err := l.ReadRaw(next, math.MaxUint64, 5000)
		if errors.Is(err, ErrOutOfRange) {
			return nil
		}
		if err != nil {
			return err
		}
		entries, err := newEntryReader(raw)
		for ok := err == nil; ok && err == nil; {
			var e Entry
			if e, ok, err = entries.Next(); ok && err == nil {
				next, err = checkEntry(&e, next)
			}
		}
		lease.Release()
		if err != nil {
			return err
		}
		for ; next < raw.NextOffset; next++ {
			if isKept(next) {
				return fmt.Errorf("offset %d is missing", next)
			}
		}
	}
	return nil
}

func checkEntry(e *Entry, next uint64) (uint64, error) {
	r, err := e.Records()
	for rec := (Record{}); err == nil; {
		var ok bool
		if ok, err = r.Next(&rec); !ok || err != nil {
			break
		}
		if rec.Offset >= next {
			next, err = checkKept(&rec, next)
		}
	}
	return next, err
}

// slowRemoveFS waits for a sync of the log when a segment is removed.
type slowRemoveFS struct {
	*vfs.Mem
	remove func()
}

func (f *slowRemoveFS) Remove(name string) error {
	if size, err := f.size(name); err == nil && size > MinSegmentBytes/2 && f.remove != nil {
		f.remove()
	}
	return f.Mem.Remove(name)
}

func (f *slowRemoveFS) size(name string) (int64, error) {
	g, err := f.Open(name, false)
	if err != nil {
		return 0, err
	}
	defer g.Close()
	return g.Size()
}

// syncs checks that appends and syncs are possible.
func (f *slowRemoveFS) syncs(t *testing.T, l *Log) {
	done := make(chan error)
	go func() {
		_, err := l.Append(Record{Value: []byte("x")})
		done <- errors.Join(err, l.Sync())
	}()
	select {
	case err := <-done:
		assert.NoError(t, err)
	case <-time.After(time.Minute):
		t.Error("Sync waits for the removal")
	}
}

// TestSyncWhileRemoving checks that syncs and appends do not wait until Clean has removed the old segments.
func TestSyncWhileRemoving(t *testing.T) {
	ex := manual()
	disk := &slowRemoveFS{Mem: vfs.NewMem()}
	l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes, Sync: SyncNever()})
	for i := range 200 {
		appendValue(t, l, recordValue(i))
	}
	ex.Advance(0)
	removed := 0
	disk.remove = func() {
		removed++
		disk.syncs(t, l)
	}
	s := l.Sealed()
	require.NoError(t, l.Clean(s[0].StartLogPos.Index, s[2].EndLogPos.Index, func(uint64, batch.Row, []byte) ([]byte, error) { return nil, nil }))
	require.Equal(t, 2, removed)
	disk.remove = nil
	require.NoError(t, l.Close())
	require.Zero(t, disk.InUse())
}
