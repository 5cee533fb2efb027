package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// bucketCheckTimeout limits how long the bucket can delay the start.
const bucketCheckTimeout = 10 * time.Second

// checkBucket checks that the member can use its bucket. A bucket that does not answer stops only a new data directory from starting,
// because appends never wait for the bucket.
func (m *Member) checkBucket() error {
	o := &m.opts
	b := o.Backup.Bucket
	if b == nil {
		return nil
	}
	held, unreadable := inspectDir(o.Dir) // opening the log reports the error
	isNew := unreadable == nil && held.member.Cluster == 0 && !held.entries
	founds := unreadable == nil && len(o.Conf.Nodes) == 1 && !o.Join
	ctx, cancel := context.WithTimeout(context.Background(), bucketCheckTimeout)
	defer cancel()
	err := repository.CheckAccess(ctx, b)
	if err == nil && (held.member.Cluster != 0 || founds) { // other nodes learn their cluster later
		err = repository.CheckOwner(ctx, b, repository.Cluster(held.member.Cluster))
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("no answer within %v", bucketCheckTimeout)
	}
	switch {
	case err == nil:
		return nil
	case isNew, errors.Is(err, bucket.ErrDenied), errors.Is(err, repository.ErrForeign):
		return fmt.Errorf("cannot use the bucket %s: %w", b, err)
	}
	m.logger.Warn("cannot reach the bucket; the server starts, and uploads when it can", "bucket", b.String(), "err", err)
	return nil
}

// describeBucket adds the continuous backup to a status.
func (in *instance) describeBucket(st *wire.Status) {
	o := in.member.opts.Backup
	if o.Bucket == nil {
		return
	}
	up := in.node.BackupStatus()
	st.Erasure.BackupHolds = st.Erasure.BackupHolds || up.HoldsRemoved
	st.Bucket = &wire.BucketStatus{
		Location: o.Bucket.String(), IntervalSeconds: o.Interval.Seconds(), KeepSeconds: o.Keep.Seconds(), SentBytes: up.Sent, Failures: up.Failures,
		Uploading: up.Leading, LagSeconds: up.Lag.Seconds(), EndOffset: up.Confirmed.Offset, NeedsBase: up.NeedsBase, HoldsCleaning: up.HoldsCleaning,
		Refused: up.Refused, StoredBytes: up.Stored,
	}
	if up.Err != nil {
		st.Bucket.Problem = up.Err.Error()
	}
	if up.Damage != nil {
		st.Bucket.Damage = up.Damage.Error()
	}
	if !up.OldestBase.IsZero() {
		st.Bucket.OldestBase, st.Bucket.NewestBase = up.OldestBase.UnixMilli(), up.NewestBase.UnixMilli()
	}
}
