package storage

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// changingLog is a log whose segments and summaries change all the time. Each batch has one record, and its timestamp
// is its offset plus 1. Cleaning keeps the batches whose offset is a multiple of 3.
type changingLog struct {
	*Log
	// A partition has the offsets before its end, which are committed. Retention may have removed those before its
	// start.
	starts, ends [5]atomic.Uint64
	history      [][5]uint64 // the ends after each committed entry
	term         uint64
}

func changingValue(partition uint32, offset uint64) string {
	return fmt.Sprintf("%d/%d%s", partition, offset, strings.Repeat(".", 2500))
}

// write appends an entry, which a later leader may replace. Higher partitions get fewer batches.
func (l *changingLog) write(r *rand.Rand, ends *[5]uint64, value func(uint32, uint64) string) error {
	var parts []part
	for p := range uint32(len(ends)) {
		for r.IntN(2<<p) == 0 && len(parts) < 4 || p == 0 && len(parts) == 0 {
			parts = append(parts, part{p, ends[p], []string{value(p, ends[p])}})
			ends[p]++
		}
	}
	return l.WriteEntries(NewEntry(l.LastPosition().Index+1, l.term, KindBatches, batchesBody(parts...)))
}

// grow commits an entry. Sometimes it first writes others, and truncates them.
func (l *changingLog) grow(r *rand.Rand, summarize func()) error {
	last := uint64(len(l.history) - 1)
	if ends := l.history[last]; r.IntN(12) == 0 {
		for range 1 + r.IntN(12) {
			if err := l.write(r, &ends, func(uint32, uint64) string { return strings.Repeat("lost", 700) }); err != nil {
				return err
			}
		}
		summarize()
		if err := l.TruncateSuffix(last); err != nil {
			return err
		}
		l.term++
	}
	ends := l.history[last]
	if err := errors.Join(l.write(r, &ends, changingValue), l.Commit(last+1)); err != nil {
		return err
	}
	l.history = append(l.history, ends)
	for p := range ends {
		l.ends[p].Store(ends[p])
	}
	if last%50 > 0 || last < 150 {
		return nil
	}
	for p, start := range l.history[last-150] {
		l.starts[p].Store(start)
	}
	return l.TruncatePrefix(last - 149)
}

// maintain cleans some segments, or builds an index again.
func (l *changingLog) maintain(r *rand.Rand) error {
	committed := l.EndOffset()
	sealed := slices.DeleteFunc(l.Sealed(), func(s Segment) bool { return s.EndLogPos.Offset > committed })
	if len(sealed) < 10 {
		return nil
	}
	i := r.IntN(len(sealed) - 2)
	var err error
	if r.IntN(3) == 0 {
		err = l.Repair(sealed[i].EndLogPos.Index, nil)
	} else {
		err = l.Clean(sealed[i].StartLogPos.Index, sealed[i+r.IntN(3)].EndLogPos.Index, func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
			if row.Offset%3 > 0 {
				return nil, nil
			}
			return body, nil
		})
	}
	if errors.Is(err, ErrNotSealed) || errors.As(err, new(*IndexError)) {
		return nil // retention was faster
	}
	return err
}

// check reads a partition from some offset on, in each way.
func (l *changingLog) check(r *rand.Rand) error {
	p := uint32(r.IntN(len(l.ends)))
	start, end := l.starts[p].Load(), l.ends[p].Load()
	if start >= end {
		return nil
	}
	from := start + r.Uint64N(end-start)
	skips := func(from, to uint64) bool { return (max(from, l.starts[p].Load())+2)/3*3 < min(to, end) }
	batches, lease, err := l.ReadPartition(nil, p, from, end, Limit{Bytes: r.IntN(10_000)})
	defer lease.Release()
	if err != nil || len(batches) == 0 && skips(from, end) {
		return fmt.Errorf("no batch of partition %d from %d to %d: %w", p, from, end, err)
	}
	next := from
	for _, b := range batches {
		if b.Offset < next || skips(next, b.Offset) || !strings.Contains(string(b.Body), changingValue(p, b.Offset)) {
			return fmt.Errorf("offset %d of partition %d: got %d, %.100q", next, p, b.Offset, b.Body)
		}
		next = b.Offset + 1
	}
	offset, found, err := l.FindTimeInPartition(p, start, int64(from)+1)
	if err != nil || found && (offset < from || skips(from, offset)) || !found && skips(from, end) {
		return fmt.Errorf("time %d in partition %d: got %d, %t: %w", from+1, p, offset, found, err)
	}
	if offset, err = l.StartForSize(p, end, math.MaxInt64); err != nil || skips(0, offset) {
		return fmt.Errorf("start of partition %d: got %d: %w", p, offset, err)
	}
	return nil
}

// backUp copies a snapshot, and verifies both logs.
func (l *changingLog) backUp(t *testing.T) error {
	snap, err := l.Snapshot(sameData)
	if err != nil {
		return err
	}
	defer snap.Release()
	report, err := l.Verify(t.Context(), nil)
	if err != nil || len(report.Damage) > 0 {
		return fmt.Errorf("verify: %v: %w", report.Damage, err)
	}
	disk, err := copySnapshot(snap)
	if err != nil {
		return err
	}
	c, err := openCopy(disk)
	if err != nil {
		return err
	}
	defer c.Close()
	if report, err = c.Verify(t.Context(), nil); err != nil || len(report.Damage) > 0 || c.EndOffset() != snap.EndOffset() {
		return fmt.Errorf("verify the copy: %v: %w", report.Damage, err)
	}
	return nil
}

// TestReadsDuringAllChanges uses real files, so that a read of unmapped memory fails.
func TestReadsDuringAllChanges(t *testing.T) {
	dir, ex := t.TempDir(), manual()
	l := &changingLog{history: make([][5]uint64, 1), term: 1}
	summarize := func() { ex.Advance(2 * summarizeAfter) }
	for range 3 {
		l.Log = open(t, dir, Options{FS: vfs.OS{}, Executor: ex, ManualCommit: true, Sync: SyncNever(), SegmentBytes: MinSegmentBytes,
			IndexInterval: 256, MappedSegments: 1, summarySizes: tinySummaries})
		require.NoError(t, l.Commit(l.LastPosition().Index))
		var stop atomic.Bool
		var all sync.WaitGroup
		repeat := func(do func(*rand.Rand) error) {
			all.Go(func() {
				for r := rand.New(rand.NewPCG(rand.Uint64(), 0)); !stop.Load(); runtime.Gosched() {
					if err := do(r); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		repeat(l.check)
		repeat(l.check)
		repeat(l.maintain)
		repeat(func(*rand.Rand) error { return l.backUp(t) })
		repeat(func(*rand.Rand) error { summarize(); return nil })
		r := rand.New(rand.NewPCG(rand.Uint64(), 0))
		for i := 0; i < 100 && !t.Failed(); i++ {
			if err := l.grow(r, summarize); err != nil {
				t.Error(err)
			}
		}
		stop.Store(true)
		all.Wait()
		require.NoError(t, l.Close())
		require.Zero(t, l.mapped.count.Load())
		if t.Failed() {
			return
		}
	}
}
