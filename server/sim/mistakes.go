package sim

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/claim"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage/repository"
)

// This file simulates an operator's mistakes with the bucket. Zue detects them through claims: small objects with which
// a leader declares that its cluster writes to the bucket. The file checks the rules of docs/internals/claims.md.

// mistakePlan has the mean time between simulated operator mistakes with the bucket, for each kind. 0 means never.
type mistakePlan struct {
	otherBuckets time.Duration // some nodes have a directory of their own for a while
	unmounts     time.Duration // the bucket is empty for all nodes for a while
	blips        time.Duration // the same, but always for a moment
	clones       time.Duration // a copy of the cluster starts with the same prefix
	strayObjects time.Duration // someone puts a tiered object into the bucket that the log has never known
}

// mistakeState tracks the effects of simulated operator mistakes on one cluster's bucket.
type mistakeState struct {
	// cloned is set while a clone of the cluster has announced itself as a second writer of the bucket, until the
	// operator resolves the conflict. everCloned stays set afterwards.
	cloned, everCloned bool
	// cloneAppearedAt is when the clone appeared, or 0. From then on, the leader must not delete objects or complete
	// base backups.
	cloneAppearedAt time.Duration
	// claimPending makes the operator run "cluster claim-bucket" until it succeeds.
	claimPending bool
	// fewestVoters has the least number of voters that the leader of each term has had while it tiered records.
	fewestVoters map[uint64]int
	// termBegan has the time at which the first entry of each term was committed.
	termBegan map[uint64]time.Duration
}

// mount simulates a bucket on a network file system. While it is unmounted, the node sees a local directory instead.
type mount struct {
	local       store         // the directory that the node sees in place of the bucket; nil: it sees the bucket
	unmountedAt time.Duration // when it has last seen the bucket
}

// mounted reports whether the node sees the real bucket, rather than the local directory under its mount point.
func (m mount) mounted() bool { return m.local == nil }

// strayKeys is the key prefix of the fake tiered objects that the simulator puts into the bucket to test garbage
// collection. 4294967295 (MaxUint32) is a partition number that never exists.
const strayKeys = "tier/4294967295/"

// drawMistakePlan enables each kind of operator mistake in one run of four, with a mean interval of 12 seconds.
func (w *world) drawMistakePlan() mistakePlan {
	r := w.random("plan of the mistakes")
	mean := func() time.Duration { return pick(r, 0, 0, 0, 12*time.Second) }
	return mistakePlan{
		otherBuckets: mean(), unmounts: mean(), clones: mean(), strayObjects: mean(),
		blips: mean() / 12, // once a second, because few of them hit a request
	}
}

// scheduleMistakes starts the recurring operator mistakes: unmounted buckets, cloned clusters and stray objects.
func (b *bucketService) scheduleMistakes() {
	// For a while, most nodes see an empty directory instead of the bucket. At least one still sees the real bucket.
	b.every("other buckets", b.otherBuckets, func(rng *stream) {
		spared := rng.node()
		duration := rng.between(0, 15*time.Second)
		if leader, _, ok := b.leader(); ok && rng.faultOneIn(2) {
			spared = leader
		}
		for _, n := range b.nodes {
			if n != spared && !rng.faultOneIn(4) {
				n.unmount(duration)
			}
		}
	})
	// For a while, all nodes see an empty directory instead of the bucket.
	b.every("unmounts", b.unmounts, func(rng *stream) {
		duration := rng.between(0, pick(rng, 100*time.Millisecond, 15*time.Second))
		for _, n := range b.nodes {
			n.unmount(duration)
		}
	})
	b.every("blips", b.blips, func(rng *stream) {
		duration := rng.between(0, 50*time.Millisecond)
		for _, n := range b.nodes {
			n.unmount(duration)
		}
	})
	b.every("clones", b.clones, b.cloneCluster)
	if b.hasTiering() {
		b.every("stray objects", b.strayObjects, func(rng *stream) {
			b.prefix.put(fmt.Sprintf("%s%020d-1-1", strayKeys, rng.Uint32()), []byte("of another log"), b.now)
			b.stats.StrayObjects++
		})
	}
}

// unmount makes the node see an empty directory instead of the bucket for a while. It does nothing until the cluster
// has marked the real bucket as its own, because the empty directory would simply become the bucket.
func (n *node) unmount(duration time.Duration) {
	if !n.mount.mounted() || !n.bucket.claimed() {
		return
	}
	n.tracef("%d: does not see the bucket for %v", n.id, duration)
	n.stats.Unmounts++
	n.mount = mount{local: store{}, unmountedAt: n.now}
	n.after(min(duration, n.opts.Duration-n.now), func() { n.mount = mount{} })
}

// claimed reports whether the bucket contains the cluster's current claim, the object that identifies it as the writer.
func (b *bucketService) claimed() bool {
	return b.objects[b.catalog.Reader().BucketState().Current.Key(b.clusterID())] != nil
}

// clusterID returns the id of the cluster, or 0 if no node leads.
func (w *world) clusterID() repository.Cluster {
	_, status, _ := w.leader()
	return repository.Cluster(status.Cluster)
}

