package sim

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/server/internal/bundler"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// This file writes to direct topics, and checks the invariants of docs/internals/direct-topics.md. It runs the server's
// bundler. The broker's queue for each connection uses goroutines, so tests with real servers cover that.

// hasDirectTopics reports whether the run creates direct topics.
func (w *world) hasDirectTopics() bool { return w.hasTiering() && w.plan.direct }

// isBundle reports whether key names a bundle of a direct topic.
func isBundle(key string) bool { return strings.HasPrefix(key, "direct/") }

// bundledBatches has each batch that was ever put into a bundle, by its stub.
type bundledBatches map[batch.Stub][]byte

// resolve returns the batch for which a stub stands, or body itself if it is no stub.
func (b bundledBatches) resolve(body []byte) []byte {
	if stub, err := batch.ParseStub(body); err == nil {
		return b[stub]
	}
	return body
}

// createDirectTopic creates a direct topic, unless there are two already.
func (b *bucketService) createDirectTopic(rng *stream) {
	leader, _, ok := b.leader()
	if !ok || leader.version.isOld() || len(b.catalog.Reader().Objects().DirectTopics().Topics) >= 2 {
		return
	}
	b.topicsCreated++
	change := catalog.Change{
		Op: catalog.Create, Name: fmt.Sprintf("direct-%d", b.topicsCreated), Partitions: uint32(1 + rng.IntN(3)),
		Settings: []catalog.SettingValue{
			{Setting: catalog.RetentionMillis, Value: pick(rng, "-1", "15000", "15000")},
			{Setting: catalog.Storage, Value: "direct"},
		},
	}
	leader.later(0, func() {
		leader.append(core.NewChanges(change), func(a *core.Append) {
			b.tracef("direct: %v: %v %v", change, a.Err, a.ChangeErrors)
		})
		leader.handleReady()
	})
}

// appendProduced appends the batches of a client. Most requests for direct topics go through the bucket: a random node
// uploads their batches, and n appends the stubs. done is never called if the uploading node dies.
func (n *node) appendProduced(a *core.Append, next gather.Next, done func(*core.Append)) {
	isDirect := func(b core.Batch) bool {
		_, direct := n.core.Catalog().Objects().DirectTopicOf(b.Partition)
		return direct
	}
	if !slices.ContainsFunc(a.Batches, isDirect) || a.Batches[0].Conditional {
		n.appendShared(a, next, done)
		return
	}
	rng := n.random("direct writes")
	if rng.IntN(8) == 0 { // as from a client of another protocol
		n.appendShared(a, next, done)
		return
	}
	w := &directWrite{original: a, leader: n, leaderPID: n.pid, home: pick(rng, n.running()...), next: next, done: done}
	rest := a.Data[core.Headroom(len(a.Batches)):]
	for _, b := range a.Batches {
		w.bodies = append(w.bodies, slices.Clone(rest[:b.Length]))
		rest = rest[b.Length:]
	}
	n.bucket.spawn(w.home, 0, w.upload)
}

// homeState is the part of a simulated process that uploads bundles.
type homeState struct {
	bundler *bundler.Bundler
	// toCopy has the bundles that the process has written as if to a copy of the bucket, which would have the claim.
	toCopy map[batch.BundleID]bool
}

// bundlerScheduler runs the bundler's tasks as tasks that may use the bucket.
type bundlerScheduler struct{ taskScheduler }

// Go starts a task that sees an unmount of the bucket at once.
func (s bundlerScheduler) Go(_ *sync.WaitGroup, run func()) {
	s.n.bucket.spawn(s.n, 0, func(t *bucketTask) {
		t.tiering = true
		t.beginCall()
		run()
	})
}

// startBundler gives a newly booted node its bundler. It has so few slots that bundles must often wait for one.
func (n *node) startBundler() {
	rng := n.random("direct writes")
	newID := func(topic uint32) batch.BundleID {
		id := batch.BundleID{Topic: topic, Generation: n.core.Catalog().Objects().Generation().Current}
		binary.BigEndian.PutUint64(id.Name[8:], rng.Uint64())
		return id
	}
	n.home = homeState{toCopy: map[batch.BundleID]bool{}, bundler: bundler.New(bundler.Options{
		NewID:     newID,
		Upload:    n.uploadBundle,
		Limits:    limit.New(limit.Plan{Direct: 1 << 30, Uploads: pick(rng, 2, 4, 64)}),
		Scheduler: bundlerScheduler{taskScheduler{n}},
	})}
}

