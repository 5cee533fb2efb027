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
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// bucketCheckTimeout limits how long checking the backup bucket can delay the start of the server.
	bucketCheckTimeout = 10 * time.Second
	// BucketFile is the file in the data directory that records the location of the backup bucket that last passed the
	// startup check.
	BucketFile = "bucket-checked"
)

var errEmptyBucket = errors.New(
	"it is empty, although this node has used a bucket before: check --bucket, and that it is mounted")

// checkBucket verifies at startup that the member can access its backup bucket, and that no other cluster owns it. If
// the same bucket has passed this check before, an outage only causes a warning, because appends never wait for the
// bucket.
func (m *Member) checkBucket() error {
	o := &m.opts
	b := o.Backup.Bucket
	if b == nil {
		return nil
	}
	if err := checkOutsideDataDir(o.Dir, b); err != nil {
		return err
	}
	contents, inspectErr := inspectDir(o.Dir) // opening the log reports the error
	// A new node may be about to join the cluster that owns the bucket, unless it forms a cluster by itself.
	bootstrapsAlone := inspectErr == nil && len(o.Conf.Nodes) == 1 && !o.Join
	canCheckOwner := contents.identity.Cluster != 0 || bootstrapsAlone
	id := contents.identity.Cluster
	err := withTimeout(bucketCheckTimeout, func(ctx context.Context) error {
		if err := m.checkAccess(ctx, id); err != nil || !canCheckOwner {
			return err
		}
		if err := repository.CheckOwner(ctx, claim.RepositoryOf(b, id), repository.Cluster(id)); err != nil || id == 0 {
			return err
		}
		return m.checkNotReplaced(ctx, id)
	})
	if err == nil || errors.Is(err, ErrSuperseded) {
		return err
	}
	if errors.Is(err, repository.ErrForeign) {
		return fmt.Errorf(
			"cannot use the bucket %s: %w; if it has tiered records of a restored log, name it in --former-bucket",
			b, err)
	}
	if !m.mayStartWithoutBucket(contents, err) {
		return fmt.Errorf("cannot use the bucket %s: %w", b, err)
	}
	m.logger.Warn("cannot use the bucket; the server starts, and uploads when it can", "bucket", b.String(), "err", err)
	// The status reports the problem until a background check of the bucket succeeds.
	m.bucketProblem.Store(new(err.Error()))
	return nil
}

// withTimeout runs check, and gives up after the timeout even if check ignores its context, as a call to a stuck file
// system does.
func withTimeout(timeout time.Duration, check func(context.Context) error) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- check(ctx) }()
	select {
	case err = <-result:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("no response within %v", timeout)
	}
	return err
}

// checkAccess tests the backup bucket by writing, reading and deleting an object.
//
// A node that has used a bucket before does not expect an empty one. It may be looking at the mount point of a network
// share that is not mounted. checkAccess then writes nothing, and returns errEmptyBucket. Only the leader knows whether
// the cluster may use such a bucket.
func (m *Member) checkAccess(ctx context.Context, clusterID uint64) error {
	o := &m.opts.Backup
	// A node that is moving to a new bucket (--former-bucket) does expect it to be empty, until it has passed this
	// test.
	migrating := len(o.FormerBuckets) > 0 && !m.bucketHasPassed()
	if m.opts.lastBucket() != "" && !migrating {
		// A bucket is acquired once a cluster has reserved it for its backups.
		acquired, err := repository.IsAcquired(ctx, o.Bucket)
		if !acquired && err == nil && core.IsPromoted(clusterID) { // the bucket may have been lost with the first site
			acquired, err = repository.IsAcquired(ctx, claim.RepositoryOf(o.Bucket, clusterID))
		}
		if !acquired {
			return cmp.Or(err, errEmptyBucket)
		}
	}
	if m.opts.isRehearsal() {
		_, err := repository.IsAcquired(ctx, o.Bucket) // only reads
		return err
	}
	if err := repository.CheckAccess(ctx, o.Bucket); err != nil {
		return err
	}
	// The status must not look at the bucket itself, because a file server can hang.
	dir, isDir := o.Bucket.(bucket.Dir)
	m.bucketOnLogDisk.Store(isDir && vfs.SameDevice(dir.Path, m.opts.Dir))
	return nil
}

