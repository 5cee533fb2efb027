package catalog

import (
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
)

// controlRemovals is like controlStarts, but also has the [Removal] of each partition. It needs [SafeDefaultsLevel].
var controlRemovals = defineControl(0x1e)

// Removal locates the newest record that retention or a trim has removed from a partition. A reader that knows only its
// global offset needs that to tell whether it has missed a record, because the log no longer has the answer.
type Removal struct {
	GlobalEnd uint64 // the global offset after the record
	Index     uint64 // of the entry that has removed it
}

// merge returns the later of two removals in one partition. It does not matter which of them the catalog sees first.
func (r Removal) merge(other Removal) Removal {
	return Removal{max(r.GlobalEnd, other.GlobalEnd), max(r.Index, other.Index)}
}

// removalTable is the part of the catalog that has the last [Removal] of each partition.
type removalTable struct {
	topics      *topicTable
	byPartition map[uint32]Removal
	edits       effects[removalEdit]
}

// removalEdit is the effect of a control entry on the removals.
type removalEdit struct {
	added             map[uint32]Removal
	deletedPartitions map[uint32]uint32
}

func (t *removalTable) reset(*origin) {
	*t = removalTable{topics: t.topics, byPartition: map[uint32]Removal{}}
}

// add queues the removals and the deleted partitions that the topic table has found in e.
func (t *removalTable) add(e *entry) error {
	if len(e.removals) > 0 || len(e.deletedPartitions) > 0 {
		t.edits.push(e, removalEdit{e.removals, e.deletedPartitions})
	}
	return nil
}

func (t *removalTable) commit(index uint64) {
	t.edits.commit(index, func(edit *removalEdit) { edit.applyTo(t.byPartition) })
}

func (edit *removalEdit) applyTo(byPartition map[uint32]Removal) {
	for partition, r := range edit.added {
		byPartition[partition] = byPartition[partition].merge(r)
	}
	for partition := range edit.deletedPartitions {
		delete(byPartition, partition)
	}
}

func (t *removalTable) truncate(index uint64) { t.edits.truncate(index) }

// checkpoint adds all removals, including uncommitted ones, in extra entries that follow the checkpoint's first part.
func (t *removalTable) checkpoint(d *checkpointDraft) {
	if !d.isFirstPart() {
		return
	}
	all := maps.Clone(t.byPartition)
	for edit := range t.edits.all() {
		edit.applyTo(all)
	}
	// A catalog that was loading may have taken removals for partitions that it has never seen deleted.
	maps.DeleteFunc(all, func(partition uint32, _ Removal) bool { return t.topics.get(partition, inLatest) == nil })
	if len(all) == 0 {
		return
	}
	unwritten := slices.Sorted(maps.Keys(all))
	d.attachments = append(d.attachments, func(maxBytes int) (body []byte, last bool) {
		count := min(max(maxBytes/removalBytes, 1), len(unwritten))
		body = []byte{controlRemovals}
		for _, partition := range unwritten[:count] {
			const keepStart = 0
			body = field.AppendUvarints(body, uint64(partition), keepStart, all[partition].GlobalEnd, all[partition].Index)
		}
		unwritten = unwritten[count:]
		return body, len(unwritten) == 0
	})
}

// removalBytes is the approximate size of a removal in a checkpoint.
const removalBytes = 14

func (t *removalTable) checkpointBytes() int { return removalBytes * len(t.byPartition) }
