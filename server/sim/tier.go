package sim

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// This file tiers topics, and compares the objects in the bucket with the model. See docs/internals/tiered-storage.md.

// tierPlan holds a run's randomly drawn sizes for tiered storage. It is zero if the run has no tiered storage.
type tierPlan struct{ objectBytes, blockBytes, cacheBytes int }

// hasTiering reports whether the run uses tiered storage.
func (w *world) hasTiering() bool { return w.bucket != nil && w.bucket.objectBytes > 0 }

// isTiered reports whether key names a tiered object or a bundle, which has the only copy of its records, rather than
// an object of the backup.
func isTiered(key string) bool { return strings.HasPrefix(key, "tier/") || isBundle(key) }

// startTiering draws the sizes for tiered storage, and schedules changes of the topics' tiering settings and checks of
// reads.
func (b *bucketService) startTiering() {
	rng := b.random("plan of tiering")
	b.tierPlan = tierPlan{
		objectBytes: pick(rng, 500, 4000, 20_000),
		blockBytes:  pick(rng, 1, 1000, 8000),
		cacheBytes:  pick(rng, 1, 10_000, 100_000),
	}
	b.every("tiering", 1500*time.Millisecond, b.alterTiering)
	if b.hasDirectTopics() {
		b.every("direct topics", time.Second, b.createDirectTopic)
	}
	b.everyRandomNode("lookups", 200*time.Millisecond, func(n *node, _ *stream) {
		n.checkObjects()
		n.checkLookups()
	})
}

// alterTiering changes the tiering of a random topic. Mostly, it turns tiering on.
func (b *bucketService) alterTiering(rng *stream) {
	topics := slices.DeleteFunc(listTopics(b.catalog.Reader()), func(t catalog.Topic) bool {
		return t.Name == offsetsTopic || t.Name == tableTopic || t.Name == fixedTopic || isTimed(t.Name)
	})
	leader, _, ok := b.leader()
	if !ok || len(topics) == 0 {
		return
	}
	// Favour the first topic. As in Kafka, a local retention of -2 means the same as the total retention.
	topic := pick(rng, topics[0], pick(rng, topics...))
	values := map[catalog.Setting]string{
		catalog.RemoteStorage: "true", catalog.RemoteCopyDisable: "false", catalog.CleanupPolicy: "delete",
		catalog.LocalRetentionMillis: pick(rng, "0", "0", "2000", "-2"),
		catalog.LocalRetentionBytes:  pick(rng, "0", "2000", "-2"),
	}
	switch rng.IntN(12) {
	case 0:
		values = map[catalog.Setting]string{catalog.RemoteStorage: "false", catalog.RemoteDeleteOnDisable: "true"}
	case 1:
		values = map[catalog.Setting]string{
			catalog.RemoteCopyDisable:    "true",
			catalog.LocalRetentionMillis: "-2",
			catalog.LocalRetentionBytes:  "-2",
		}
	case 2:
		values[catalog.RetentionBytes] = "20000"
	}
	change := catalog.Change{Op: catalog.Alter, Name: topic.Name}
	for _, s := range slices.Sorted(maps.Keys(values)) {
		change.Settings = append(change.Settings, catalog.SettingValue{Setting: s, Value: values[s]})
	}
	leader.later(0, func() {
		leader.append(core.NewChanges(change), func(a *core.Append) {
			b.tracef("tiering: %v: %v %v", change, a.Err, a.ChangeErrors)
		})
		leader.handleReady()
	})
}

// tierOptions returns the tiered storage settings for the node's uploader.
func (n *node) tierOptions() upload.TierOptions {
	b := n.bucket
	return upload.TierOptions{
		ExpiredLocally: n.cleaner.ExpiredLocally, // finds the records that have outlived their local retention
		MinWait:        minCleaningDelay,         // before an object that is not full is uploaded
		ObjectBytes:    b.objectBytes,
		BlockBytes:     b.blockBytes,
	}
}

// startTierer gives a new process its cache of tiered objects, and starts the task that moves records to the bucket.
func (n *node) startTierer() {
	const period = 100 * time.Millisecond
	b, u := n.bucket, n.uploader
	n.cache = b.cacheOf(b.uploadConfig(nodeView{b.objects, b}).Readable(n.core.Catalog()))
	b.spawn(n, n.random("uploaders").between(0, period), func(t *bucketTask) {
		t.tiering = true
		for {
			t.beginCall()
			// Tier returns false when it has no more work for now.
			if !u.Tier(context.Background()) {
				t.sleep(period)
			}
		}
	})
	// Check that the restarted node has not removed tiered records from its disk too early.
	n.later(0, n.checkTieredGaps)
}

// newCache returns a cache of tiered objects. It reads from the primary bucket, and falls back to the buckets that the
// cluster used before it was restored.
func (b *bucketService) newCache(primary bucket.Bucket) *readpath.Cache {
	return b.cacheOf(repository.WithFallbacks(append([]bucket.Bucket{primary}, b.formerBuckets...)...))
}