// checkOutsideDataDir returns an error if b is a directory inside the data directory. A node is usually repaired by
// emptying its data directory, which would then delete the backup too.
func checkOutsideDataDir(dataDir string, b bucket.Bucket) error {
	dir, isDir := b.(bucket.Dir)
	if !isDir {
		return nil
	}
	relative, err := filepath.Rel(vfs.Resolve(dataDir), vfs.Resolve(dir.Path))
	if err == nil && filepath.IsLocal(relative) {
		return fmt.Errorf("cannot use the bucket %s: it is inside the data directory %s, "+
			"so both would be lost together; choose another disk", b, dataDir)
	}
	return nil
}

// recheckBucket retries the access check of a backup bucket that failed at startup, until it passes or the server
// stops. Followers do not upload, so nothing else shows whether they can write to the bucket.
func (in *instance) recheckBucket() {
	m := in.member
	stopping := in.broker.Limits.Stopping
	for m.bucketProblem.Load() != nil && limit.Sleep(stopping, m.opts.Backup.Interval) == nil {
		if m.checkAccess(stopping, in.node.Catalog().Cluster()) == nil {
			m.bucketProblem.Store(nil)
			m.saveBucketLocation()
		}
	}
}

// lastBucket returns the location of the bucket that last passed the startup check, or "" if none is recorded.
func (o *MemberOptions) lastBucket() string {
	text, _ := os.ReadFile(filepath.Join(o.Dir, BucketFile)) // a new node has no such file
	return string(text)
}

// bucketHasPassed reports whether the configured bucket is recorded as having passed the startup check before.
func (m *Member) bucketHasPassed() bool { return m.opts.lastBucket() == m.opts.Backup.Bucket.String() }

// saveBucketLocation records the location of the backup bucket in BucketFile, unless it is already there. The server
// checks its bucket at startup, and tolerates an outage of a bucket that is recorded in this file. The log must be
// open, because its lock protects the directory.
func (m *Member) saveBucketLocation() {
	if m.opts.Backup.Bucket == nil || m.bucketHasPassed() {
		return
	}
	// After a failed check, keep the recorded location, because the new one may be mistyped. If none is recorded, write
	// it anyway: a new node that has joined during an outage of the bucket must be able to restart.
	if m.bucketProblem.Load() != nil && m.opts.lastBucket() != "" {
		return
	}
	f, err := os.Create(filepath.Join(m.opts.Dir, BucketFile))
	if err == nil {
		_, err = f.WriteString(m.opts.Backup.Bucket.String())
		err = errors.Join(err, f.Sync(), f.Close(), vfs.OS{}.SyncDir(m.opts.Dir))
	}
	if err != nil {
		m.logger.Warn("cannot record that the bucket works, so the next start will fail if the bucket is down",
			"err", err)
	}
}

// withoutBucket returns what a node lacks if it has no bucket, or "". isMeant says that the operator has ended the
// backup.
func withoutBucket(topics *catalog.Reader, isMeant bool) string {
	tiered, _ := topics.Objects().AllLive() // the node may not know them yet
	switch {
	case len(tiered) > 0 || topics.AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Uploads }):
		return "topics are tiered, but this node can neither read nor upload their older records: start it with --bucket"
	case topics.Objects().HasDirectTopics():
		return "the cluster has direct topics, but this node can neither read nor write their records: " +
			"start it with --bucket"
	case topics.BucketState().Used() && !isMeant:
		return "the cluster has had a continuous backup, but this node was started without --bucket: " +
			"add the flag again, or confirm the end of the backup with --bucket none"
	}
	return ""
}

