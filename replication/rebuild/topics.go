package rebuild

import (
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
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
