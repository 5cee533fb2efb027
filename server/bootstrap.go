package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// This file keeps an empty directory from replacing an earlier cluster: see docs/internals/bootstrap.md.

// bootstrapRetry is the time between two attempts of a new node to find out whether its bucket is unused.
const bootstrapRetry = time.Second

var (
	// ErrSuperseded is wrapped by the error of a member that has learned from another node that it has lost its cluster's log, and
	// has started a second history. The member does not start again until [Rejoin] or [StaySeparate] is called.
	ErrSuperseded = cluster.ErrSuperseded
	// ErrNoRefusal says that [Rejoin] or [StaySeparate] has found nothing to resolve.
	ErrNoRefusal = errors.New("the directory has no refusal that this command resolves, so nothing was changed")
)

// bootstrapFiles are the files in the data directory that remember earlier clusters.
var bootstrapFiles = []string{
	cluster.PeersFile, cluster.PeersFile + cluster.PartSuffix, cluster.SupersededFile, cluster.SupersededFile + cluster.PartSuffix,
}

// bootstrapsAlone reports whether the member would start a new cluster in an empty directory without asking any other node.
func (o *MemberOptions) bootstrapsAlone() bool { return !o.Join && len(o.Conf.Nodes) <= 1 }

// mayStartWithoutBucket reports whether the member may start although its bucket does not work. A new node may if it needs other
// nodes, because it either joins their cluster, or waits for the bucket before it bootstraps.
func (m *Member) mayStartWithoutBucket(held dirContents, problem error) bool {
	if !held.member.Member && !held.entries {
		return !m.opts.bootstrapsAlone()
	}
	return m.bucketHasPassed() || errors.Is(problem, errEmptyBucket)
}

// suggestJoin adds the way back into a running cluster to the error of a new single server whose bucket is in use.
func (m *Member) suggestJoin(err error) error {
	if held, _ := inspectDir(m.opts.Dir); held.entries || !errors.Is(err, repository.ErrForeign) {
		return err
	}
	return fmt.Errorf("%w; if this server is a member of a running cluster and has lost its disk, start it with --join <id>", err)
}

// holdBootstrap keeps a new node of a cluster.conf from bootstrapping until awaitUnusedBucket has checked its bucket.
func (in *instance) holdBootstrap(identity core.Identity) {
	if o := &in.member.opts; o.Backup.Bucket != nil && !identity.Member && len(o.Conf.Nodes) > 1 {
		in.cluster.HoldBootstrap("it is checking that no earlier cluster has used its bucket")
	}
}

// awaitUnusedBucket allows the bootstrap as soon as the bucket is known to be unused. It also returns when the bucket turns out to be
// in use, when the node has joined a cluster, and when the server stops.
func (in *instance) awaitUnusedBucket() {
	if in.cluster.MayBootstrap() {
		return
	}
	o, stopping := &in.member.opts, in.broker.Limits.Stopping
	location := o.Backup.Bucket.String()
	for cluster.ReadSeen(o.Dir).UsedBucket != location {
		err := checkUnused(stopping, o.Backup.Bucket)
		if err == nil {
			in.cluster.AllowBootstrap()
			return
		}
		if errors.Is(err, repository.ErrForeign) {
			in.cluster.RememberUsedBucket(location)
			break
		}
		in.cluster.HoldBootstrap(fmt.Sprintf("it cannot check whether an earlier cluster has used the bucket %s: %v", location, err))
		if limit.Sleep(stopping, bootstrapRetry) != nil || in.cluster.Leader() != 0 {
			return
		}
	}
	reason := fmt.Sprintf("the bucket %s has the backup of an earlier cluster. The node joins that cluster if a member still runs. Otherwise, "+
		"mount the data volumes, or run \"zue-server restore\" with an empty directory. For a new cluster, choose another prefix, "+
		"or empty this one and run \"zue-server stay-separate %s\"", location, o.Dir)
	in.cluster.HoldBootstrap(reason)
	in.member.logger.Warn("this node does not start a new cluster, because "+reason, "node", o.Self)
}

// checkUnused returns nil if a bucket works, and belongs to no cluster.
func checkUnused(ctx context.Context, b bucket.Bucket) error {
	ctx, cancel := context.WithTimeout(ctx, bucketCheckTimeout)
	defer cancel()
	if err := repository.CheckOwner(ctx, b, 0); err != nil {
		return err
	}
	return repository.CheckAccess(ctx, b)
}

// Rejoin resolves [ErrSuperseded] in favour of the earlier cluster. It moves the log of a stopped member to a subdirectory, whose path
// it returns. At its next start, the member joins that cluster with an empty log.
func Rejoin(dir string) (old string, err error) {
	if _, err := rebuild.Resume(vfs.OS{}, dir); err != nil {
		return "", err
	}
	refusal, err := cluster.ReadRefusal(dir)
	if err != nil {
		return "", err
	}
	if refusal == nil {
		return "", fmt.Errorf("%s: %w", dir, ErrNoRefusal)
	}
	old = rebuild.OldPath(vfs.OS{}, dir, "superseded", time.Now())
	err = rebuild.Swap(vfs.OS{}, dir, old, func(part string) error {
		if err := createEmptyLog(dir, part, core.MemberOf(refusal.Cluster, refusal.Node)); err != nil {
			return err
		}
		// The empty file replaces the refusal in the same step in which the empty log replaces the refused one.
		return rebuild.CreateMarker(vfs.OS{}, filepath.Join(part, cluster.SupersededFile))
	})
	if err != nil {
		return "", fmt.Errorf("move the log to %s: %w", old, err)
	}
	return old, removeRefusal(dir)
}

// StaySeparate resolves [ErrSuperseded] in favour of the stopped member's own cluster, which other clusters then no longer stop.
// It also makes a new node forget that it has found an earlier cluster in its bucket, so that it checks the bucket again.
func StaySeparate(dir string) error {
	lock, err := vfs.OS{}.Lock(filepath.Join(dir, "lock"), false)
	if err != nil {
		return err
	}
	defer lock.Close() // it has no data
	held, err := inspectDir(dir)
	if err != nil {
		return err
	}
	refusal, err := cluster.ReadRefusal(dir)
	switch {
	case err != nil:
		return err
	case refusal == nil && !held.member.Member && cluster.ReadSeen(dir).UsedBucket != "":
		return cluster.Seen{}.Save(dir)
	case refusal == nil:
		return fmt.Errorf("%s: %w", dir, ErrNoRefusal)
	case refusal.Cluster == held.member.Cluster:
		return fmt.Errorf("the log in %s has the id of the running cluster, so nodes and clients would confuse the two: "+
			"give it a new id with \"zue-server restore %s <new_data_dir>\"", dir, dir)
	}
	decision := cluster.Seen{Cluster: held.member.Cluster, Separate: true}
	if err := decision.Save(dir); err != nil {
		return err
	}
	return removeRefusal(dir)
}

func removeRefusal(dir string) error {
	if err := os.Remove(filepath.Join(dir, cluster.SupersededFile)); err != nil {
		return err
	}
	return vfs.OS{}.SyncDir(dir)
}