// describeBucket adds the state of the continuous backup and of tiered storage to st, with any warnings about them.
func (in *instance) describeBucket(st *api.Status) {
	o := in.member.opts.Backup
	topics := in.node.Catalog()
	tiered, _ := topics.Objects().AllLive() // the node may not know them yet
	if o.Bucket == nil {
		if warning := withoutBucket(topics, in.member.opts.Server.NoBucket); warning != "" {
			st.Warnings = append(st.Warnings, warning)
		}
		return
	}
	o = o.For(topics)
	uploads := in.node.BackupStatus()
	if problem := in.member.bucketProblem.Load(); problem != nil && !uploads.Leading {
		st.Warnings = append(st.Warnings, "this node has not been able to use the bucket since its start, "+
			"so it could not upload as the leader ("+*problem+"): check --bucket, the credentials and the network")
	}
	if uploads.FollowerErr != nil {
		warning := fmt.Sprintf("cannot use the bucket %s: %v", o.Bucket, uploads.FollowerErr)
		if !errors.Is(uploads.FollowerErr, upload.ErrDifferentBuckets) { // that error has its own advice
			warning += "; check --bucket, the credentials and the network"
		}
		st.Warnings = append(st.Warnings, warning)
	}
	if err := in.direct.BucketLoss(); err != nil {
		st.Warnings = append(st.Warnings, fmt.Sprintf("cannot upload the records of direct topics (%v): "+
			"check the bucket, this node's permission to write to it, and the network", err))
	}
	st.Erasure.BackupRetainsFiles = st.Erasure.BackupRetainsFiles || uploads.HoldsRemoved
	st.Bucket = backupStatus(&o, in.broker.Settings, &uploads)
	st.Bucket.Damage = cmp.Or(st.Bucket.Damage, in.backups.recentDamage())
	downloads := in.node.Downloads()
	st.Bucket.Tier = api.TierStatus{
		ReadBytes:     downloads.Bytes,
		ReadFailures:  downloads.Failures,
		ReadProblem:   textOf(downloads.Err),
		BacklogBytes:  uploads.Tier.BacklogBytes,
		LagSeconds:    uploads.Tier.Lag.Seconds(),
		Problem:       textOf(uploads.Tier.Err),
		ObjectsToCopy: uploads.Tier.ObjectsToCopy,
		Missing:       uploads.Tier.Missing,
		Damage:        textOf(uploads.Tier.Damage),
		KeptObjects:   topics.Objects().Count(),
		MaxObjects:    catalog.MaxObjects,
	}
	st.Bucket.Tier.EndOffset, _ = topics.Objects().GlobalEndOffset()
	for _, objects := range tiered {
		st.Bucket.Tier.Objects += len(objects)
		st.Bucket.Tier.Bytes += objects.Bytes()
	}
	// Until the leader has listed the bucket, count all objects as still to be copied, so that the operator does not
	// conclude that the former bucket can be deleted.
	if uploads.Leading && !uploads.Tier.Listed && len(o.FormerBuckets) > 0 {
		st.Bucket.Tier.ObjectsToCopy = st.Bucket.Tier.Objects
	}
	st.Bucket.Tier.Direct = in.directStatus(&o, &uploads)
}

// directStatus returns the state of the direct topics.
func (in *instance) directStatus(o *replication.Backup, uploads *replication.BackupStatus) api.DirectStatus {
	bundles := in.direct.Bundles()
	st := api.DirectStatus{
		Topics:        len(in.node.Catalog().Objects().DirectTopics().Topics),
		Bundles:       bundles.Bundles,
		Bytes:         bundles.Bytes,
		Failures:      bundles.Failures,
		Repeats:       bundles.Repeats,
		SlowProducer:  in.direct.SlowProducer(),
		WaitingBytes:  in.broker.Limits.Direct.Taken(),
		FoldersToCopy: uploads.Direct.FoldersToCopy,
		Damage:        textOf(uploads.Direct.Damage),
		Problem:       textOf(uploads.Direct.Err),
	}
	if uploads.Leading && !uploads.Direct.Compared && len(o.FormerBuckets) > 0 && st.Topics > 0 {
		// Otherwise, the operator might conclude that the former bucket can be deleted.
		st.FoldersToCopy = max(st.FoldersToCopy, 1)
	}
	return st
}

// backupStatus converts the settings and the progress of the continuous backup to the status that clients get.
func backupStatus(o *replication.Backup, values settings.Values, uploads *replication.BackupStatus) *api.BucketStatus {
	st := &api.BucketStatus{
		Location:        o.Bucket.String(),
		IntervalSeconds: values.Duration(settings.BucketInterval).Seconds(),
		KeepSeconds:     values.Duration(settings.BucketKeep).Seconds(),
		SentBytes:       uploads.SentBytes,
		Failures:        uploads.Failures,
		Uploading:       uploads.Leading,
		LagSeconds:      uploads.Lag.Seconds(),
		EndOffset:       uploads.RestorableEnd.Offset,
		NeedsBaseBackup: uploads.NeedsBaseBackup,
		DelaysCleaning:  uploads.BlocksCleaner,
		Refused:         uploads.NeedsOperator,
		StoredBytes:     uploads.StoredBytes,
		Problem:         textOf(uploads.Err),
		Damage:          textOf(uploads.Damage),
		ScrubbedBytes:   uploads.ScrubbedBytes,
		Differs:         uploads.BucketsDiffer(),
		LogDamaged:      storage.DamageIn(uploads.Err) != nil,
	}
	st.OldestBaseBackup = uploads.OldestBaseBackup.UTC()
	st.NewestBaseBackup = uploads.NewestBaseBackup.UTC()
	return st
}

// textOf returns the text of an error, or "" for nil.
func textOf(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
