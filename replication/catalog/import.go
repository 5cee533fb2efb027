package catalog

import (
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/zue-log/zue/replication/planted"
)

// docs/internals/import.md describes imports.

// MaxImportOffset is the greatest offset at which an imported batch can begin. So offsets stay exact as numbers of JSON.
const MaxImportOffset = 1 << 52

var (
	// ErrNotImporting is wrapped by the error for a step of an import in a topic that is not being imported. It wraps [ErrInvalid].
	ErrNotImporting = fmt.Errorf("%w: it is not being imported", ErrInvalid)
	// ErrChanging is the error for an imported batch while a change of topics is in flight. A retry can succeed.
	ErrChanging = errors.New("topics are being changed")
)

// checkImport checks a change with Import, for a topic that has these settings. A finish can be repeated.
func (s settings) checkImport(ch *Change) error {
	t := s.table()
	imported, finished := t[importSource].Setting != 0, t[importEnd].Setting != 0
	if ch.Op == Create || ch.Op == Alter && imported || ch.Op == Delete && imported && !finished {
		return nil
	}
	return fmt.Errorf("%q: %w", ch.Name, ErrNotImporting)
}

// setImport adds to a change of settings what begins or finishes the import of a topic with the settings old.
func (t *settingTable) setImport(ch *Change, old *settingTable) (err error) {
	switch {
	case ch.Import && ch.Op == Create:
		t[importSource], err = SettingValue{Setting: importSource, Value: ch.Source}.Normalize()
	case ch.Import && old[importEnd].Setting == 0:
		t[importEnd], err = SettingValue{Setting: importEnd, Value: strconv.FormatUint(ch.LogEnd, 10)}.Normalize()
	}
	return err
}

// CheckImported returns nil if the leader may append an imported batch to a partition now. Otherwise it returns [ErrChanging], or
// [ErrNotImporting].
func (c *Catalog) CheckImported(partition uint32) error {
	changing := c.SettingsIndex() != c.topics.summary.committed.alteredAt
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

// mayHaveGaps reports whether the next batch of a partition may begin after its end. The settings of a partition are known only when its
// creation is applied.
func (t *topicTable) mayHaveGaps(number uint32, p *partition) bool {
	return p.exists&applied == 0 || t.policies.policy(number).Importing
}

// ImportSource returns the source from which a topic is or was imported, or "".
func (r *Reader) ImportSource(topic string) (source string, importing bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	first, exists := r.topics.find(topic, applied)
	if !exists {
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
	for n, t := range r.topics.policies.of {
		if t.Importing || t.ImportEnd > 0 {
			partitions = append(partitions, n)
		}
	}
	slices.Sort(partitions)
	return partitions
}
