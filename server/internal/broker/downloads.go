package broker

import (
	"cmp"
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/slow"
)

// downloads is the state of a request that may have to download records from tiered storage.
type downloads struct {
	parallelReader  *partition.Reader // the reader for the current call of EachPartition, or nil
	releaseScanSlot func()            // releases the request's slot from EnterScan; nil if it holds none
	waited          time.Duration     // total time spent waiting for downloads
	waitBriefly     bool              // wait only briefly for a download
}

// uncommittedReader returns a read_uncommitted partition reader, which includes open and aborted transactions.
func (c *Caller) uncommittedReader() partition.Reader {
	// Inside EachPartition, use that call's reader, which runs downloads from tiered storage in parallel.
	if r := c.downloads.parallelReader; r != nil {
		return *r
	}
	r := c.broker.partitions.WithWaiter((*downloadWaiter)(c))
	if c.downloads.waitBriefly {
		// This request has other records to deliver, so it waits only briefly for a download.
		return r.WithBriefWait()
	}
	return r
}

// committedReader returns a read_committed partition reader for this request.
func (c *Caller) committedReader() partition.Reader {
	return c.uncommittedReader().With(partition.ReadCommitted)
}

// EachPartition calls do for each i from 0 to n-1, and returns the first error. A call that reads through c may need a
// download from tiered storage. A plain loop would wait for each download in turn; here they run in parallel.
//
// The calls themselves are sequential, but in any order. A call that fails because its download is not ready is
// repeated later, so do must overwrite its earlier result for the same i.
func (c *Caller) EachPartition(n int, do func(i int) error) error {
	// Reads through c use the reader in c.downloads.parallelReader. Restore it afterwards, because calls can be nested.
	outer := c.downloads.parallelReader
	defer func() { c.downloads.parallelReader = outer }()
	return c.uncommittedReader().Each(n, func(r partition.Reader, i int) error {
		c.downloads.parallelReader = &r
		return do(i)
	})
}

// downloadWaiter is a [Caller] acting as a [partition.Waiter]: it waits for downloads from tiered storage, and gives up
// when the client disconnects.
type downloadWaiter Caller

// AwaitDownload waits until a download from tiered storage is done, or the timeout passes. It implements
// [partition.Waiter].
func (w *downloadWaiter) AwaitDownload(done <-chan struct{}, timeout time.Duration) (err error) {
	began := time.Now()
	defer func() { w.downloads.waited += time.Since(began) }()
	// Each user may run only a few slow requests ("scans") at a time. Give up this request's slot during the wait, and
	// take one again afterwards, so that a slow bucket does not block the user's other requests.
	heldSlot := w.downloads.endScan()
	if err := w.await(done, timeout); err != nil || !heldSlot {
		return err
	}
	w.downloads.releaseScanSlot, err = w.Meter.EnterScan()
	return err
}

// await waits until done is closed or the timeout passes. It fails early if the client disconnects, the server stops,
// or other requests need this request's memory.
func (w *downloadWaiter) await(done <-chan struct{}, timeout time.Duration) error {
	m := w.Meter
	if err := errors.Join(m.Account.Err(), m.BeforeWait()); err != nil {
		return err
	}
	ctx, cancel := m.Watch(w.broker.Limits.Stopping)
	defer cancel()
	m.Account.OnEviction(cancel)
	defer m.Account.OnEviction(nil)
	defer m.Timer.Begin(slow.Bucket).End()
	select {
	case <-done:
	case <-time.After(timeout):
	case <-ctx.Done():
		return cmp.Or[error](m.Account.Err(), cluster.ErrUnavailable)
	}
	return nil
}

// endScan releases the request's slot among its user's slow requests ([limit.MaxScans]), and reports whether it held
// one.
func (d *downloads) endScan() bool {
	if d.releaseScanSlot == nil {
		return false
	}
	d.releaseScanSlot()
	d.releaseScanSlot = nil
	return true
}

// LocateRemovals is [partition.Reader.LocateRemovals], within the limits of a caller's request. It checks no
// permission.
func (b *Broker) LocateRemovals(c *Caller, starts []catalog.Start) {
	c.committedReader().LocateRemovals(starts)
}
