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

// tierPlan is what a seed draws for its tiered topics. It is zero without them.
type tierPlan struct{ objectBytes, blockBytes, cacheBytes int }

func (w *world) tiers() bool { return w.bucket != nil && w.bucket.objectBytes > 0 }

func isTiered(key string) bool { return strings.HasPrefix(key, "tier/") }

// startTiering draws the plan, and starts the client that tiers topics.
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
		catalog.LocalRetentionMillis: pick(rng, "0", "0", "2000", "-2"), catalog.LocalRetentionBytes: pick(rng, "0", "2000", "-2"),
	}
	switch rng.IntN(12) {
	case 0:
		values = map[catalog.Setting]string{catalog.RemoteStorage: "false", catalog.RemoteDeleteOnDisable: "true"}
	case 1:
		values = map[catalog.Setting]string{catalog.RemoteCopyDisable: "true", catalog.LocalRetentionMillis: "-2", catalog.LocalRetentionBytes: "-2"}
	case 2:
		values[catalog.RetentionBytes] = "20000"
	}
	change := catalog.Change{Op: catalog.Alter, Name: topic.Name}
	for _, s := range slices.Sorted(maps.Keys(values)) {
		change.Settings = append(change.Settings, catalog.SettingValue{Setting: s, Value: values[s]})
	}
	leader.later(0, func() {
		leader.append(core.NewChanges(change), func(a *core.Append) { b.note("tiering: %v: %v %v", change, a.Err, a.ChangeErrors) })
		leader.handleReady()
	})
}

// tierOptions returns the options of a new process's uploader.
func (n *node) tierOptions() upload.TierOptions {
	b := n.bucket
	return upload.TierOptions{Leaving: n.cleaner.Leaving, MinWait: minBound, ObjectBytes: b.objectBytes, BlockBytes: b.blockBytes}
}

// startTierer gives a new process its cache, and the task that moves records.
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
	n.later(0, n.checkGaps)
}

// newCache returns a cache that reads from a bucket, and from the former ones. It has no goroutines, so it need not be closed.
func (b *bucketService) newCache(first bucket.Bucket) *readpath.Cache {
	from := repository.Either(append([]bucket.Bucket{first}, b.former...)...)
	return readpath.NewCache(readpath.CacheOptions{Bucket: from, Bytes: b.cacheBytes, Serial: true, Logger: slog.New(slog.DiscardHandler)})
}

// nodeView is a prefix as readers reach it: without delay, unless the bucket is down.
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

// mayFail reports whether a read may fail with this error, because of tiering. A lagging node may ask for a deleted object.
func (n *node) mayFail(err error) bool {
	topics := n.core.Catalog()
	deleted := errors.Is(err, repository.ErrMissing) && topics.Applied() < n.lastCommitted
	if errors.Is(err, errBucket) || deleted || errors.Is(err, catalog.ErrIncomplete) && n.tiers() && !topics.CoversLog() {
		n.stats.RefusedReads++
		return true
	}
	return false
}

// liveObjects returns the live objects of all partitions.
func liveObjects(c *catalog.Reader) catalog.Objects {
	all, _ := c.Objects().AllLive() // without them, the caller's comparison fails
	return slices.Concat(all...)
}

// localStart returns the end of a partition's live objects, or 0.
func (w *world) localStart(p *partition) uint64 {
	objects, _ := w.catalog.Reader().Objects().Live(p.number) // the model has no SetDurable
	return objects.End()
}

// recording is an object that the log has recorded.
type recording struct {
	id          repository.TieredID
	key         string
	first       *record
	end         uint64
	index, dead uint64 // of the entry that has recorded it, and of the first one after which it is not live, or 0
}

// addObjects records and checks what a committed control entry means for objects.
func (w *world) addObjects(e *storage.Entry) {
	for i, o := range w.recordings {
		if _, start, exists := w.catalog.Reader().Policy(o.first.partition.number); o.dead == 0 && (!exists || start >= o.end) {
			w.recordings[i].dead = e.Index
		}
	}
	if w.catalog.Reader().Watermarks().Recorded != e.Index {
		return
	}
	for _, p := range w.live {
		objects, _ := w.catalog.Reader().Objects().Live(p.number) // the model has no SetDurable
		for _, o := range objects.From(p.tiered) {
			w.stats.Objects++
			p.tiered = o.End
			first := p.between(o.First, o.End)[0]
			w.recordings = append(w.recordings, recording{id: o.TieredID, key: o.Key(), first: first, end: o.End, index: e.Index})
			w.bucket.checkWitnesses(&o)
			if o.Term != e.Term {
				w.violated("entry %d of term %d records the object %s of another term", e.Index, e.Term, o.Key())
			}
		}
	}
	w.bucket.checkKept(math.MaxUint64)
}

