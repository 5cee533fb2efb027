package catalog

import (
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/planted"
)

// An import copies a topic from Kafka and preserves its offsets: see docs/internals/import.md.

// MaxImportOffset is the greatest offset at which a batch imported from Kafka can begin. The limit keeps offsets
// exactly representable as JSON numbers.
const MaxImportOffset = 1 << 52

var (
	// ErrNotImporting is wrapped by the error for a step of an import in a topic that is not being imported. It wraps
	// [ErrInvalid].
	ErrNotImporting = fmt.Errorf("%w: it is not being imported", ErrInvalid)
	// ErrChanging is the error for an imported batch while a change of topics is in flight. A retry can succeed.
	ErrChanging = errors.New("topics are being changed")
)

// checkImport checks that a topic with settings s is in the right state for ch, which begins, finishes or aborts its
// import from Kafka. Finishing an import twice is allowed.
func (s settings) checkImport(ch *Change) error {
	t := s.table()
	begun, finished := t.has(importSource), t.has(importEnd)
	switch {
	case ch.Op == Create, // begins the import
		ch.Op == Alter && begun,               // finishes it
		ch.Op == Delete && begun && !finished: // aborts it
		return nil
	}
	return fmt.Errorf("%q: %w", ch.Name, ErrNotImporting)
}

// setImport adds a hidden setting to t if the topic change ch begins or finishes an import from Kafka. Creating the
// topic begins the import, and a later change finishes it. old holds the topic's settings before the change.
func (t *settingTable) setImport(ch *Change, old *settingTable) (err error) {
	switch {
	case ch.Import && ch.Op == Create:
		t[importSource], err = SettingValue{Setting: importSource, Value: ch.Source}.Normalize()
	case ch.Import && !old.has(importEnd): // a repeated request must not move the end
		t[importEnd], err = importEnd.withNumber(ch.LogEnd).Normalize()
	}
	return err
}

// CheckImported returns nil if the leader may now append a batch that is imported from Kafka to a partition. It returns
// [ErrChanging] while a change of topic settings is uncommitted, and [ErrNotImporting] if the topic has no running
// import.
func (c *Catalog) CheckImported(partition uint32) error {
	changing := c.SettingsIndex() != c.topics.counters.committed.settingsIndex
	if planted.Bug("import during change") {
		changing = false
	}
	switch {
	case changing: // the change may finish the import
		return ErrChanging
	case !c.topics.policies.policy(partition).Importing:
		return ErrNotImporting
	}
	return nil
}

// mayHaveGaps reports whether the next batch of a partition may skip offsets, which is allowed while the topic is
// imported from Kafka. It is also true until the partition's creation is committed, because its settings are not known
// before then.
func (t *topicTable) mayHaveGaps(number uint32, p *partition) bool {
	return !p.existsIn(inCommitted) || t.policies.policy(number).Importing
}

// ImportSource returns the source from which a topic is or was imported, or "".
func (r *Reader) ImportSource(topic string) (source string, importing bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	first, exists := r.topics.find(topic, inCommitted)
	if !exists || isHidden(topic) {
		return "", false
	}
	for v := range r.topics.policies.settings(first).all() {
		if v.Setting == importSource {
			source = v.Value
		}
	}
	return source, r.topics.policies.policy(first).Importing
}

// Imported returns the partitions of the topics that are or were imported, in ascending order.
func (r *Reader) Imported() (partitions []uint32) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for n, t := range r.topics.policies.byPartition {
		if (t.Importing || t.ImportEnd > 0) && partitionFor(r, n) != nil {
			partitions = append(partitions, n)
		}
	}
	slices.Sort(partitions)
	return partitions
}