// cacheOf returns a cache of the tiered objects in a bucket. It has no goroutines, so it need not be closed.
func (b *bucketService) cacheOf(from bucket.Bucket) *readpath.Cache {
	return readpath.NewCache(readpath.CacheOptions{
		Bucket: from,
		Bytes:  b.cacheBytes,
		Serial: true,
		Logger: slog.New(slog.DiscardHandler),
	})
}

// nodeView is the bucket from which nodes read tiered records. Reads take no time, but fail during an outage.
type nodeView struct {
	store
	service *bucketService
}

// Get reads a byte range of an object without delay. It fails during a simulated outage of the object store.
func (v nodeView) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if v.service.down() {
		return nil, errBucket
	}
	v.service.stats.Downloads++
	return v.store.Get(ctx, key, offset, length)
}

// isTolerable reports whether err is an acceptable failure of a read of tiered records: the bucket is down, the node
// lags and has asked for a deleted object, or its metadata is still incomplete.
func (n *node) isTolerable(err error) bool {
	topics := n.core.Catalog()
	deleted := errors.Is(err, repository.ErrMissing) && topics.AppliedIndex() < n.lastCommitted
	loading := errors.Is(err, catalog.ErrStillLoading) && n.hasTiering() && !topics.CoversLog()
	if errors.Is(err, errBucket) || deleted || loading {
		n.stats.RefusedReads++
		return true
	}
	return false
}

// liveObjects returns the tiered objects that end after their partition's log start offset, for all partitions.
func liveObjects(c *catalog.Reader) catalog.Objects {
	// After an error the list is empty, which the caller's comparison reports.
	all, _ := c.Objects().AllLive()
	return slices.Concat(all...)
}

// localLogStart returns the local log start offset of p, where its tiered objects end, or 0 if it has none.
func (w *world) localLogStart(p *partition) uint64 { return w.tieredObjectsOf(p).End() }

// tieredObjectsOf returns the tiered objects that have readable records of p, according to the simulator's model.
func (w *world) tieredObjectsOf(p *partition) catalog.Objects {
	objects, _ := w.catalog.Reader().Objects().Live(p.number) // never fails for the model
	return objects
}

// recordedObject is the model of a tiered object (a remote log segment) that a committed entry has registered.
type recordedObject struct {
	id              repository.TieredID
	key             string
	first           *record
	end             uint64
	registeredIndex uint64 // index of the entry that registered the object
	expiredIndex    uint64 // index of the entry that expired or deleted its last record, or 0
}

// updateTieredObjects updates the model's tiered objects after the committed metadata entry e: it marks those that have
// expired, and adds and checks those that e registers.
func (w *world) updateTieredObjects(e *storage.Entry) {
	for i, o := range w.recordedObjects {
		_, start, exists := w.catalog.Reader().Policy(o.first.partition.number)
		if o.expiredIndex == 0 && (!exists || start >= o.end) {
			w.recordedObjects[i].expiredIndex = e.Index
		}
	}
	if w.catalog.Reader().Watermarks().LastUploadIndex != e.Index {
		return // e registers no object
	}
	for _, p := range w.livePartitions {
		for _, o := range w.tieredObjectsOf(p).From(p.tieredEnd) {
			w.stats.TieredObjects++
			p.tieredEnd = o.End
			first := p.between(o.First, o.End)[0]
			w.recordedObjects = append(w.recordedObjects, recordedObject{
				id:              o.TieredID,
				key:             o.Key(),
				first:           first,
				end:             o.End,
				registeredIndex: e.Index,
			})
			// A majority of the voters must have seen the bucket since the object's upload.
			w.bucket.checkWitnesses(&o)
			if o.Term != e.Term {
				w.failRun("entry %d of term %d records the object %s of another term", e.Index, e.Term, o.Key())
			}
		}
	}
	w.bucket.checkLiveObjectsKept()
}

// catalogOfNewLog loads the topic metadata from the checkpoint with which a restored or recovered log begins.
func (w *world) catalogOfNewLog(log *storage.Log) *catalog.Reader {
	c := catalog.New(0, catalog.DefaultPolicy)
	first := log.CleanedEnd()
	c.Reset(first)
	for c.NextIndex() <= log.LastPosition().Index {
		e, lease, err := log.ReadEntry(c.NextIndex())
		if err == nil {
			err = c.Add(&e, first.Offset)
		}
		lease.Release()
		if err != nil {
			w.failRun("the checkpoint of the new log: %v", err)
		}
		c.Commit(e.Index)
	}
	return c.Reader()
}

// knowsObject reports whether c lists the tiered object id, even if its records have expired.
func knowsObject(c *catalog.Reader, id repository.TieredID) bool {
	unknown, err := c.Objects().Unknown([]repository.TieredID{id}, 0)
	return err == nil && len(unknown) == 0
}

