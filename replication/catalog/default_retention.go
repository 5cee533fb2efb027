package catalog

import (
	"fmt"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/internal/field"
)

// controlDefaultRetention is the type byte of the log entry that records a [DefaultRetention].
var controlDefaultRetention = defineControl(0x1b)

// DefaultOffsetsRetention is how long a node without --offsets-retention keeps unused offsets at least.
const DefaultOffsetsRetention = 7 * 24 * time.Hour

// DefaultRetention has the limits after which the voters delete data, as far as they come from flags. A leader that has
// standbys records them in the log, so that a standby with shorter limits does not take over, after which it would
// delete the only copy of that data. 0 means no limit.
type DefaultRetention struct {
	Millis, Bytes                        uint64 // for topics without settings of their own
	OffsetsMillis, TransactionalIDMillis uint64 // for unused groups and transactional ids
}

// DeletesMoreThan reports whether r would delete data that other keeps.
func (r DefaultRetention) DeletesMoreThan(other DefaultRetention) bool {
	return IsLowerLimit(r.Millis, other.Millis) || IsLowerLimit(r.Bytes, other.Bytes) ||
		IsLowerLimit(r.OffsetsMillis, other.OffsetsMillis) ||
		IsLowerLimit(r.TransactionalIDMillis, other.TransactionalIDMillis)
}

// Flags returns the flags of zue-server that give a node these limits.
func (r DefaultRetention) Flags() string {
	var flags []string
	add := func(name string, limit uint64, value any) {
		if limit == 0 {
			flags = append(flags, "no "+name)
		} else {
			flags = append(flags, fmt.Sprint(name, " ", value))
		}
	}
	duration := func(millis uint64) time.Duration { return time.Duration(millis) * time.Millisecond }
	add("--retention-age", r.Millis, duration(r.Millis))
	add("--retention-size", r.Bytes, r.Bytes)
	if duration(r.OffsetsMillis) == DefaultOffsetsRetention {
		r.OffsetsMillis = 0 // the flag would make a node delete offsets that it keeps by default
	}
	add("--offsets-retention", r.OffsetsMillis, duration(r.OffsetsMillis))
	add("--transactional-id-retention", r.TransactionalIDMillis, duration(r.TransactionalIDMillis))
	return strings.Join(flags, ", ")
}

// IsLowerLimit reports whether a is a lower limit than b. 0 means no limit.
func IsLowerLimit(a, b uint64) bool { return a != 0 && (b == 0 || a < b) }

// Encode returns the body of the control entry that records r.
func (r DefaultRetention) Encode() []byte { return r.appendTo([]byte{controlDefaultRetention}) }

func (r DefaultRetention) appendTo(dst []byte) []byte {
	return field.AppendUvarints(dst, r.Millis, r.Bytes, r.OffsetsMillis, r.TransactionalIDMillis)
}

func readDefaultRetention(d *field.Reader) DefaultRetention {
	return DefaultRetention{
		Millis: d.Uvarint(), Bytes: d.Uvarint(), OffsetsMillis: d.Uvarint(), TransactionalIDMillis: d.Uvarint(),
	}
}

// defaultRetentionTable is the part of the catalog that has the recorded [DefaultRetention].
type defaultRetentionTable struct{ versioned[DefaultRetention] }

func (t *defaultRetentionTable) reset(*origin) { *t = defaultRetentionTable{} }

func (t *defaultRetentionTable) add(e *entry) error {
	switch {
	case e.beginsCheckpoint():
		*t.change(e) = e.part.defaultRetention
	case e.controlType == controlDefaultRetention:
		d := field.NewReader(e.Body[1:])
		recorded := readDefaultRetention(&d)
		if d.End() != nil {
			return fmt.Errorf("%w: default retention", ErrMalformed)
		}
		*t.change(e) = recorded
	}
	return nil
}

func (t *defaultRetentionTable) checkpoint(d *checkpointDraft) { d.defaultRetention = *t.latest() }

// checkpointBytes returns 0, because the table adds only four numbers to a checkpoint.
func (t *defaultRetentionTable) checkpointBytes() int { return 0 }

// DefaultRetention returns what the log has recorded last, even in an uncommitted entry.
func (c *Catalog) DefaultRetention() DefaultRetention { return *c.defaultRetention.latest() }
