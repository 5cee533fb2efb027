package sim

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// This file restores from the bucket, and compares the result with the model at the index at which it ends.

// topicsSnapshot is a snapshot of the topic metadata after the entry at index. Restored logs are compared with it.
type topicsSnapshot struct {
	index     uint64
	topics    []catalog.Topic
	retention map[*partition]retentionState
	forgotten uint64 // the index up to which the metadata of aborted transactions has been dropped
}

// snapshotTopics saves a snapshot of the topic metadata after the entry at index, if the run has a backup.
func (w *world) snapshotTopics(index uint64) {
	if w.bucket != nil {
		w.snapshots = append(w.snapshots, topicsSnapshot{
			index:     index,
			topics:    listTopics(w.catalog.Reader()),
			retention: w.retentionStates(),
			forgotten: w.catalog.Reader().Watermarks().AbortsForgottenUpTo,
		})
	}
}

// topicsAt returns the topic metadata as it was after the entry at index.
func (w *world) topicsAt(index uint64) topicsSnapshot {
	if i := sort.Search(len(w.snapshots), func(i int) bool { return w.snapshots[i].index > index }); i > 0 {
		return w.snapshots[i-1]
	}
	return topicsSnapshot{}
}

// restoreTarget is the point at which a restore should stop. For a restore to just before a topic's deletion, index is
// the entry at which the restored log must end.
type restoreTarget struct {
	rebuild.Point
	index uint64
}

// someTarget returns a random point to restore to: a recent time, an offset, the latest topic deletion, or the end.
func (b *bucketService) someTarget() (t restoreTarget) {
	rng := b.random("restores")
	switch rng.IntN(4) {
	case 0:
		t.Time = wallTime(b.now - rng.between(0, b.backupRetention+b.uploadInterval)).Truncate(time.Millisecond)
	// The greater of two random numbers favours recent offsets.
	case 1:
		t.BeforeGlobalOffset = uint64(1 + max(rng.IntN(len(b.records)+1), rng.IntN(len(b.records)+1)))
	case 2:
		t = b.beforeLastDeletion()
	}
	return t
}

// beforeLastDeletion returns the restore target just before the entry that has last deleted a topic. If no topic was
// deleted, it returns the zero target, which restores everything.
func (b *bucketService) beforeLastDeletion() (t restoreTarget) {
	for _, p := range b.partitions {
		if p.deletionIndex <= t.index {
			continue
		}
		if name := deletedName(b.world, p); name != "" {
			t.DeletionOf, t.index = name, p.deletionIndex-1
		}
	}
	return t
}

// deletedName returns the name that the topic of a deleted partition had, or "" if the model does not know it.
func deletedName(w *world, p *partition) string {
	for _, topic := range w.topicsAt(p.deletionIndex - 1).topics {
		if slices.Contains(topic.Partitions, p.number) {
			return topic.Name
		}
	}
	return ""
}

// restored describes a restore from a backup: the log that was downloaded, the plan of which objects to use, the new
// node's identity, and the bucket that was read.
type restored struct {
	*rebuild.Source // nil unless the log was verified
	plan            *repository.Plan
	id              core.Identity
	objects         store
}

// restore restores the backup in the given store onto a simulated disk. The restored log ends at the target or, if the
// target is zero, at the end of the backup.
func (b *bucketService) restore(objects store, disk *vfs.Mem, target rebuild.Point) (r restored, err error) {
	ctx := context.Background()
	r.objects = objects
	if r.plan, err = rebuild.PlanFor(ctx, b.listContents(objects), "", target); err != nil {
		return r, err
	}
	o := rebuild.Options{
		Until:        target,
		FS:           disk,
		SegmentBytes: storage.MinSegmentBytes,
		Rand:         rand.New(rand.NewPCG(b.random("cores").Uint64(), 3)),
		Now:          func() time.Time { return wallTime(b.now) },
		Executor:     executor.NewManual(time.Unix(1, 0).Add(b.now)),
	}
	r.id, err = rebuild.Restore(ctx, r.plan, repository.Transfer{}, dir, o, func(s *rebuild.Source) error {
		r.Source = s
		return nil
	})
	b.tracef("restore until %+v from %s and %d archived segments: %v",
		target, r.plan.BaseBackup.Name, len(r.plan.ArchivedSegments), err)
	return r, err
}