// dropLostObjects makes the simulator's model forget the tiered objects that were lost when a new cluster was built
// from an old log: the first object that is missing from newCatalog, and all later ones. It fails the run if the log
// entry that registered a lost object is at or before committedIndex.
func (w *world) dropLostObjects(newCatalog *catalog.Reader, committedIndex uint64) {
	kept := liveObjects(newCatalog)
	first := slices.IndexFunc(w.recordedObjects, func(r recordedObject) bool {
		if r.expiredIndex != 0 {
			// The object's records have expired, so the model is waiting for an entry that records its deletion. If the
			// new cluster does not know the object, that entry will never come, so the object counts as missing.
			uncommitted := r.registeredIndex > committedIndex
			return uncommitted && knowsObject(w.catalog.Reader(), r.id) && !knowsObject(newCatalog, r.id)
		}
		return !slices.ContainsFunc(kept, func(o catalog.Object) bool { return o.Key() == r.key })
	})
	if first < 0 {
		return
	}
	if r := w.recordedObjects[first]; r.registeredIndex <= committedIndex {
		w.failRun("the new log is missing the object %s of entry %d", r.key, r.registeredIndex)
	}
	w.catalog.ForgetObjectsAfter(w.recordedObjects[first].registeredIndex - 1)
	w.recordedObjects = w.recordedObjects[:first]
	for _, p := range w.livePartitions {
		p.tieredEnd = w.localLogStart(p)
	}
}

// checkLiveObjectsKept checks that no tiered object with readable records was deleted.
func (b *bucketService) checkLiveObjectsKept() {
	const ignoreRestores = math.MaxUint64
	b.checkTieredKept(ignoreRestores)
}

// checkTieredKept checks that no tiered object was deleted too early. An object must exist while its records are
// readable, and also while a restore to restoreIndex or a later entry would need it. It may be in this cluster's
// bucket, or in that of the cluster from which this one was restored.
func (b *bucketService) checkTieredKept(restoreIndex uint64) {
	for _, o := range b.recordedObjects {
		switch {
		case b.objects[o.key] != nil || b.inherited[o.key] != nil:
		case o.expiredIndex == 0:
			b.failRun("the bucket is missing the live object %s", o.key)
		case o.expiredIndex > restoreIndex:
			b.failRun("the bucket is missing the object %s, which a restore before entry %d needs",
				o.key, o.expiredIndex)
		}
	}
}

// checkObjects checks that the node lists the same tiered objects as the model, unless its metadata is behind.
func (n *node) checkObjects() {
	if topics := n.core.Catalog(); topics.AppliedIndex() != n.lastCommitted || !topics.CoversLog() {
		return
	}
	got, want := liveObjects(n.core.Catalog()), liveObjects(n.world.catalog.Reader())
	if !slices.EqualFunc(got, want, func(a, b catalog.Object) bool { return a.Tiered == b.Tiered }) {
		n.failRun("node %d has the objects %v, not %v", n.id, got, want)
	}
}

// batchOverhead is an upper bound on the bytes that a stored batch needs in addition to its body. In a tiered object,
// 60 of them are the batch's header, and 44 are an index entry.
const batchOverhead = 60 + 44 + 5

// keepsBytes reports whether p's batches from startOffset on may occupy at least the given number of bytes, with
// storage overhead. If so, retention.bytes was allowed to remove the earlier batches.
func (p *partition) keepsBytes(startOffset uint64, bytes int64) bool {
	for _, r := range p.between(startOffset, p.end()) {
		if r.batchBytes > 0 {
			bytes -= int64(r.batchBytes + batchOverhead)
		}
	}
	return bytes <= 0
}

// tierAtRest reports whether tiered storage has settled: the leader has nothing left to upload, the bucket has exactly
// the objects that are in use, and retention.bytes has none left to remove.
func (b *bucketService) tierAtRest(listing *repository.Contents, status upload.TierStatus) bool {
	live := liveObjects(b.catalog.Reader())
	busy := status.Lag > 0 || status.Err != nil || status.ObjectsToCopy+status.Missing > 0
	if busy || len(listing.Tiered()) != len(live) || b.catalog.Reader().Objects().Count() != len(live) {
		return false
	}
	for _, p := range b.livePartitions {
		policy, _, _ := b.catalog.Reader().Policy(p.number)
		objects := b.tieredObjectsOf(p)
		if len(objects) == 0 {
			continue
		}
		limited := policy.RetentionBytes >= 0 && !policy.Importing // retention must wait until the import is finished
		// Objects still have to go if tiering was turned off, or if the partition is clearly over its limit: by a
		// factor of two, even without its oldest object.
		if policy.DropsObjects() || limited && objects[1:].Bytes() > 2*policy.RetentionBytes {
			return false
		}
	}
	return !slices.ContainsFunc(live, func(o catalog.Object) bool { return listing.Tiered().Check(&o.Tiered) != nil })
}
