package gather

import (
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

func TestDue(t *testing.T) {
	var ago, long = maxCallerWait / 2, time.Hour
	for _, c := range []struct {
		inFlight, expected int
		since, from        time.Duration // ago
		wait               time.Duration // 0: due
	}{
		{},
		{from: long, expected: 1},
		{from: ago},
		{from: ago, expected: 1, wait: maxCallerWait - ago},
		{from: maxCallerWait, expected: 1000},
		{since: maxLinger - ago/2, expected: 1, wait: ago / 2},
		{since: maxLinger, expected: 1},
		{inFlight: 1, from: long, wait: maxLinger},
		{inFlight: 1, from: long, since: ago, wait: maxLinger - ago},
		{inFlight: 1, from: long, since: maxLinger},
	} {
		now := time.Unix(1e6, 0)
		q := Queue{
			open:            new(entry),
			inFlight:        c.inFlight,
			expectedCallers: c.expected,
			openedAt:        now.Add(-c.since),
			expectedSince:   now.Add(-c.from),
		}
		require.Equal(t, c.wait == 0, q.openEntryIsDue(now), c)
		if c.wait > 0 {
			require.Equal(t, c.wait, q.Delay(now), c)
			require.False(t, q.openEntryIsDue(now.Add(c.wait-1)), c)
			require.True(t, q.openEntryIsDue(now.Add(c.wait)), c)
		}
	}
	require.False(t, new(Queue).openEntryIsDue(time.Now()), "there is no open entry")

	now := time.Unix(1e6, 0)
	for _, solo := range []bool{true, false} {
		q := Queue{
			open:            &entry{finishedCallers: enoughSoloCallers - 1},
			Solo:            solo,
			expectedCallers: 1,
			openedAt:        now,
			expectedSince:   now,
		}
		require.False(t, q.openEntryIsDue(now))
		q.open.finishedCallers++
		require.Equal(t, solo, q.openEntryIsDue(now))
	}
}

// A recycled entry keeps only about as much memory as a large entry needs, whichever partition the long records were
// for.
func TestRecycledEntriesAreSmall(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // so that sync.Pool returns the last entry
	value := make([]byte, maxGatheredBytes/2)
	const partitions = 200
	for long := range partitions {
		var q Queue
		for p := range partitions {
			r := []storage.Record{{}}
			if p == long {
				r[0].Value = value
			}
			q.add(&Records{Partition: uint32(p), ExpectedEnd: AnyEnd, Ordinary: r}, waiter{}, time.Now())
		}
		q.open.encode(batch.CodecNone, catalog.New(1, catalog.DefaultPolicy).Reader())
		q.open.release()
	}
	e := entryPool.Get().(*entry)
	size := cap(e.joined)
	for _, p := range e.parts[:cap(e.parts)] {
		size += cap(p.buffer)
	}
	require.Less(t, size, 10*maxPooledBytes)
}

// The size of recent entries predicts the size of the next one, but a single long record must not.
func TestBufferAfterLongRecord(t *testing.T) {
	var q Queue
	q.add(&Records{Partition: 0, ExpectedEnd: AnyEnd, Ordinary: []storage.Record{{Value: make([]byte, 10<<20)}}},
		waiter{}, time.Now())
	q.Seal()
	q.add(&Records{Partition: 0, ExpectedEnd: AnyEnd, Ordinary: []storage.Record{{}}}, waiter{}, time.Now())
	require.LessOrEqual(t, cap(q.open.parts[0].buffer), maxPooledBytes)
}

func TestTwoKindsOfRecordsNeedAnExpectedEnd(t *testing.T) {
	one := []storage.Record{{Key: []byte("k")}}
	_, err := (&Records{ExpectedEnd: AnyEnd, Ordinary: one, Control: one}).Check()
	require.ErrorIs(t, err, batch.ErrMalformed)
	_, err = (&Records{ExpectedEnd: 7, Ordinary: one, Control: one}).Check()
	require.NoError(t, err)
}
