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

// isTiered reports whether key names an object of tiered storage, rather than of the backup.
func isTiered(key string) bool { return strings.HasPrefix(key, "tier/") }

// startTiering draws the sizes for tiered storage, and schedules changes of the topics' tiering settings and checks of
// reads.
func (b *bucketService) startTiering() {
	rng := b.stream("plan of tiering")
	b.tierPlan = tierPlan{pick(rng, 500, 4000, 20_000), pick(rng, 1, 1000, 8000), pick(rng, 1, 10_000, 100_000)}
	b.every("tiering", 1500*time.Millisecond, b.alterTiering)
	b.everyRandomNode("lookups", 200*time.Millisecond, func(n *node, _ *stream) {
		n.checkObjects()
		n.checkLookups()
	})
}

// alterTiering changes the tiering of a random topic. Mostly, it turns tiering on.
func (b *bucketService) alterTiering(rng *stream) {
	topics := slices.DeleteFunc(listTopics(b.catalog.Reader()), func(t catalog.Topic) bool {
		return t.Name == offsetsTopic || t.Name == tableTopic || t.Name == fixedTopic
	})
	leader, _, ok := b.leader()
	if !ok || len(topics) == 0 {
		return
	}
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
			b.note("tiering: %v: %v %v", change, a.Err, a.ChangeErrors)
		})
		leader.handleReady()
	})
}

// tierOptions returns the tiered storage settings for the node's uploader.
func (n *node) tierOptions() upload.TierOptions {
	b := n.bucket
	return upload.TierOptions{
		Leaving:     n.cleaner.ExpiredLocally,
		MinWait:     minBound,
		ObjectBytes: b.objectBytes,
		BlockBytes:  b.blockBytes,
	}
}

// startTierer gives a new process its cache of tiered objects, and starts the task that moves records to the bucket.
func (n *node) startTierer() {
	const period = 100 * time.Millisecond
	b, u := n.bucket, n.uploader
	n.cache = b.newCache(nodeView{b.objects, b})
	b.spawn(n, n.stream("uploaders").between(0, period), func(t *bucketTask) {
		t.tiering = true
		for {
			t.beginCall()
			if !u.Tier(context.Background()) {
				t.sleep(period)
			}
		}
	})
	n.later(0, n.checkTieredGaps)
}

// newCache returns a cache of tiered objects that reads from first, and falls back to the buckets from before a
// restore. It has no goroutines, so it need not be closed.
func (b *bucketService) newCache(first bucket.Bucket) *readpath.Cache {
	from := repository.Either(append([]bucket.Bucket{first}, b.former...)...)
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

func (v nodeView) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if v.service.down() {
		return nil, errBucket
	}
	v.service.stats.Downloads++
	return v.store.Get(ctx, key, offset, length)
}

// mayFail reports whether err is an acceptable failure of a read of tiered records: the bucket is down, the node lags
// and has asked for a deleted object, or its metadata is still incomplete.
func (n *node) mayFail(err error) bool {
	topics := n.core.Catalog()
	deleted := errors.Is(err, repository.ErrMissing) && topics.Applied() < n.lastCommitted
	if errors.Is(err, errBucket) || deleted ||
		errors.Is(err, catalog.ErrIncomplete) && n.hasTiering() && !topics.CoversLog() {
		n.stats.RefusedReads++
		return true
	}
	return false
}

// liveObjects returns the tiered objects that end after their partition's log start offset, for all partitions.
func liveObjects(c *catalog.Reader) catalog.Objects {
	all, _ := c.Objects().AllLive() // without them, the caller's comparison fails
	return slices.Concat(all...)
}

// localLogStart returns the local log start offset of p, where its tiered objects end, or 0 if it has none.
func (w *world) localLogStart(p *partition) uint64 {
	objects, _ := w.catalog.Reader().Objects().Live(p.number) // never fails for the model
	return objects.End()
}

// recordedObject is the model of a tiered object (a remote log segment) that a committed entry has registered.
type recordedObject struct {
	id    repository.TieredID
	key   string
	first *record
	end   uint64
	index uint64 // index of the entry that registered the object
	dead  uint64 // index of the entry that expired or deleted its last record, or 0
}

// addObjects updates the model's tiered objects after the committed metadata entry e: it marks those that have expired,
// and adds and checks those that e registers.
func (w *world) addObjects(e *storage.Entry) {
	for i, o := range w.recordedObjects {
		_, start, exists := w.catalog.Reader().Policy(o.first.partition.number)
		if o.dead == 0 && (!exists || start >= o.end) {
			w.recordedObjects[i].dead = e.Index
		}
	}
	if w.catalog.Reader().Watermarks().Recorded != e.Index {
		return
	}
	for _, p := range w.live {
		objects, _ := w.catalog.Reader().Objects().Live(p.number) // never fails for the model
		for _, o := range objects.From(p.tiered) {
			w.stats.Objects++
			p.tiered = o.End
			first := p.between(o.First, o.End)[0]
			w.recordedObjects = append(w.recordedObjects, recordedObject{
				id:    o.TieredID,
				key:   o.Key(),
				first: first,
				end:   o.End,
				index: e.Index,
			})
			w.bucket.checkWitnesses(&o)
			if o.Term != e.Term {
				w.violated("entry %d of term %d records the object %s of another term", e.Index, e.Term, o.Key())
			}
		}
	}
	w.bucket.checkKept(math.MaxUint64)
}