// cloneCluster simulates a clone of the cluster that later starts with the same bucket. For a single server, it runs a
// copy of the disk. The simulator cannot run a second cluster of several nodes, so for a larger cluster it only writes
// the claim object with which the clone's leader would announce itself.
func (b *bucketService) cloneCluster(rng *stream) {
	leader, _, ok := b.leader()
	if !ok || !b.claimed() || leader.corrupted {
		return
	}
	prefix, cluster := b.prefix, b.clusterID()
	// Claims have rising serial numbers, and a clone that is made now would use the next one.
	cloneSerial := b.catalog.Reader().BucketState().Version + 1
	start := func() {
		// The in-memory store never fails.
		_ = repository.WriteClaim(context.Background(), b.objects, cluster, repository.Claim{
			Writer: rng.Uint64(),
			Serial: cloneSerial,
		})
	}
	if len(b.nodes) == 1 {
		disk := leader.copySyncedData()
		start = func() { leader.runSingleServer(disk, b.checkClone) }
	}
	b.after(rng.between(0, 10*time.Second), func() {
		// Start the clone only if the original has since written claims that the clone cannot know. Otherwise the clone
		// would legitimately take over the bucket, which the simulator cannot model.
		outdated := b.catalog.Reader().BucketState().Current.Serial > cloneSerial
		if b.prefix != prefix || b.cloned || b.faultsOver || !outdated {
			return
		}
		b.tracef("a clone of the cluster starts")
		b.stats.Clones++
		start()
		b.beginCloneConflict(prefix, cluster, rng)
	})
}

// beginCloneConflict records that a clone has announced itself as a second writer of the bucket location p, and
// schedules the operator's reaction. The operator first deletes the clone's claim objects, which must not help, and
// later runs "cluster claim-bucket".
func (b *bucketService) beginCloneConflict(p *prefix, cluster repository.Cluster, rng *stream) {
	p.cloned, p.everCloned = true, true
	p.cloneAppearedAt = b.now
	b.after(rng.between(0, 4*time.Second), func() { b.deleteUnknownClaims(p, cluster) })
	b.after(min(rng.between(4*time.Second, 15*time.Second), b.opts.Duration-b.now), func() {
		p.cloneAppearedAt = 0
		p.claimPending = true
	})
}

// deleteUnknownClaims simulates an operator's mistake. Each cluster that writes to a bucket leaves marker objects
// (claims) there. The operator learns that a cloned cluster has used the bucket, and deletes the clone's claims by
// hand. The leader must still refuse to change the bucket afterwards.
func (b *bucketService) deleteUnknownClaims(p *prefix, cluster repository.Cluster) {
	state := b.catalog.Reader().BucketState()
	// Act only if p is still the cluster's location, a clone has appeared there, and the cluster has noticed.
	if p != b.prefix || p.cloneAppearedAt == 0 || state.Conflict == catalog.NoConflict {
		return
	}
	claims, _ := repository.ListClaims(context.Background(), p.objects, cluster) // a store does not fail
	for _, claim := range claims {
		if !state.Knows(claim) {
			delete(p.objects, claim.Key(cluster))
		}
	}
}

// claimIfAsked runs "cluster claim-bucket" on a leader that can see the bucket, if the simulated operator is waiting to
// do so. The command makes this cluster the bucket's writer again.
func (t *bucketTask) claimIfAsked(ctx context.Context, u *upload.Uploader) {
	seesBucket := t.local == nil
	if !t.claimPending || !t.beganAsLeader() || !seesBucket {
		return
	}
	const acceptLoss = false
	err := u.Claim(ctx, acceptLoss)
	t.tracef("%d: claim-bucket: %v", t.node.id, err)
	switch {
	case err == nil:
		t.stats.ReclaimedBuckets++
		t.cloned, t.claimPending = false, false
	case errors.Is(err, claim.ErrConflict), errors.Is(err, upload.ErrLosesRecords):
		t.failRun("the operator cannot claim the bucket: %v", err)
	}
}

// checkNoConflict is called when the uploader completes a base backup or deletes an object. It fails the run if a
// cloned cluster had already announced itself in the bucket when the uploader began that work.
func (b *bucketService) checkNoConflict(key string) {
	t := b.runningTask()
	if b.cloneAppearedAt > 0 && t.began > b.cloneAppearedAt {
		b.failRun("%s is changed, although two servers use the prefix", key)
	}
}

// checkDeletion checks that the uploader may delete an object: not while a second cluster uses the bucket, and not an
// unknown object that is younger than the backup's retention period.
func (b *bucketService) checkDeletion(key string) {
	// The uploader may always clean up after its own failed upload, or withdraw its reservation of the bucket.
	if key == b.runningTask().lastPut || strings.HasPrefix(key, "head/") {
		return
	}
	b.checkNoConflict(key)
	stray := strings.HasPrefix(key, strayKeys)
	if age := b.now - b.modified[key]; stray && age < b.backupRetention {
		b.failRun("the unknown object %s is deleted after %v", key, age)
	}
}

// noteVoters records the smallest number of voters seen in the node's current term. A later check uses it to decide
// whether a majority could see the tiered objects that were uploaded in that term.
func (n *node) noteVoters() {
	s := n.core.Status()
	if fewest, known := n.bucket.fewestVoters[s.Term]; !known || len(s.Voters) < fewest {
		n.bucket.fewestVoters[s.Term] = len(s.Voters)
	}
}

// checkWitnesses runs when the log registers the tiered object o. A majority of the voters must have seen o first. The
// simulated bucket can be a network share that some nodes have not mounted, so count the nodes that had it mounted at
// some time since the upload.
func (b *bucketService) checkWitnesses(o *catalog.Object) {
	witnesses := 0
	for _, n := range b.nodes {
		if n.mount.mounted() || n.mount.unmountedAt >= b.modified[o.Key()]-maxLatency {
			witnesses++
		}
	}
	if voters := b.fewestVoters[o.Term]; voters > 1 && witnesses <= voters/2 {
		b.failRun("the object %s is recorded, although only %d of %d voters can have seen it",
			o.Key(), witnesses, voters)
	}
}
