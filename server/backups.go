package server

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// listingLifetime is how long a listing of the bucket is reused, because each request to the bucket costs money.
	listingLifetime = 10 * time.Second
	// listingTimeout limits a listing of the bucket, including the wait for an earlier listing.
	listingTimeout = time.Minute
	// damageLifetime is how long the status reports damage that a listing has shown, and that may have been repaired.
	damageLifetime = 10 * time.Minute
	// listedBackupMemory is the approximate memory, in bytes, for one element of a list in [api.Backups].
	listedBackupMemory = 512
)

// backupLister lists a node's bucket for clients, one listing at a time.
type backupLister struct {
	// published is the last successful listing, for readers that must not wait for the next one.
	published atomic.Pointer[api.Backups]

	busy chan struct{} // has an element during a listing, and guards the fields below

	last     api.Backups
	lastErr  error
	listedAt time.Time
}

// listBackups handles [api.ListBackups]. It is here because the broker does not know the bucket.
func (in *instance) listBackups(c *broker.Caller, _ api.None) (api.Backups, error) {
	if err := c.CheckMonitor(); err != nil {
		return api.Backups{}, err
	}
	options := in.member.opts.Backup
	if options.Bucket == nil {
		return describeBackups(new(repository.Contents), nil, ""), nil
	}
	ctx, cancel := context.WithTimeout(in.broker.Limits.Stopping, listingTimeout)
	defer cancel()
	backups, err := in.backups.list(ctx, options.For(in.node.Catalog()).Bucket)
	if err != nil {
		return backups, errcode.New(errcode.Overloaded, "cannot list the bucket %s: %v", options.Bucket, err)
	}
	elements := len(backups.RestoreWindows) + len(backups.BaseBackups) + len(backups.Problems)
	return backups, c.Meter.Take(elements * listedBackupMemory)
}

// list returns a recent listing of b. The caller must not modify its slices.
func (l *backupLister) list(ctx context.Context, b bucket.Bucket) (api.Backups, error) {
	select {
	case l.busy <- struct{}{}:
		defer func() { <-l.busy }()
	case <-ctx.Done():
		return api.Backups{}, ctx.Err()
	}
	if time.Since(l.listedAt) < listingLifetime {
		return l.last, l.lastErr
	}
	contents, err := repository.List(ctx, b, repository.Transfer{Parallel: 4})
	l.last, l.lastErr, l.listedAt = api.Backups{}, err, time.Now()
	if err == nil {
		l.last = describeBackups(contents, contents.Problems(), b.String())
		l.published.Store(new(l.last))
	}
	return l.last, l.lastErr
}

// recentDamage returns the first problem of a recent listing, or "". The uploader may not notice it for hours.
func (l *backupLister) recentDamage() string {
	listing := l.published.Load()
	if listing == nil || len(listing.Problems) == 0 || time.Since(listing.Listed) > damageLifetime {
		return ""
	}
	return listing.Problems[0]
}

// describeBackups converts the listing of the bucket at a location to the form of the API.
func describeBackups(c *repository.Contents, problems []error, location string) api.Backups {
	backups := api.Backups{
		Location: location, Listed: time.Now().UTC(),
		RestoreWindows: []api.RestoreWindow{}, BaseBackups: []api.BaseBackup{}, Problems: []string{},
	}
	if owner := c.Owner(); owner != 0 {
		backups.Cluster = owner.String()
	}
	for _, r := range newest(c.Ranges()) {
		window := api.RestoreWindow{From: r.BaseBackups[0].Time.UTC(), Until: r.Until.UTC()}
		backups.RestoreWindows = append(backups.RestoreWindows, window)
	}
	for _, base := range newest(c.BaseBackups) {
		backups.BaseBackups = append(backups.BaseBackups,
			api.BaseBackup{Name: base.Name, Time: base.Time.UTC(), Bytes: base.Size(), Damaged: base.Err != nil})
	}
	for _, problem := range newest(problems) {
		backups.Problems = append(backups.Problems, errcode.Shorten(problem.Error()))
	}
	return backups
}

// newest returns the end of a list, as far as it fits into [api.Backups].
func newest[T any](list []T) []T { return list[max(len(list)-api.MaxListedBackups, 0):] }