// checkSomeRestore checks a restore to a random point, if the bucket has a base backup.
func (b *bucketService) checkSomeRestore() {
	if len(b.checkContents().BaseBackups) > 0 {
		b.checkRestore(b.objects, b.someTarget())
	}
}

// checkRestore restores the backup to t, and compares the result with the model. The restore may fail only if t is
// outside the periods that the backup covers.
func (b *bucketService) checkRestore(objects store, t restoreTarget) {
	disk := vfs.NewMem()
	r, err := b.restore(objects, disk, t.Point)
	// A restore loads a base backup and replays later entries, so a target within the base backup may be unreachable.
	outside := r.plan != nil && r.plan.TargetInBaseBackup
	if t.DeletionOf != "" {
		// The target is the moment before a topic was deleted.
		ranges := b.listContents(objects).Ranges()
		outside = !covers(ranges, t.index, t.index+1)
		// Until that deletion is uploaded, the backup's last one can be that of an earlier topic with the name.
		uploaded := slices.ContainsFunc(ranges, func(r repository.Range) bool { return r.End.Index > t.index })
		if !uploaded && err == nil && slices.ContainsFunc(b.partitions, func(p *partition) bool {
			return p.deletionIndex == r.End.Index+1 && deletedName(b.world, p) == t.DeletionOf
		}) {
			t.index = r.End.Index
		}
	}
	// A delayed upload can bring back the manifest of an expired base backup whose segments are already deleted. A
	// restore from it may fail.
	late := errors.Is(err, repository.ErrMissing) && t.precedes(b.listContents(objects).Ranges())
	if late || outside && (errors.Is(err, rebuild.ErrIncomplete) || errors.Is(err, rebuild.ErrNoDeletion)) {
		b.stats.RefusedRestores++
		return
	}
	if err == nil {
		err = errors.Join(b.checkPoint(r, t), b.compare(disk, r))
	}
	if err != nil {
		b.failRun("restore until %+v: %v", t.Point, err)
	}
}

// precedes reports whether t is earlier than everything that can be restored from ranges.
func (t restoreTarget) precedes(ranges []repository.Range) bool {
	if len(ranges) == 0 {
		return false
	}
	// Only one kind of target is set: a time, an offset, or an entry index.
	first := ranges[0].BaseBackups[0]
	return !t.Time.IsZero() && t.Time.Before(first.Time) ||
		t.BeforeGlobalOffset > 0 && t.BeforeGlobalOffset <= first.End.Offset ||
		t.index > 0 && t.index < first.End.Index
}

// checkPoint returns an error if the restored log does not end where the target t requires.
func (b *bucketService) checkPoint(r restored, t restoreTarget) error {
	switch end := r.End; {
	// The simulator learns the committed entries by reading them from the nodes, and falls behind if their copies are
	// corrupt. It cannot judge a restore that ends at an entry that it has not read yet.
	case end.Index > b.lastCommitted:
	case t.DeletionOf != "":
		b.stats.DeletionRestores++
		if end.Index != t.index {
			return fmt.Errorf("it ends after entry %d instead of %d", end.Index, t.index)
		}
	case t.BeforeGlobalOffset > 0:
		b.stats.OffsetRestores++
		if end.Offset > t.BeforeGlobalOffset {
			return fmt.Errorf("it ends at offset %d", end.Offset)
		}
		// A restore keeps whole entries. It has stopped too early if the next entry also ends by the target offset.
		if end.Offset < r.plan.End.Offset && b.stats.Rebootstraps == 0 {
			nextEntryEnd := b.committedPositions[b.records[end.Offset].index]
			if nextEntryEnd.Offset <= t.BeforeGlobalOffset {
				return fmt.Errorf("it ends early, at offset %d", end.Offset)
			}
		}
	// A restore to a time must contain no record that was sent later. Check that only if the restore went by the
	// leader's clock readings in the log. Otherwise it went by record timestamps, which in the simulator are from 1970.
	case !r.ClockTime.IsZero():
		b.stats.TimeRestores++
		for _, record := range b.records[:end.Offset] {
			if sent := b.sentAt[record.name]; wallTime(sent - b.clockTolerance()).After(t.Time) {
				return fmt.Errorf("it has %v, which was sent at %v", record, sent)
			}
		}
	}
	return nil
}