// catalogOfNewLog loads the topic metadata from the checkpoint with which a restored or recovered log begins.
func (w *world) catalogOfNewLog(log *storage.Log) *catalog.Reader {
	c, first := catalog.New(0, catalog.DefaultPolicy), log.CleanedEnd()
	c.Reset(first)
	for c.Next() <= log.LastPosition().Index {
		e, lease, err := log.ReadEntry(c.Next())
		if err == nil {
			err = c.Add(&e, first.Offset)
		}
		lease.Release()
		if err != nil {
			w.violated("the checkpoint of the new log: %v", err)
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

// unrecord removes from the model the tiered objects that are missing from rebuilt, the metadata of a recovered log. It
// checks that none of them was registered at or before the entry index committed.
func (w *world) unrecord(rebuilt *catalog.Reader, committed uint64) {
	kept := liveObjects(rebuilt)
	first := slices.IndexFunc(w.recordedObjects, func(r recordedObject) bool {
		if r.dead != 0 {
			// The new cluster never logs the garbage collection of an object that it does not know, so the model would
			// keep the object forever.
			return r.index > committed && knowsObject(w.catalog.Reader(), r.id) && !knowsObject(rebuilt, r.id)
		}
		return !slices.ContainsFunc(kept, func(o catalog.Object) bool { return o.Key() == r.key })
	})
	if first < 0 {
		return
	}
	if r := w.recordedObjects[first]; r.index <= committed {
		w.violated("the new log lacks the object %s of entry %d", r.key, r.index)
	}
	w.catalog.Unrecord(w.recordedObjects[first].index - 1)
	w.recordedObjects = w.recordedObjects[:first]
	for _, p := range w.live {
		p.tiered = w.localLogStart(p)
	}
}

// checkKept checks that the bucket, or the previous cluster's, still has each tiered object that is in use, or that a
// restore to entry index or later would need.
func (b *bucketService) checkKept(index uint64) {
	for _, o := range b.recordedObjects {
		switch {
		case b.objects[o.key] != nil || b.inherited[o.key] != nil:
		case o.dead == 0:
			b.violated("the bucket lacks the live object %s", o.key)
		case o.dead > index:
			b.violated("the bucket lacks the object %s, which a restore before entry %d needs", o.key, o.dead)
		}
	}
}

// checkObjects checks that the node lists the same tiered objects as the model, unless its metadata is behind.
func (n *node) checkObjects() {
	if topics := n.core.Catalog(); topics.Applied() != n.lastCommitted || !topics.CoversLog() {
		return
	}
	got, want := liveObjects(n.core.Catalog()), liveObjects(n.world.catalog.Reader())
	if !slices.EqualFunc(got, want, func(a, b catalog.Object) bool { return a.Tiered == b.Tiered }) {
		n.violated("node %d has the objects %v, not %v", n.id, got, want)
	}
}

// batchOverhead is the most bytes that a segment or a tiered object needs for a batch's framing and indexing, in
// addition to its body.
const batchOverhead = 60 + 44 + 5

// keepsBytes reports whether the records of p, beginning at offset from, may take up at least the given number of
// bytes. If so, retention.bytes may remove the earlier ones.
func (p *partition) keepsBytes(from uint64, bytes int64) bool {
	for _, r := range p.between(from, p.end()) {
		if r.batchBytes > 0 {
			bytes -= int64(r.batchBytes + batchOverhead)
		}
	}
	return bytes <= 0
}

// tierAtRest reports whether tiered storage has settled: the leader has nothing left to upload, the bucket has exactly
// the objects that are in use, and retention.bytes has none left to remove.
func (b *bucketService) tierAtRest(c *repository.Contents, s upload.TierStatus) bool {
	live := liveObjects(b.catalog.Reader())
	busy := s.Lag > 0 || s.Err != nil || s.Copying+s.Missing > 0
	if busy || len(c.Tiered()) != len(live) || b.catalog.Reader().Objects().Count() != len(live) {
		return false
	}
	for _, p := range b.live {
		policy, _, _ := b.catalog.Reader().Policy(p.number)
		objects, _ := b.catalog.Reader().Objects().Live(p.number) // never fails for the model
		if len(objects) == 0 {
			continue
		}
		limited := policy.RetentionBytes >= 0 && !policy.Importing // retention must wait until the import is finished
		if policy.DropsObjects() || limited && objects[1:].Bytes() > 2*policy.RetentionBytes {
			return false
		}
	}
	return !slices.ContainsFunc(live, func(o catalog.Object) bool { return c.Tiered().Check(&o.Tiered) != nil })
}
