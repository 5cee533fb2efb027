package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// bucketCheckTimeout limits how long the bucket can delay the start.
	bucketCheckTimeout = 10 * time.Second
	// BucketFile is the file in the data directory with the location of the last bucket that has passed the check.
	BucketFile = "bucket-checked"
)

var errEmptyBucket = errors.New("it is empty, although this node has used a bucket before: check --bucket, and that it is mounted")

// checkBucket checks that the member can use its bucket. Once a bucket has passed, its later failures do not prevent a start, because
// appends never wait for the bucket.
func (m *Member) checkBucket() error {
	o := &m.opts
	b := o.Backup.Bucket
	if b == nil {
		return nil
	}
	if err := checkApart(o.Dir, b); err != nil {
		return err
	}
	held, unreadable := inspectDir(o.Dir) // opening the log reports the error
	founds := unreadable == nil && len(o.Conf.Nodes) == 1 && !o.Join
	ctx, cancel := context.WithTimeout(context.Background(), bucketCheckTimeout)
	defer cancel()
	checked := make(chan error, 1)
	go func() { // ctx cannot interrupt a call to a stuck file system
		err := m.checkAccess(ctx)
		if err == nil && (held.member.Cluster != 0 || founds) { // other nodes learn their cluster later
			err = repository.CheckOwner(ctx, b, repository.Cluster(held.member.Cluster))
		}
		checked <- err
	}()
	var err error
	select {
	case err = <-checked:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err == nil {
		return nil
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("no answer within %v", bucketCheckTimeout)
	}
	if errors.Is(err, repository.ErrForeign) {
		return fmt.Errorf("cannot use the bucket %s: %w; if it has tiered records of a restored log, name it in --former-bucket", b, err)
	}
	if !m.mayStartWithoutBucket(held, err) {
		return fmt.Errorf("cannot use the bucket %s: %w", b, err)
	}
	m.logger.Warn("cannot use the bucket; the server starts, and uploads when it can", "bucket", b.String(), "err", err)
	m.bucketProblem.Store(new(err.Error()))
	return nil
}

// checkAccess writes, reads and deletes an object. It leaves an unexpectedly empty bucket untouched, because that may be the mount point of a
// share. Only the leader knows whether the cluster may use such a bucket.
func (m *Member) checkAccess(ctx context.Context) error {
	o := &m.opts.Backup
	moves := len(o.Former) > 0 && !m.bucketHasPassed()
	if m.lastBucket() != "" && !moves {
		acquired, err := repository.IsAcquired(ctx, o.Bucket)
		if !acquired {
			return cmp.Or(err, errEmptyBucket)
		}
	}
	return repository.CheckAccess(ctx, o.Bucket)
}

// checkApart returns an error if a bucket is inside the data directory. The usual repair of a node, which empties that directory, would delete it.
func checkApart(dataDir string, b bucket.Bucket) error {
	dir, isDir := b.(bucket.Dir)
	if !isDir {
		return nil
	}
	relative, err := filepath.Rel(resolvePath(dataDir), resolvePath(dir.Path))
	if err == nil && filepath.IsLocal(relative) {
		return fmt.Errorf("cannot use the bucket %s: it is inside the data directory %s, so both would be lost together; choose another disk", b, dataDir)
	}
	return nil
}

// resolvePath returns an absolute path without symbolic links. The last parts of the path need not exist.
func resolvePath(path string) string {
	path, _ = filepath.Abs(path) // without a working directory, opening the log fails
	resolved, err := filepath.EvalSymlinks(path)
	if parent := filepath.Dir(path); err != nil && parent != path {
		return filepath.Join(resolvePath(parent), filepath.Base(path))
	}
	return resolved
}

// recheckBucket repeats a failed check until it passes, or the server stops. Only this check shows whether a follower can write to the bucket.
func (in *instance) recheckBucket() {
	m, stopping := in.member, in.broker.Limits.Stopping
	for m.bucketProblem.Load() != nil && limit.Sleep(stopping, m.opts.Backup.Interval) == nil {
		if m.checkAccess(stopping) == nil {
			m.bucketProblem.Store(nil)
			m.noteBucket()
		}
	}
}

// lastBucket returns the location in BucketFile, or "".
func (m *Member) lastBucket() string {
	text, _ := os.ReadFile(filepath.Join(m.opts.Dir, BucketFile)) // a new node has no such file
	return string(text)
}

func (m *Member) bucketHasPassed() bool { return m.lastBucket() == m.opts.Backup.Bucket.String() }

// noteBucket records that the bucket has passed the check. The log must be open, because its lock protects the directory.
func (m *Member) noteBucket() {
	if m.opts.Backup.Bucket == nil || m.bucketHasPassed() {
		return
	}
	// A mistyped location must not replace the right one. But a new node that has joined during an outage must be able to restart.
	if m.bucketProblem.Load() != nil && m.lastBucket() != "" {
		return
	}
	f, err := os.Create(filepath.Join(m.opts.Dir, BucketFile))
	if err == nil {
		_, err = f.WriteString(m.opts.Backup.Bucket.String())
		err = errors.Join(err, f.Sync(), f.Close(), vfs.OS{}.SyncDir(m.opts.Dir))
	}
	if err != nil {
		m.logger.Warn("cannot note that the bucket works, so the next start needs the bucket", "err", err)
	}
}

// describeBucket adds the continuous backup and the tiered records to a status.
func (in *instance) describeBucket(st *api.Status) {
	o, topics := in.member.opts.Backup, in.node.Catalog()
	tiered, _ := topics.Objects().AllLive() // the node may not know them yet
	if o.Bucket == nil {
		if len(tiered) > 0 || topics.AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Uploads }) {
			st.Warnings = append(st.Warnings, "topics are tiered, but this node can neither read nor upload their older records: start it with --bucket")
		} else if topics.BucketState().Used() && !in.member.opts.Server.NoBucket {
			st.Warnings = append(st.Warnings, "the cluster has had a continuous backup, but this node was started without --bucket: "+
				"add the flag again, or confirm the end of the backup with --bucket none")
		}
		return
	}
	up := in.node.BackupStatus()
	if problem := in.member.bucketProblem.Load(); problem != nil && !up.Leading {
		st.Warnings = append(st.Warnings, "this node has not been able to use the bucket since its start, so it could not upload as the leader: "+*problem)
	}
	if up.FollowerErr != nil {
		st.Warnings = append(st.Warnings, fmt.Sprintf("cannot use the bucket %s: %v", o.Bucket, up.FollowerErr))
	}
	st.Erasure.BackupHolds = st.Erasure.BackupHolds || up.HoldsRemoved
	st.Bucket = &api.BucketStatus{
		Location: o.Bucket.String(), IntervalSeconds: o.Interval.Seconds(), KeepSeconds: o.Keep.Seconds(), SentBytes: up.Sent, Failures: up.Failures,
		Uploading: up.Leading, LagSeconds: up.Lag.Seconds(), EndOffset: up.Confirmed.Offset, NeedsBaseBackup: up.NeedsBaseBackup, HoldsCleaning: up.HoldsCleaning,
		Refused: up.Refused, StoredBytes: up.Stored, Problem: textOf(up.Err), Damage: textOf(up.Damage),
		ScrubbedBytes: up.Scrubbed, Differs: up.BucketsDiffer(), LogDamaged: storage.DamageIn(up.Err) != nil,
	}
	down := in.node.Downloads()
	st.Bucket.Tier = api.TierStatus{
		ReadBytes: down.Bytes, ReadFailures: down.Failures, ReadProblem: textOf(down.Err), BacklogBytes: up.Tier.Backlog, LagSeconds: up.Tier.Lag.Seconds(),
		Problem: textOf(up.Tier.Err), Copying: up.Tier.Copying, Missing: up.Tier.Missing, Damage: textOf(up.Tier.Damage),
		KeptObjects: topics.Objects().Count(), MaxObjects: catalog.MaxObjects,
	}
	st.Bucket.Tier.EndOffset, _ = topics.Objects().End()
	for _, objects := range tiered {
		st.Bucket.Tier.Objects += len(objects)
		st.Bucket.Tier.Bytes += objects.Bytes()
	}
	if up.Leading && !up.Tier.Listed && len(o.Former) > 0 { // an operator must not take the former bucket for unneeded
		st.Bucket.Tier.Copying = st.Bucket.Tier.Objects
	}
	if !up.OldestBaseBackup.IsZero() {
		st.Bucket.OldestBaseBackup, st.Bucket.NewestBaseBackup = up.OldestBaseBackup.UnixMilli(), up.NewestBaseBackup.UnixMilli()
	}
}

// textOf returns the text of an error, or "" for nil.
func textOf(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
