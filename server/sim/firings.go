package sim

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file checks these guarantees of docs/internals/scheduled-records.md:
//
//   - No record fires before its time, by the true clock, or while a restore has paused its schedule topic.
//   - Only the latest committed record of an id fires, once, and not while a later one is in an open transaction.
//   - A fired record is in the same entry as its tombstone.
//   - After the faults, each record that is due fires.
//
// The checks need no state besides the committed records, so they also hold after a disaster.

const (
	// The name of a fired record is firedPrefix, the name of the scheduled record, firedSeparator and a number. That of its
	// tombstone is spentPrefix and a number.
	firedPrefix, firedSeparator, spentPrefix = "fired ", " #", "spent "
	// firingTimeout is how long a cluster that has recovered may take to fire the records that are due.
	firingTimeout = time.Minute
)

// dueAt returns the time of the scheduled record with a name. ok is false for a tombstone.
func dueAt(name string) (at time.Time, ok bool) {
	var millis int64
	_, err := fmt.Sscanf(name, scheduledFormat, &millis, new(string))
	return time.UnixMilli(millis), err == nil
}

// appendFiring appends an entry that fires scheduled records, and suspends the calling task until the outcome is known.
func appendFiring(b brokerNode, a *core.Append) error {
	n := b.n
	if schedule, _ := catalog.ScheduleOf(n.core.Catalog(), a.Batches[0].Partition); schedule.Paused {
		n.failRun("node %d fires records of partition %d, which is paused", n.id, a.Batches[0].Partition)
	}
	// Give each record a new name, so that the model can tell two firings of one record apart.
	ops := b.rename(a, func(_ int, records []batch.Record) (names []string) {
		for i := range records {
			prefix := spentPrefix
			if records[i].Value != nil {
				original := name(&records[i])
				if at, _ := dueAt(original); wallTime(n.now).Before(at) {
					n.failRun("node %d fires %q %v early", n.id, original, at.Sub(wallTime(n.now)))
				}
				prefix = firedPrefix + original + firedSeparator
			}
			names = append(names, b.giveName(prefix, &records[i]))
		}
		return names
	})
	err := b.appendAndWait(a)
	n.tracef("%d: fires %q: %v", n.id, ops[len(ops)-1].Values, err)
	for i, op := range ops {
		b.recordOutcome(op, a.Batches[i].BaseOffset, cmp.Or(err, a.Batches[i].Err))
	}
	if errors.Is(err, storage.ErrNotAtEnd) {
		n.stats.Jobs.OvertakenFirings++
	}
	return err
}

// checkFirings checks the records that one committed entry fires.
func checkFirings(w *world, entry []*record) {
	spent := slices.DeleteFunc(slices.Clone(entry), func(r *record) bool { return !strings.HasPrefix(r.name, spentPrefix) })
	for _, r := range entry {
		original, isFired := strings.CutPrefix(r.name, firedPrefix)
		if !isFired {
			continue
		}
		original, _, _ = strings.Cut(original, firedSeparator)
		source := findScheduled(w, r.partition.topic, original)
		if source == nil {
			w.failRun("entry %d fires %q, which was not scheduled for %s", r.index, original, r.partition.topic)
		}
		i := slices.IndexFunc(spent, func(t *record) bool { return t.partition == source.partition && t.key == source.key })
		if i < 0 {
			w.failRun("entry %d fires %v without its tombstone", r.index, source)
		}
		switch latest := latestBefore(spent[i]); {
		case source.aborted() || source.openAt(r.index):
			w.failRun("entry %d fires the uncommitted record %v", r.index, source)
		case latest.openAt(r.index):
			w.failRun("entry %d fires %v, although its id is undecided: %v", r.index, source, latest)
		case strings.HasPrefix(latest.name, spentPrefix):
			w.failRun("entry %d fires %v, although its id has fired in entry %d", r.index, source, latest.index)
		case latest != source:
			w.failRun("entry %d fires %v, which was overridden by %v", r.index, source, latest)
		}
		spent = slices.Delete(spent, i, i+1)
		w.stats.Jobs.Fired++
		if source.txn != nil {
			w.stats.Jobs.FiredFromTransactions++
		}
	}
	if len(spent) > 0 {
		w.failRun("entry %d removes the scheduled record with the key %q without firing it", spent[0].index, spent[0].key)
	}
}

// findScheduled returns the committed record with a name in the schedule topic of a target, or nil.
func findScheduled(w *world, target, name string) *record {
	for _, p := range schedulePartitions(w) {
		if offset, found := p.offsets[name]; found && p.topic == target+catalog.ScheduleSuffix {
			return p.at(offset)
		}
	}
	return nil
}

// latestBefore returns the last record before r that has the same key and is not aborted, or r if there is none.
func latestBefore(r *record) *record {
	for _, earlier := range slices.Backward(r.partition.between(0, r.offset)) {
		if earlier.key == r.key && !earlier.aborted() {
			return earlier
		}
	}
	return r
}

// haveAllFired reports whether no pending record is due. It fails the run if one is, although the cluster has been working
// for firingTimeout.
func haveAllFired(w *world, healedFor time.Duration) bool {
	for _, p := range schedulePartitions(w) {
		for _, r := range p.records {
			if r.tombstone || r.aborted() || p.latestByKey[r.key] != r.offset {
				continue
			}
			if at, _ := dueAt(r.name); at.After(wallTime(w.now)) {
				continue
			}
			if healedFor > firingTimeout {
				w.failRun("%v is due, but never fires", r)
			}
			return false
		}
	}
	return true
}
