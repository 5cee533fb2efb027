package broker

import (
	"cmp"
	"errors"
	"time"

	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/cluster"
)

// downloads is the state of a request that reads tiered records.
type downloads struct {
	overlapped *partition.Reader // the reader for the current call of EachPartition, or nil
	leaveScan  func()            // set while the request counts as a scan
	waited     time.Duration     // for the bucket, so far
	hurried    bool              // see [partition.Reader.Hurried]
}

// uncommitted returns the reader of this request that includes open and aborted transactions.
func (c *Caller) uncommitted() partition.Reader {
	if r := c.downloads.overlapped; r != nil {
		return *r
	}
	r := c.broker.partitions.WithWaiter((*downloadWaiter)(c))
	if c.downloads.hurried {
		return r.Hurried()
	}
	return r
}

// committed returns the reader of this request for committed records.
func (c *Caller) committed() partition.Reader { return c.uncommitted().With(partition.ReadCommitted) }

// EachPartition calls do for each i from 0 to n-1, and returns the first error. If do searches tiered partitions with methods of c,
// the downloads of all calls overlap. The calls are not concurrent, but come in any order. A call in which a method has failed
// for lack of a download is repeated later, so do must overwrite its earlier result for the same i.
func (c *Caller) EachPartition(n int, do func(i int) error) error {
	outer := c.downloads.overlapped
	defer func() { c.downloads.overlapped = outer }()
	return c.uncommitted().Each(n, func(r partition.Reader, i int) error {
		c.downloads.overlapped = &r
		return do(i)
	})
}

// downloadWaiter waits for the bucket as long as the caller's client does.
type downloadWaiter Caller

// AwaitDownload implements [partition.Waiter]. The request does not count as a scan meanwhile, because a slow bucket would
// otherwise block the user's other scans, such as the status.
func (w *downloadWaiter) AwaitDownload(done <-chan struct{}, timeout time.Duration) (err error) {
	began := time.Now()
	defer func() { w.downloads.waited += time.Since(began) }()
	scanning := w.downloads.endScan()
	if err := w.await(done, timeout); err != nil || !scanning {
		return err
	}
	w.downloads.leaveScan, err = w.Meter.EnterScan()
	return err
}

// await ends early if the client has gone, the server stops, or other requests need the memory of this one.
func (w *downloadWaiter) await(done <-chan struct{}, timeout time.Duration) error {
	m := w.Meter
	if err := errors.Join(m.Account.Err(), m.BeforeWait()); err != nil {
		return err
	}
	ctx, cancel := m.Watch(w.broker.Limits.Stopping)
	defer cancel()
	m.Account.OnEviction(cancel)
	defer m.Account.OnEviction(nil)
	select {
	case <-done:
	case <-time.After(timeout):
	case <-ctx.Done():
		return cmp.Or[error](m.Account.Err(), cluster.ErrUnavailable)
	}
	return nil
}

// endScan ends the request's scan, and reports whether it had one.
func (d *downloads) endScan() bool {
	if d.leaveScan == nil {
		return false
	}
	d.leaveScan()
	d.leaveScan = nil
	return true
}
