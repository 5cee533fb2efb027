package sim

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage/repository"
)

// This file simulates an operator's mistakes with the bucket. Zue detects them through claims: small objects with which
// a leader declares that its cluster writes to the bucket. The file checks the rules of docs/internals/claims.md.

// mistakePlan has the mean time between simulated operator mistakes with the bucket, for each kind. 0 means never.
type mistakePlan struct {
	otherBuckets time.Duration // some nodes have a directory of their own for a while
	unmounts     time.Duration // the bucket is empty for all nodes for a while
	clones       time.Duration // a copy of the cluster starts with the same prefix
	strayObjects time.Duration // someone puts a tiered object into the bucket that the log has never known
}

// mistakeState tracks the effects of simulated operator mistakes on one cluster's bucket.
type mistakeState struct {
	// cloned is set while a clone of the cluster has claimed the bucket, until the operator resolves that. everCloned
	// stays set.
	cloned, everCloned bool
	// frozenAt is the time since which the leader must not delete objects or complete base backups, or 0.
	frozenAt time.Duration
	// operatorClaims makes the operator run "cluster claim-bucket" until it succeeds.
	operatorClaims bool
	// fewestVoters has the least number of voters that the leader of each term has had while it tiered records.
	fewestVoters map[uint64]int
}

// mount simulates a bucket on a network file system. While it is unmounted, the node sees a local directory instead.
type mount struct {
	local       store         // the directory that the node sees in place of the bucket; nil: it sees the bucket
	unmountedAt time.Duration // when it has last seen the bucket
}

// strayKeys is the key prefix of the injected tiered objects that no log refers to. No partition has this number.
const strayKeys = "tier/4294967295/"

func (w *world) drawMistakePlan() mistakePlan {
	r := w.stream("plan of the mistakes")
	mean := func() time.Duration { return pick(r, 0, 0, 0, 12*time.Second) }
	return mistakePlan{otherBuckets: mean(), unmounts: mean(), clones: mean(), strayObjects: mean()}
}

// scheduleMistakes starts the recurring operator mistakes: unmounted buckets, cloned clusters and stray objects.
func (b *bucketService) scheduleMistakes() {
	b.every("other buckets", b.otherBuckets, func(rng *stream) {
		spared, duration := rng.node(), rng.between(0, 15*time.Second)
		if leader, _, ok := b.leader(); ok && rng.chance(2) {
			spared = leader
		}
		for _, n := range b.nodes {
			if n != spared && !rng.chance(4) {
				n.unmount(duration)
			}
		}
	})
	b.every("unmounts", b.unmounts, func(rng *stream) {
		duration := rng.between(0, pick(rng, 100*time.Millisecond, 15*time.Second))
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
	if n.mount.local != nil || !n.bucket.claimed() {
		return
	}
	n.note("%d: does not see the bucket for %v", n.id, duration)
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
	if !ok || !b.claimed() || leader.damaged {
		return
	}
	prefix, cluster, version := b.prefix, b.clusterID(), b.catalog.Reader().BucketState().Version
	start := func() {
		_ = repository.WriteClaim(context.Background(), b.objects, cluster, repository.Claim{
			Writer: rng.Uint64(),
			Serial: version + 1,
		})
	}
	if len(b.nodes) == 1 {
		disk := leader.disk.Crash(nil)
		start = func() { leader.runSingleServer(disk, b.checkClone) }
	}
	b.after(rng.between(0, 10*time.Second), func() {
		// A copy that still knows all claims is as good as the original, and would take its place. The model has only
		// one history.
		outdated := b.catalog.Reader().BucketState().Current.Serial > version+1
		if b.prefix != prefix || b.cloned || b.faultsOver || !outdated {
			return
		}
		b.note("a copy of the cluster starts")
		b.stats.Clones++
		start()
		prefix.cloned, prefix.everCloned, prefix.frozenAt = true, true, b.now
		b.after(rng.between(0, 4*time.Second), func() { b.deleteUnknownClaims(prefix, cluster) })
		b.after(min(rng.between(4*time.Second, 15*time.Second), b.opts.Duration-b.now), func() {
			prefix.frozenAt, prefix.operatorClaims = 0, true
		})
	})
}

// deleteUnknownClaims simulates an operator who learns that a second cluster has used the bucket, and deletes that
// cluster's claim objects by hand. The leader must still refuse to change the bucket afterwards.
func (b *bucketService) deleteUnknownClaims(p *prefix, cluster repository.Cluster) {
	state := b.catalog.Reader().BucketState()
	if p != b.prefix || p.frozenAt == 0 || state.Conflict == catalog.NoConflict {
		return
	}
	claims, _ := repository.ListClaims(context.Background(), p.objects, cluster) // a store does not fail
	for _, claim := range claims {
		if !state.Knows(claim) {
			delete(p.objects, claim.Key(cluster))
		}
	}
}

// claimIfAsked runs "cluster claim-bucket", which makes this cluster the bucket's writer again, if the simulated
// operator is waiting to do so. It does nothing unless the node leads and has the bucket mounted.
func (t *bucketTask) claimIfAsked(ctx context.Context, u *upload.Uploader) {
	if !t.operatorClaims || t.term == 0 || t.local != nil {
		return
	}
	err := u.Claim(ctx, false)
	t.note("%d: claim-bucket: %v", t.node.id, err)
	switch {
	case err == nil:
		t.stats.ResolvedRefusals++
		t.cloned, t.operatorClaims = false, false
	case errors.Is(err, upload.ErrConflict), errors.Is(err, upload.ErrLosesRecords):
		t.violated("the operator cannot claim the bucket: %v", err)
	}
}

// checkChange checks that the uploader does not complete a base backup or delete an object after a cloned cluster has
// announced itself in the bucket. A call of the uploader that began before that may finish.
func (b *bucketService) checkChange(key string) {
	t := b.runningTask()
	if b.frozenAt > 0 && t.began > b.frozenAt {
		b.violated("%s is changed, although two servers use the prefix", key)
	}
}

// checkDeletion checks that the uploader may delete an object: not while a second cluster uses the bucket, and not an
// unknown object that is younger than the backup's retention period.
func (b *bucketService) checkDeletion(key string) {
	if key == b.runningTask().lastPut || strings.HasPrefix(key, "head/") { // its own upload has failed, or it withdraws
		return
	}
	b.checkChange(key)
	stray := strings.HasPrefix(key, strayKeys)
	if age := b.now - b.modified[key]; stray && age < b.keep {
		b.violated("the unknown object %s is deleted after %v", key, age)
	}
}

// noteVoters tracks the smallest number of voters in the leader's term, from which checkWitnesses derives the majority.
func (n *node) noteVoters() {
	s := n.core.Status()
	if fewest, known := n.bucket.fewestVoters[s.Term]; !known || len(s.Voters) < fewest {
		n.bucket.fewestVoters[s.Term] = len(s.Voters)
	}
}

// checkWitnesses checks that a majority of the voters had the bucket mounted at some time between the upload of the
// tiered object o and its registration in the log.
func (b *bucketService) checkWitnesses(o *catalog.Object) {
	witnesses := 0
	for _, n := range b.nodes {
		if n.mount.local == nil || n.mount.unmountedAt >= b.modified[o.Key()]-maxLatency {
			witnesses++
		}
	}
	if voters := b.fewestVoters[o.Term]; voters > 1 && witnesses <= voters/2 {
		b.violated("the object %s is recorded, although only %d of %d voters can have seen it",
			o.Key(), witnesses, voters)
	}
}