// compare opens the restored log on disk. It returns an error unless the topics, offsets and committed records match
// the simulator's model as of the log's last entry.
func (b *bucketService) compare(disk *vfs.Mem, r restored) error {
	if r.End.Index > b.lastCommitted {
		// The model does not have that entry yet.
		return nil
	}
	if p, known := b.committedPositions[r.End.Index]; known && p != r.End {
		return fmt.Errorf("it ends at %+v instead of %+v", r.End, p)
	}
	log, err := storage.Open(dir, storage.Options{
		FS:           disk,
		Executor:     executor.NewManual(time.Unix(1, 0)),
		ManualCommit: true,
		SegmentBytes: storage.MinSegmentBytes,
	})
	if err != nil {
		return err
	}
	defer log.Close() // the disk is not used again
	self := r.id.Peer.Node()
	c, err := core.New(core.Config{
		Self: self, Nodes: []core.Node{{ID: self}}, Preferred: self, Log: log, Rand: rand.New(rand.NewPCG(1, 1)),
		ElectionTicks: electionTicks, ReportTicks: reportTicks, TimeoutTicks: timeoutTicks,
	})
	if err != nil {
		return err
	}
	want := b.topicsAt(r.End.Index)
	same := func(a, b catalog.Topic) bool { return a.Name == b.Name && slices.Equal(a.Partitions, b.Partitions) }
	if got := listTopics(c.Catalog()); !slices.EqualFunc(got, want.topics, same) {
		return fmt.Errorf("it has the topics %v after entry %d, not %v", got, r.End.Index, want.topics)
	}
	b.stats.Restores++
	if want.forgotten > b.topicsAt(r.plan.BaseBackup.End.Index).forgotten {
		b.stats.PurgedRestores++
	}
	reader := readpath.Reader{Log: log, Catalog: c.Catalog(), Cache: b.newCache(r.objects)}
	if len(liveObjects(c.Catalog())) > 0 {
		b.stats.TieredRestores++
	}
	return b.comparePartitions(reader, r, want)
}

// comparePartitions returns an error unless each partition of the restored log r has the offsets and records that the
// simulator's model had at the log's last entry. want is the model's topic metadata at that entry.
func (b *bucketService) comparePartitions(reader readpath.Reader, r restored, want topicsSnapshot) error {
	for _, p := range b.partitions {
		retention, exists := want.retention[p]
		if !exists {
			continue
		}
		count := sort.Search(len(p.records), func(i int) bool { return p.records[i].index > r.End.Index })
		end := endOf(p.records[:count])
		if u, err := reader.Catalog.Usage(p.number); err != nil || u.Start != retention.start || u.End != end {
			return fmt.Errorf("partition %d has %+v instead of the offsets from %d to %d: %v",
				p.number, u, retention.start, end, err)
		}
		found, err := readVisible(reader, p, retention.start, end)
		if errors.Is(err, repository.ErrMissing) && r.End.Index < b.windowStart {
			// The restore used an expired backup that a delayed upload has brought back, so its tiered objects may be
			// gone.
			continue
		}
		if err == nil {
			err = b.compareRecords(r, p.between(retention.start, end), found)
		}
		if err != nil {
			return fmt.Errorf("after entry %d: %w", r.End.Index, err)
		}
	}
	return nil
}

