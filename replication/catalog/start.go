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

// Start is the first offset of a partition that readers may read. Earlier records can be removed.
type Start struct {
	Partition uint32
	Offset    uint64
}

// MaxStarts is the number of starts that surely fit into one entry.
const MaxStarts = (storage.MaxEntryBytes - 1) / (binary.MaxVarintLen32 + binary.MaxVarintLen64)

// EncodeStarts returns the body of a control entry that moves the starts of partitions. It returns nil if there are
// none. A start that is less than the current one has no effect. A start beyond the end of the partition, as it is
// before the entry, counts as the end. Partitions that do not exist are ignored.
func EncodeStarts(starts []Start) []byte {
	if len(starts) == 0 {
		return nil
	}
	starts = slices.Clone(starts)
	slices.SortFunc(starts, func(a, b Start) int {
		return cmp.Or(cmp.Compare(a.Partition, b.Partition), cmp.Compare(b.Offset, a.Offset)) // the highest offset stays
	})
	starts = slices.CompactFunc(starts, func(a, b Start) bool { return a.Partition == b.Partition })
	body := []byte{controlStarts}
	for _, s := range starts {
		body = field.AppendUvarints(body, uint64(s.Partition), min(s.Offset, maxOffset))
	}
	return body
}

// parseStarts decodes the body of a control entry.
func parseStarts(body []byte) (starts []Start, err error) {
	d := field.NewReader(body[1:])
	for d.Len() > 0 {
		s := Start{uint32(d.UvarintUpTo(math.MaxUint32)), d.UvarintUpTo(maxOffset)}
		if len(starts) > 0 && s.Partition <= starts[len(starts)-1].Partition {
			d.Fail("partitions are not in order")
		}
		starts = append(starts, s)
	}
	if d.Failed() || len(starts) == 0 {
		return nil, fmt.Errorf("%w: starts of partitions", ErrMalformed)
	}
	return starts, nil
}

// addStarts adds an entry that moves the starts of partitions.
func (t *topicTable) addStarts(e *entry) error {
	starts, err := parseStarts(e.Body)
	if err != nil {
		return err
	}
	known := starts[:0]
	for _, s := range starts {
		if p := t.get(s.Partition, added); p != nil { // otherwise it was deleted, or the next checkpoint has it
			known = append(known, Start{s.Partition, min(s.Offset, p.end)})
		}
	}
	t.edits.push(e, topicEdit{starts: known})
	return nil
}

// ErrSettingsChanged is the error for expired records that were found with earlier settings. The next search can succeed.
var ErrSettingsChanged = errors.New("the settings of a topic have changed")

// MoveStarts proposes new log start offsets, as [EncodeStarts] describes. More than [MaxStarts] fail with storage.ErrTooLarge.
//
// settings is 0 for a trim, which fails with [ErrUnknown] or a *storage.OffsetError unless each partition has reached its new start.
// For expired records, it is [Reader.AppliedSettings] plus 1, from before the search, and the error is [ErrSettingsChanged].
func MoveStarts(settings uint64, starts ...Start) *Proposal {
	switch {
	case len(starts) == 0:
		return &Proposal{}
	case len(starts) > MaxStarts:
		return &Proposal{Err: fmt.Errorf("starts of %d partitions: %w (at most %d)", len(starts), storage.ErrTooLarge, MaxStarts)}
	}
	return &Proposal{Conditional: true, encode: func(c *Catalog, _ Leader) ([]byte, error) {
		if err := c.checkStarts(settings, starts); err != nil {
			return nil, err
		}
		return EncodeStarts(starts), nil
	}}
}

func (c *Catalog) checkStarts(settings uint64, starts []Start) error {
	if settings > 0 {
		if settings != c.SettingsIndex()+1 {
			return ErrSettingsChanged
		}
		return nil
	}
	for _, s := range starts {
		end, err := c.End(s.Partition)
		if err != nil {
			return err
		}
		if s.Offset > end {
			return &storage.OffsetError{Offset: s.Offset, End: end}
		}
	}
	return nil
}
