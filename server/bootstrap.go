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

// This file keeps a node whose data directory is empty, for example after a disk was replaced, from bootstrapping a new
// cluster in place of an existing one. See docs/internals/bootstrap.md.

// bootstrapRetry is how long a new node waits before it tries again to check that no earlier cluster has used its
// backup bucket.
const bootstrapRetry = time.Second

var (
	// ErrSuperseded means that another node has shown that this member's log is not the current history of its cluster,
	// for example because the member lost its disk and bootstrapped a second cluster. The member stops, and refuses to
	// start until [Rejoin] or [StaySeparate] is called.
	ErrSuperseded = cluster.ErrSuperseded
	// ErrNoRefusal is returned by [Rejoin] and [StaySeparate] if the data directory records no conflict with an earlier
	// cluster that they could resolve.
	ErrNoRefusal = errors.New(
		"the directory has no conflict with an earlier cluster for this command to resolve, so nothing was changed; " +
			"if a standby was promoted, start the server once, so that it learns of that")
)

// bootstrapFiles names the files in the data directory in which a node records the peers that it has seen and any
// conflict with an earlier cluster, together with the temporary versions of both files.
var bootstrapFiles = []string{
	cluster.PeersFile, cluster.PeersFile + cluster.PartSuffix,
	cluster.SupersededFile, cluster.SupersededFile + cluster.PartSuffix,
}

// bootstrapsAlone reports whether the member would start a new cluster in an empty directory without asking any other
// node.
func (o *MemberOptions) bootstrapsAlone() bool { return !o.Join && len(o.Conf.Nodes) <= 1 }

// mayStartWithoutBucket reports whether the server may start although the startup check of its backup bucket has
// failed with checkErr. contents describes the data directory.
func (m *Member) mayStartWithoutBucket(contents dirContents, checkErr error) bool {
	if !contents.identity.Member && !contents.hasEntries {
		// The node is empty, perhaps because it has lost its disk. Only the bucket can show that a cluster already
		// exists, so the node must not form a new one alone. A node that joins others, or forms a cluster with them,
		// may start, because it waits for the bucket later.
		return !m.opts.bootstrapsAlone()
	}
	// An existing node may start if the same bucket has worked before, or is reachable but empty.
	return m.bucketHasPassed() || errors.Is(checkErr, errEmptyBucket)
}

// suggestJoin adds the advice to use --join to err, if the data directory is empty and err says that the bucket belongs
// to another cluster. This is the error that a node gets after losing its disk.
func (m *Member) suggestJoin(err error) error {
	if contents, _ := inspectDir(m.opts.Dir); contents.hasEntries || !errors.Is(err, repository.ErrForeign) {
		return err
	}
	return fmt.Errorf(
		"%w; if this server is a member of a running cluster and has lost its disk, start it with --join <id>", err)
}

// holdBootstrap keeps a new node of a multi-node configuration from taking part in forming a new cluster, until
// awaitUnusedBucket has checked that its backup bucket does not belong to an earlier one.
func (in *instance) holdBootstrap(identity core.Identity) {
	o := &in.member.opts
	isNewNode := !identity.Member
	if o.Backup.Bucket != nil && isNewNode && len(o.Conf.Nodes) > 1 {
		in.cluster.HoldBootstrap("it is checking that no earlier cluster has used its bucket")
	}
}

// awaitUnusedBucket polls the backup bucket of a new node, and allows the node to bootstrap a cluster once it is
// certain that no earlier cluster has used the bucket. It returns without allowing the bootstrap if the bucket is in
// use, the node has joined a cluster, or the server stops.
func (in *instance) awaitUnusedBucket() {
	if in.cluster.MayBootstrap() {
		return
	}
	o := &in.member.opts
	stopping := in.broker.Limits.Stopping
	location := o.Backup.Bucket.String()
	// The data directory records a bucket that was found to be in use, so that the finding survives a restart.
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
		in.cluster.HoldBootstrap(fmt.Sprintf("it cannot check whether an earlier cluster has used the bucket %s: %v",
			location, err))
		if limit.Sleep(stopping, bootstrapRetry) != nil || in.cluster.Leader() != 0 {
			return
		}
	}
	reason := fmt.Sprintf("the bucket %s has the backup of an earlier cluster. "+
		"The node joins that cluster if a member still runs. Otherwise, "+
		"mount the data volumes, or run \"zue-server restore\" with an empty directory. For a new cluster, "+
		"choose another prefix. If this one has no folder cluster-<id> of a promoted standby, "+
		"you can also empty it, and run \"zue-server stay-separate %s\"", location, o.Dir)
	in.cluster.HoldBootstrap(reason)
	in.member.logger.Warn("this node does not start a new cluster, because "+reason, "node", o.Self)
}