// readVisible reads p from offset to end with read_committed, and returns the records' unique names by offset.
func readVisible(reader readpath.Reader, p *partition, offset, end uint64) (map[uint64]string, error) {
	found := map[uint64]string{}
	for {
		committed := reader.With(readpath.ReadCommitted)
		batches, next, lease, err := committed.Visible(nil, p.number, offset, end, storage.Limit{Bytes: 1 << 20})
		for _, b := range batches {
			records, failed := p.decode(b.Body, b.Offset)
			err = errors.Join(err, failed)
			for _, r := range records {
				found[r.offset] = r.name
			}
		}
		lease.Release()
		if err != nil || next == offset {
			return found, err
		}
		offset = next
	}
}

// compareRecords returns an error unless a restored partition has the expected records. namesByOffset has the unique
// names of the records that a read_committed read has returned. A record may be missing if compaction can have removed
// it, or if the restore has warned of losses.
func (b *bucketService) compareRecords(r restored, records []*record, namesByOffset map[uint64]string) error {
	warned := len(r.ExpiredPartitions) > 0 || len(r.MaybeIncompleteTopics) > 0
	latest := map[string]*record{}
	// Go backwards, so that the newest record of each key is seen first.
	for _, want := range slices.Backward(records) {
		p := want.partition
		later := latest[want.key]
		got, has := namesByOffset[want.offset]
		// A reader must not see control records, unused offsets (holes), or aborted or open transactions.
		if want.control || want.hole || want.aborted() || want.openAt(r.End.Index) {
			if has {
				return fmt.Errorf("a reader gets %v", want)
			}
			continue
		}
		latest[want.key] = cmp.Or(later, want)
		overwritten := later != nil
		compacted := p.compacted && want.key != "" && (overwritten || want.tombstone && b.mayHaveAgedOut(want))
		tombstoneMissing := overwritten && later.tombstone && namesByOffset[later.offset] == ""
		switch {
		case has && got != want.name:
			return fmt.Errorf("a reader gets %.20q instead of %v", got, want)
		case warned || want.offset < p.formerLogStart:
			// The record may be missing: the restore has warned, or the log start offset had already passed it.
		case !has && !compacted:
			return fmt.Errorf("a reader is missing %v", want)
		case has && !want.tombstone && tombstoneMissing:
			// A deleted key has reappeared.
			return fmt.Errorf("a reader gets %v, but not its tombstone", want)
		}
	}
	return nil
}

// checkDamagedCopy tests that a restore does not lose data silently. It damages one object in a copy of the bucket, and
// restores from the copy. The restore must either report the problem or return the right records.
func (b *bucketService) checkDamagedCopy() {
	minEndIndex, _ := restorableEnd(b.checkContents())
	if minEndIndex == 0 {
		return
	}
	objects := maps.Clone(b.objects)
	disk := vfs.NewMem()
	key := b.damage(objects, anyDamage)
	if _, exists := objects[key]; !exists || len(b.listContents(objects).Problems()) > 0 {
		// The object is gone, or the listing warns about it. The restore then need only reach the index that the other
		// objects declare as uploaded.
		minEndIndex = confirmedIn(objects, key)
	}
	b.stats.DamagedCopies++
	r, err := b.restore(objects, disk, rebuild.Point{})
	switch {
	case errors.Is(err, repository.ErrMissing),
		errors.Is(err, repository.ErrDamaged),
		errors.Is(err, repository.ErrEmpty):
		b.stats.RefusedCopies++
		return
	case err == nil && r.End.Index < minEndIndex:
		err = fmt.Errorf("it silently ends after entry %d instead of %d", r.End.Index, minEndIndex)
	case err == nil:
		err = b.compare(disk, r)
	}
	// A damaged tiered object is noticed only when its records are read, which is acceptable.
	if err != nil && !(isTiered(key) && errors.Is(err, readpath.ErrBucket)) {
		b.failRun("restore from a damaged bucket: %v", err)
	}
}