// catalogOfNewLog returns the catalog in the checkpoint with which a rebuilt log begins.
func (w *world) catalogOfNewLog(log *storage.Log) *catalog.Reader {
	c, first := catalog.New(0, catalog.DefaultPolicy), log.FirstPosition()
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

// knowsObject reports whether a catalog has an object, which may be live or dead.
func knowsObject(c *catalog.Reader, id repository.TieredID) bool {
	unknown, err := c.Objects().Unknown([]repository.TieredID{id}, 0)
	return err == nil && len(unknown) == 0
}

// unrecord makes the model forget the objects that a rebuilt log has not kept. Only entries after index committed may have recorded them.
func (w *world) unrecord(rebuilt *catalog.Reader, committed uint64) {
	kept := liveObjects(rebuilt)
	first := slices.IndexFunc(w.recordings, func(r recording) bool {
		if r.dead != 0 { // the new cluster appends no sweep for an object that it does not know, so the model would keep it forever
			return r.index > committed && knowsObject(w.catalog.Reader(), r.id) && !knowsObject(rebuilt, r.id)
		}
		return !slices.ContainsFunc(kept, func(o catalog.Object) bool { return o.Key() == r.key })
	})
	if first < 0 {
		return
	}
	if r := w.recordings[first]; r.index <= committed {
		w.violated("the new log lacks the object %s of entry %d", r.key, r.index)
	}
	w.catalog.Unrecord(w.recordings[first].index - 1)
	w.recordings = w.recordings[:first]
	for _, p := range w.live {
		p.tiered = w.localStart(p)
	}
}

// checkKept checks that the bucket, or the former one, has each object that is live, or was after an entry from this index on.
func (b *bucketService) checkKept(index uint64) {
	for _, o := range b.recordings {
		switch {
		case b.objects[o.key] != nil || b.inherited[o.key] != nil:
		case o.dead == 0:
			b.violated("the bucket lacks the live object %s", o.key)
		case o.dead > index:
			b.violated("the bucket lacks the object %s, which a restore before entry %d needs", o.key, o.dead)
		}
	}
}

// checkObjects checks that a node has the live objects of the model, unless it is behind.
func (n *node) checkObjects() {
	if topics := n.core.Catalog(); topics.Applied() != n.lastCommitted || !topics.CoversLog() {
		return
	}
	got, want := liveObjects(n.core.Catalog()), liveObjects(n.world.catalog.Reader())
	if !slices.EqualFunc(got, want, func(a, b catalog.Object) bool { return a.Tiered == b.Tiered }) {
		n.violated("node %d has the objects %v, not %v", n.id, got, want)
	}
}

// batchOverhead is the most that a log or an object needs for a batch, in addition to its body: a frame, a row of the index, and its end.
const batchOverhead = 60 + 44 + 5

// keepsBytes reports whether the records from an offset on can count as this many bytes.
func (p *partition) keepsBytes(from uint64, bytes int64) bool {
	for _, r := range p.between(from, p.end()) {
		if r.batchBytes > 0 {
			bytes -= int64(r.batchBytes + batchOverhead)
		}
	}
	return bytes <= 0
}

// tierAtRest reports whether the leader has no work left, the bucket has exactly the live objects, and retention.bytes needs all of them.
func (b *bucketService) tierAtRest(c *repository.Contents, s upload.TierStatus) bool {
	live := liveObjects(b.catalog.Reader())
	if s.Lag > 0 || s.Err != nil || s.Copying+s.Missing > 0 || len(c.Tiered()) != len(live) || b.catalog.Reader().Objects().Count() != len(live) {
		return false
	}
	for _, p := range b.live {
		policy, _, _ := b.catalog.Reader().Policy(p.number)
		objects, _ := b.catalog.Reader().Objects().Live(p.number) // the model has no SetDurable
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