// checkUnused returns nil if the bucket is accessible and belongs to no cluster.
func checkUnused(ctx context.Context, b bucket.Bucket) error {
	ctx, cancel := context.WithTimeout(ctx, bucketCheckTimeout)
	defer cancel()
	// Cluster id 0 owns no bucket, so any owner causes an error.
	if err := repository.CheckOwner(ctx, b, 0); err != nil {
		return err
	}
	return repository.CheckAccess(ctx, b)
}

// Rejoin repairs the data directory of a stopped member whose log conflicts with an earlier cluster ([ErrSuperseded]),
// by giving up that log. It moves the log to a subdirectory, whose path it returns. At its next start, the member joins
// the earlier cluster with an empty log.
func Rejoin(dir string) (old string, err error) {
	// First finish any replacement of the log that a crash has interrupted.
	if _, err := rebuild.Resume(vfs.OS{}, dir); err != nil {
		return "", err
	}
	conflict, err := cluster.ReadRefusal(dir)
	if err != nil {
		return "", err
	}
	if conflict == nil {
		return "", fmt.Errorf("%s: %w", dir, ErrNoRefusal)
	}
	old = rebuild.OldPath(vfs.OS{}, dir, "superseded", time.Now())
	err = rebuild.Swap(vfs.OS{}, dir, old, func(stagingDir string) error {
		earlierIdentity := core.MemberOf(conflict.Cluster, conflict.Node)
		if err := createEmptyLog(dir, stagingDir, earlierIdentity); err != nil {
			return err
		}
		// Swap installs the staged files together. So this empty file erases the saved conflict in the same step in
		// which the empty log replaces the old one.
		return rebuild.CreateMarker(vfs.OS{}, filepath.Join(stagingDir, cluster.SupersededFile))
	})
	if err != nil {
		return "", fmt.Errorf("move the log to %s: %w", old, err)
	}
	return old, removeRefusal(dir)
}

// StaySeparate lets a stopped member whose log conflicts with an earlier cluster ([ErrSuperseded]) keep its log and
// continue as a separate cluster. From then on, nodes of other clusters can no longer make it stop.
//
// On a new node that has found an earlier cluster's backup in its bucket, StaySeparate instead clears that finding, so
// that the node checks the bucket again.
func StaySeparate(dir string) error {
	lock, err := vfs.OS{}.Lock(filepath.Join(dir, "lock"), false)
	if err != nil {
		return err
	}
	defer lock.Close() // it has no data
	contents, err := inspectDir(dir)
	if err != nil {
		return err
	}
	conflict, err := cluster.ReadRefusal(dir)
	isNewNode := !contents.identity.Member
	switch {
	case err != nil:
		return err
	case conflict == nil && isNewNode && cluster.ReadSeen(dir).UsedBucket != "":
		// Saving an empty record clears the finding about the bucket.
		return cluster.Seen{}.Save(dir)
	case conflict == nil:
		return fmt.Errorf("%s: %w", dir, ErrNoRefusal)
	case conflict.Cluster == contents.identity.Cluster:
		return fmt.Errorf(
			"the log in %s has the id of the running cluster, so nodes and clients would confuse the two: "+
				"give it a new id with \"zue-server restore %s <new_data_dir>\"", dir, dir)
	}
	decision := cluster.Seen{Cluster: contents.identity.Cluster, Separate: true}
	if conflict.Promotion != nil {
		decision.IgnoredPromotion = conflict.Cluster
	}
	if err := decision.Save(dir); err != nil {
		return err
	}
	return removeRefusal(dir)
}

// removeRefusal durably deletes the file that marks the log in dir as superseded, so that the server can start again.
func removeRefusal(dir string) error {
	if err := os.Remove(filepath.Join(dir, cluster.SupersededFile)); err != nil {
		return err
	}
	return vfs.OS{}.SyncDir(dir)
}
