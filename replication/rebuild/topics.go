package rebuild

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
)

// Topic summarizes a topic of the log that is being rebuilt.
type Topic struct {
	Name       string
	Partitions int
	Records    uint64 // offsets between the log start and end offsets, including compacted ones
}

// allTopics returns every topic in the cluster metadata c, sorted by name.
func allTopics(c *catalog.Catalog) []catalog.Topic { return c.Reader().List("", math.MaxInt) }

// Topics returns the topics at the end of the log, sorted by name. If no cluster can be built from the log, the error
// wraps ErrDamaged or ErrIncomplete.
func (s *Source) Topics() ([]Topic, error) {
	if err := s.checkUsable(); err != nil {
		return nil, err
	}
	var topics []Topic
	for _, t := range allTopics(s.catalog) {
		topic := Topic{Name: t.Name, Partitions: len(t.Partitions)}
		for _, n := range t.Partitions {
			u, err := s.catalog.Reader().Usage(n)
			if err != nil {
				return nil, err
			}
			topic.Records += u.End - u.Start
		}
		topics = append(topics, topic)
	}
	return topics, nil
}

// CountRecords reads the log again, and returns how many records of a topic a read_committed consumer will get from the
// new cluster. The log does not say how many records a tiered object has, so each offset in one counts as a record.
func (s *Source) CountRecords(ctx context.Context, name string) (records uint64, err error) {
	metadata := s.catalog.Reader()
	topic, _ := metadata.Lookup(name)
	localStarts := map[uint32]uint64{}
	for _, partition := range topic.Partitions {
		usage, err := metadata.Usage(partition)
		if err != nil {
			return 0, err
		}
		objects, _ := metadata.Objects().Live(partition) // fails only in a running node's catalog
		localStarts[partition] = max(usage.Start, objects.End())
		records += localStarts[partition] - usage.Start
	}
	isAborted := s.abortedBatches()
	err = s.walk(ctx, func(item inspect.Item) error {
		e, isEntry := item.(*inspect.EntryItem)
		if !isEntry {
			return nil
		}
		if e.Entry.Index > s.End.Index {
			return errStopWalk
		}
		for row, body := range e.Entry.Batches() {
			start, inTopic := localStarts[row.Partition]
			end := row.Offset + uint64(row.Count)
			if !inTopic || row.IsGap() || end <= start {
				continue
			}
			header, err := batch.ParseHeader(body)
			if err != nil {
				return err
			}
			if !isAborted(row, body) {
				records += min(uint64(header.Count), end-start) // a trim can end within a batch
			}
		}
		return nil
	})
	return records, err
}

// abortedBatches returns a function that reports whether a batch belongs to a transaction that the old cluster has
// aborted, or to one that the new cluster will abort.
func (s *Source) abortedBatches() func(row batch.Row, body []byte) bool {
	type producerPartition struct {
		producer  int64
		partition uint32
	}
	abortedFrom := map[producerPartition]uint64{}
	for _, t := range s.Aborted() {
		for _, first := range t.Starts {
			abortedFrom[producerPartition{t.Producer, first.Partition}] = first.Offset
		}
	}
	listed, forgotten := s.catalog.Reader().LogView().Outcomes, s.catalog.ForgottenOutcomes()
	return func(row batch.Row, body []byte) bool {
		// These calls fail only if the catalog has no such list, and a usable log then has no such batches either.
		isListed, _ := listed.Aborted(row.Partition, row.Offset, body)
		isForgotten, _ := forgotten.Aborted(row.Partition, row.Offset, body)
		from, isOpen := abortedFrom[producerPartition{batch.ProducerID(body), row.Partition}]
		return isListed || isForgotten || isOpen && row.Offset >= from
	}
}

// Aborted returns the transactions that a cluster restored from this log will abort: those that may have lost records
// to damage (torn), and those that are still open at the log's end. Call it before the new log is built.
func (s *Source) Aborted() []catalog.Transaction {
	return slices.Concat(s.salvage.tornTransactions, s.catalog.Reader().Transactions().Open())
}

// MarkerKey helps to identify a transaction that the rebuilt log aborts (see [Source.Aborted]). It returns the key of
// the control record that began the producer's transaction, or "" if the log has lost that record.
func (s *Source) MarkerKey(producer int64) string { return s.markerKeys[producer] }

// noteMarker is called for each marker that begins or ends a transaction in the old log. It keeps the key of the record
// that began each open transaction. If the rebuild aborts the transaction, [Source.MarkerKey] identifies it by that
// key.
func (s *Source) noteMarker(m catalog.Marker, key []byte) {
	if m.Kind == catalog.Begin {
		s.markerKeys[m.Producer] = string(key)
	} else if len(s.Damage) == 0 { // after damage, even an ended transaction may have to be reported as aborted
		delete(s.markerKeys, m.Producer)
	}
}

// Objects returns the number and total size of the tiered objects that readers of the log need, and an error for each
// one that appears in none of the given bucket listings.
func (s *Source) Objects(listings ...repository.TieredSizes) (count int, bytes int64, absent []error) {
	all, _ := s.catalog.Reader().Objects().AllLive() // can fail only on a running node
	for _, objects := range all {
		count += len(objects)
		bytes += objects.Bytes()
		for i := range objects {
			var err error
			for _, listed := range listings {
				if err = listed.Check(&objects[i].Tiered); err == nil {
					break
				}
			}
			if err != nil {
				absent = append(absent, fmt.Errorf("%s: %w", s.catalog.Reader().Objects().Describe(&objects[i]), err))
			}
		}
	}
	return count, bytes, absent
}

// Promotions returns the promotions of standbys through which the log has passed.
func (s *Source) Promotions() catalog.Promotions { return s.catalog.Reader().Lineage().Promotions }

// Importing returns the topics whose import is not finished in the new log.
func (s *Source) Importing() (names []string) {
	for _, t := range allTopics(s.catalog) {
		if _, importing := s.catalog.Reader().ImportSource(t.Name); importing {
			names = append(names, t.Name)
		}
	}
	return names
}

// Overruled returns what a restore from s has not carried over: the former names of the deleted topics that could still
// have been undeleted, and whether it has suspended stored settings. The new log must have been built.
func Overruled(s *Source) (deleted []string, hasSuspended bool) {
	topics := s.catalog.Reader()
	for _, t := range topics.Hidden().List("") {
		deleted = append(deleted, t.Name)
	}
	for _, key := range []catalog.ConfigKey{catalog.RetentionAge, catalog.RetentionSize, catalog.OffsetsRetention} {
		_, state := topics.Config().Stored(key)
		hasSuspended = hasSuspended || state == catalog.Suspended
	}
	return deleted, hasSuspended
}

// PausedSchedules returns the schedule topics that append no records in the new log until an operator confirms them.
func PausedSchedules(s *Source) (names []string) {
	topics := s.catalog.Reader().Visible()
	for _, number := range catalog.Schedules(topics) {
		if schedule, _ := catalog.ScheduleOf(topics, number); schedule.Paused {
			t, _ := topics.TopicOf(number)
			names = append(names, t.Name)
		}
	}
	return names
}

// mayMissFirings reports whether the new log may have scheduled records pending that the old cluster has since appended or
// cancelled: it ends at an earlier point or with a base backup, or has lost entries.
func mayMissFirings(s *Source) bool {
	isContinuous := s.plan != nil && len(s.plan.ArchivedSegments) > 0
	return !s.opts.Until.isEndOfLog() || s.Backup && !isContinuous || len(s.Damage) > 0
}