// confirmedIn returns the highest entry index that the backup's own objects declare as uploaded. Such an index is in
// the JSON of a "head/" object, and in the seventh field of each segment's key in "log/". A head object with damagedKey
// is skipped, and anything unparsable counts as 0. See storage/repository/FORMAT.md.
func confirmedIn(objects store, damagedKey string) (index uint64) {
	for key, data := range objects {
		var head struct {
			RestorableEnd struct{ Index uint64 } `json:"restorable_end"`
		}
		if strings.HasPrefix(key, "head/") && key != damagedKey {
			_ = json.NewDecoder(bytes.NewReader(data)).Decode(&head)
		}
		if strings.HasPrefix(key, "log/") {
			head.RestorableEnd.Index, _ = strconv.ParseUint(strings.Split(key, "-")[6], 10, 64)
		}
		index = max(index, head.RestorableEnd.Index)
	}
	return index
}

// restoreCluster restores the backup to an empty disk after the cluster was lost, while the power may fail. It returns
// the node with that disk, or nil if the new cluster must be built from a surviving disk instead.
func (w *world) restoreCluster() *node {
	b := w.bucket
	rng := w.random("disaster")
	if b == nil || rng.IntN(4) == 0 {
		return nil
	}
	c := b.checkContents()
	until := b.someTarget().Point
	if end, _ := restorableEnd(c); end == 0 || end > w.lastCommitted {
		return nil
	}
	plan, err := rebuild.PlanFor(context.Background(), c, "", until)
	if err != nil || plan.TargetInBaseBackup || until.DeletionOf != "" {
		// The random target is unreachable, or may be: it lies inside a base backup, or depends on a topic's deletion.
		// Restore everything instead.
		until = rebuild.Point{}
	}
	disk, r := w.restoreDespitePowerFailures(until, rng)
	w.stats.BucketRecoveries++
	// Give the disk to the node that the restored log belongs to, or else to node 1.
	n := w.nodes[cmp.Or(r.Peer.Node(), 1)-1]
	n.disk, n.fault = disk, diskFault{}
	n.uncommittedTail = nil
	// Later checks are more lenient with a lagging node, where compaction may have removed a record in favour of one
	// that the node never received. That cannot happen in a backup, so treat the node as fully caught up.
	n.lastDurable = w.lastCommitted
	return n
}

// restoreDespitePowerFailures restores the backup up to the given point onto a new disk, which it returns. It repeats
// the restore until it completes, and schedules a power failure in half of the attempts.
func (w *world) restoreDespitePowerFailures(until rebuild.Point, rng *stream) (*vfs.Mem, restored) {
	machine := &node{world: w, disk: vfs.NewMem()}
	var r restored
	for done := false; !done; {
		machine.fault = diskFault{opsUntilFailure: pick(rng, 0, 1+rng.IntN(300))}
		machine.disk.Inject(machine.injectDiskFault)
		var err error
		r, err = w.bucket.restore(w.bucket.objects, machine.disk, until)
		machine.disk.Inject(nil)
		done = !machine.fault.powerOff
		if !done {
			w.stats.InterruptedRestores++
			machine.disk = machine.disk.Crash(rng.Rand)
			_, err = rebuild.Resume(machine.disk, dir)
			// If the directory is not vacant, the log was installed despite the power failure.
			done = rebuild.CheckVacant(machine.disk, dir) != nil
		}
		if err != nil && !errors.Is(err, rebuild.ErrInterrupted) {
			w.failRun("restore after a disaster: %v", err)
		}
	}
	return machine.disk, r
}