// uploadBundle is the bundler's upload. Half of the nodes that do not see the real bucket cannot tell.
func (n *node) uploadBundle(ctx context.Context, id batch.BundleID, batches [][]byte) error {
	if n.mount.mounted() || n.random("direct writes").IntN(2) == 0 {
		return n.uploader.UploadBundle(ctx, id, batches)
	}
	n.home.toCopy[id] = true
	return nil
}

// directWrite is a produce request on its way through the bucket.
type directWrite struct {
	original     *core.Append
	bodies       [][]byte // of its batches; upload replaces those of direct topics with stubs
	bundles      []writtenBundle
	home, leader *node
	leaderPID    uint64
	next         gather.Next
	done         func(*core.Append)
}

// writtenBundle is a bundle, and the process that has uploaded it.
type writtenBundle struct {
	id      batch.BundleID
	process uint64
}

// upload runs on the home. It passes the request's batches for direct topics to the bundler, and forwards the stubs.
func (w *directWrite) upload(t *bucketTask) {
	rng := t.random("direct writes")
	failure := w.replaceWithStubs(t)
	delay := rng.between(0, t.plan.networkDelay)
	if rng.faultOneIn(10) {
		delay = rng.between(0, 4*time.Second)
	}
	t.after(delay, func() {
		w.leader.ifRunning(w.leaderPID, func() {
			if failure != nil {
				w.refuse(failure)
			} else {
				t.spawn(w.leader, 0, w.appendStubs)
			}
		})
	})
}

// replaceWithStubs waits until the bundler has uploaded the batches that the home knows to be direct.
func (w *directWrite) replaceWithStubs(t *bucketTask) error {
	var batches []bundler.Batch
	var positions []int // of the batches in w.bodies
	for i, b := range w.original.Batches {
		if topic, direct := w.home.core.Catalog().Objects().DirectTopicOf(b.Partition); direct {
			batches = append(batches, bundler.Batch{
				Topic: topic, Partition: b.Partition, Body: w.bodies[i], Checksum: batch.Checksum(w.bodies[i]),
			})
			positions = append(positions, i)
		}
	}
	if len(batches) == 0 {
		return nil
	}
	home, rng := w.home.home, t.random("direct writes")
	memory, _ := home.bundler.Reserve(context.Background(), pick(rng, "one user", "another"), 1) // there is plenty
	r := home.bundler.Add(batches, memory, t.clock().Add(pick(rng, time.Second, bundler.Timeout)))
	if rng.IntN(2) == 0 {
		home.bundler.Hurry([]*bundler.Request{r})
	}
	for !isClosed(r.Done()) {
		t.sleep(20 * time.Millisecond)
	}
	if r.Err() != nil {
		return r.Err()
	}
	for k, i := range positions {
		stub, err := batch.ParseStub(r.Stub(k))
		if err != nil {
			t.failRun("node %d: %v", w.home.id, err)
		}
		t.bundled[stub] = w.bodies[i]
		w.bodies[i] = r.Stub(k)
		process := uint64(w.home.id)<<32 | w.home.pid
		if home.toCopy[stub.Bundle] { // a node gets another bucket only by a restart
			process = rng.Uint64()
		}
		w.bundles = append(w.bundles, writtenBundle{stub.Bundle, process})
	}
	return nil
}

func isClosed(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}

// refuse completes the request with an error that says that nothing was appended.
func (w *directWrite) refuse(cause error) {
	w.leader.tracef("%d: refuses a direct write: %v", w.leader.id, cause)
	w.leader.stats.RefusedStubs++
	w.original.Err = core.ErrOverloaded
	w.done(w.original)
	w.leader.wakeReady()
}

