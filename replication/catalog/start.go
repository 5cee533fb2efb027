package catalog

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
)

// Start names a partition and the offset at which a range of its records begins. Retention and DeleteRecords use it for
// a new log start offset, tiered storage for the first offset that must stay on local disk, and [Transaction] for a
// transaction's first offset.
type Start struct {
	Partition uint32
	Offset    uint64
	// GlobalEnd is only for a new log start offset. It is the global offset after the last readable record that the new
	// offset removes, or 0 if it removes none: see [Removal].
	GlobalEnd uint64
}

// UnknownGlobalEnd is the GlobalEnd of a [Start] whose removed records could be anywhere in the log.
const UnknownGlobalEnd = maxOffset

// MaxStarts is the number of log start offsets that are guaranteed to fit into one log entry.
const MaxStarts = (storage.MaxEntryBytes - 1) / (binary.MaxVarintLen32 + 2*binary.MaxVarintLen64 + 1)

// EncodeStarts returns the body of a control entry that advances log start offsets, or nil if starts is empty. When the
// entry is applied, an offset below the current log start offset has no effect, one beyond the partition's end offset
// counts as the end offset, and partitions that do not exist are ignored. If any GlobalEnd is set, the entry needs
// [SafeDefaultsLevel].
func EncodeStarts(starts []Start) []byte {
	if len(starts) == 0 {
		return nil
	}
	starts = slices.Clone(starts)
	slices.SortFunc(starts, func(a, b Start) int {
		// The highest offset of a partition comes first, so that CompactFunc keeps it.
		return cmp.Or(cmp.Compare(a.Partition, b.Partition), cmp.Compare(b.Offset, a.Offset))
	})
	starts = slices.CompactFunc(starts, func(a, b Start) bool { return a.Partition == b.Partition })
	body := []byte{controlStarts}
	if slices.ContainsFunc(starts, func(s Start) bool { return s.GlobalEnd > 0 }) {
		body[0] = controlRemovals
	}
	for _, s := range starts {
		body = field.AppendUvarints(body, uint64(s.Partition), min(s.Offset, maxOffset))
		if body[0] == controlRemovals {
			const thisEntry = 0
			body = field.AppendUvarints(body, s.GlobalEnd, thisEntry)
		}
	}
	return body
}

// parseStarts decodes a control entry that advances log start offsets, and the removals in it, by partition.
func parseStarts(e *entry) (starts []Start, removals map[uint32]Removal, err error) {
	d := field.NewReader(e.Body[1:])
	removals = map[uint32]Removal{}
	for d.Len() > 0 {
		s := Start{Partition: uint32(d.UvarintUpTo(math.MaxUint32)), Offset: d.UvarintUpTo(maxOffset)}
		if len(starts) > 0 && s.Partition <= starts[len(starts)-1].Partition {
			d.Fail("partitions are not in order")
		}
		starts = append(starts, s)
		if e.Body[0] != controlRemovals {
			continue
		}
		globalEnd := d.UvarintUpTo(maxOffset)
		index := cmp.Or(d.UvarintUpTo(e.Index), e.Index)
		if globalEnd == UnknownGlobalEnd {
			globalEnd = e.globalOffset
		}
		if globalEnd > 0 {
			removals[s.Partition] = Removal{globalEnd, index}
		}
	}
	if d.Failed() || len(starts) == 0 {
		return nil, nil, fmt.Errorf("%w: log start offsets", ErrMalformed)
	}
	return starts, removals, nil
}

// addStarts queues the new log start offsets in a control entry until the entry is committed.
func (t *topicTable) addStarts(e *entry) error {
	starts, removals, err := parseStarts(e)
	if err != nil {
		return err
	}
	known := starts[:0]
	for _, s := range starts {
		// Skip an unknown partition. Either it was deleted, or the catalog is still loading, and will get its start
		// offset from the next snapshot of the metadata. Its removal may have passed by then, so that is kept.
		if p := t.get(s.Partition, inLatest); p != nil {
			known = append(known, Start{Partition: s.Partition, Offset: min(s.Offset, p.latestEndOffset)})
		} else if !e.catalogLoading {
			delete(removals, s.Partition)
		}
	}
	t.edits.push(e, topicEdit{starts: known})
	e.removals = removals
	return nil
}

// ErrSettingsChanged rejects log start offsets that retention has computed from topic settings that have changed since.
// The next retention check can succeed.
var ErrSettingsChanged = errors.New("the settings of a topic have changed")

// AdvanceLogStarts proposes a log entry that advances log start offsets, as [EncodeStarts] describes. With more than
// [MaxStarts] offsets, it fails with storage.ErrTooLarge.
//
// For a client's DeleteRecords, pass 0 as settingsVersion. The proposal then fails with [ErrUnknown] if a partition
// does not exist, with [ErrProtected], or with a *storage.OffsetError if an offset is beyond the partition's end.
//
// Retention must not apply offsets that it has computed from outdated settings. So it reads
// [Reader.AppliedSettingsIndex] first, and passes that value plus 1 (to avoid 0) as settingsVersion. The proposal then
// fails with [ErrSettingsChanged] if any topic's settings have changed since.
func AdvanceLogStarts(settingsVersion uint64, starts ...Start) *Proposal {
	switch {
	case len(starts) == 0:
		return &Proposal{}
	case len(starts) > MaxStarts:
		err := fmt.Errorf("log start offsets of %d partitions: %w (at most %d)",
			len(starts), storage.ErrTooLarge, MaxStarts)
		return &Proposal{Err: err}
	}
	fromClient := settingsVersion == 0
	return &Proposal{Conditional: true, encode: func(c *Catalog, _ Leader) ([]byte, error) {
		if fromClient {
			if err := c.checkStarts(starts); err != nil {
				return nil, err
			}
		} else if settingsVersion != c.SettingsIndex()+1 {
			return nil, ErrSettingsChanged
		}
		if c.log.state.committed.level >= SafeDefaultsLevel {
			return EncodeStarts(starts), nil
		}
		plain := slices.Clone(starts)
		for i := range plain {
			plain[i].GlobalEnd = 0
		}
		return EncodeStarts(plain), nil
	}}
}

// checkStarts checks that each new log start offset is for an existing partition, and does not exceed its end offset.
func (c *Catalog) checkStarts(starts []Start) error {
	pending := c.topics.uncommitted()
	for _, s := range starts {
		end, err := c.EndOffset(s.Partition)
		if err != nil {
			return err
		}
		topic, _ := c.topics.topicOf(s.Partition, inLatest)
		switch own := pending.settings(topic.Partitions[0]); {
		case own.value(DeletionProtection) == "true":
			return protectedError(topic.Name)
		case own.isSchedule():
			return scheduleError(ErrProtected, topic.Name, "cannot be trimmed: cancel its records, or delete it")
		}
		if s.Offset > end {
			return &storage.OffsetError{Offset: s.Offset, End: end}
		}
	}
	return nil
}