// appendStubs runs on the node that the home takes for the leader.
func (w *directWrite) appendStubs(t *bucketTask) {
	t.tiering = true
	t.beginCall()
	n := w.leader
	for _, b := range w.bundles { // a home that lags may not know the topic, and sends the client to the leader
		if err := n.uploader.AdmitBundles(context.Background(), b.process, []batch.BundleID{b.id}); err != nil {
			n.later(0, func() { w.refuse(err) })
			return
		}
	}
	rows := slices.Clone(w.original.Batches)
	for i := range rows {
		rows[i].Checksum = batch.Checksum(w.bodies[i])
	}
	stubs := core.NewAppend(rows, w.bodies...)
	stubs.Independent = w.original.Independent
	n.later(t.schedulingDelay(), func() {
		n.appendShared(&stubs, w.next, func(a *core.Append) {
			*w.original = *a
			w.done(w.original)
		})
		n.handleReady()
	})
}

// checkStub checks a committed batch if it is a stub, and returns its bundle, or else nil.
func (w *world) checkStub(e *storage.Entry, body []byte) *batch.BundleID {
	stub, err := batch.ParseStub(body)
	if err != nil {
		return nil
	}
	w.stats.Stubs++
	b, key := w.bucket, repository.BundleKey(stub.Bundle)
	if current := w.catalog.Reader().Objects().Generation().Current; stub.Bundle.Generation+1 < current {
		w.failRun("entry %d has a stub for %s, which is too old for generation %d", e.Index, key, current)
	}
	object := b.uploaded[key]
	if object == nil {
		object = b.inherited[key]
	}
	if object == nil {
		w.failRun("entry %d has a stub for %s, which has never reached the bucket", e.Index, key)
	}
	if stored, err := repository.BatchAt(object, stub, 0); err != nil || !bytes.Equal(stored, b.bundled[stub]) {
		w.failRun("entry %d has a stub for %s, which has another batch there: %v", e.Index, key, err)
	}
	// The leader must have had a majority confirm the bucket in its own term.
	witnesses := 0
	for _, n := range w.nodes {
		if n.mount.mounted() || n.mount.unmountedAt >= b.termBegan[e.Term]-maxLatency {
			witnesses++
		}
	}
	if voters := b.fewestVoters[e.Term]; voters > 1 && witnesses <= voters/2 {
		w.failRun("entry %d has a stub for %s, although only %d of %d voters can have seen the bucket",
			e.Index, key, witnesses, voters)
	}
	return &stub.Bundle
}

// checkBundlesKept checks that the bucket, or the one of the cluster from which this one was restored, has each bundle
// that a reader needs now, or after a restore to restoreIndex or a later entry.
func (b *bucketService) checkBundlesKept(restoreIndex uint64) {
	then := b.topicsAt(restoreIndex)
	for _, p := range b.partitions {
		retention, existed := then.retention[p]
		for _, r := range p.records {
			needed := r.index > restoreIndex || existed && r.offset >= retention.start
			if r.bundle == nil || !needed || r.aborted() {
				continue
			}
			if key := repository.BundleKey(*r.bundle); b.objects[key] == nil && b.inherited[key] == nil {
				b.failRun("the bucket is missing the bundle %s of %v, which is needed from entry %d on", key, r,
					restoreIndex)
			}
		}
	}
}

// bundlesAtRest reports whether the bucket of an idle cluster has all bundles that readers need, even those that it has
// inherited, and no folder below a topic's floor.
func (b *bucketService) bundlesAtRest(status upload.DirectStatus) bool {
	if !b.hasTiering() { // without Uploader.Tier, which looks after the bundles, a run has no direct topics
		return true
	}
	if status.Err != nil || status.Damage != nil || !status.Compared {
		return false
	}
	direct := b.catalog.Reader().Objects().DirectTopics()
	floors := repository.Floors{Topics: map[uint32]uint64{}, NextPartition: direct.NextPartition}
	for _, t := range direct.Topics {
		oldest := direct.Generation.Current
		for _, number := range t.Partitions {
			usage, _ := b.catalog.Reader().Usage(number) // the partition exists
			for _, r := range b.modelOf(number).between(usage.Start, usage.End) {
				if r.bundle == nil || r.aborted() {
					continue
				}
				if b.objects[repository.BundleKey(*r.bundle)] == nil {
					return false
				}
				oldest = min(oldest, r.bundle.Generation)
			}
		}
		floors.Topics[t.Partitions[0]] = catalog.OldestAccepted(oldest)
	}
	folders, _ := repository.ListFolders(context.Background(), b.objects) // a store does not fail
	return !slices.ContainsFunc(folders, func(f repository.Folder) bool { return !floors.Needs(f) })
}
