package catalog

import (
	"fmt"

	"github.com/zue-log/zue/replication/internal/field"
)

// controlDefaultRetention is the type byte of the log entry that records a [DefaultRetention]. It needs StandbyLevel.
var controlDefaultRetention = defineControl(0x1b)

// DefaultRetention is the retention that the voters apply to topics without settings of their own. It comes from their
// flags. A leader that has standbys records it in the log, so that a standby with shorter limits is not promoted by
// mistake, after which it would delete the only copy of records. 0 means no limit.
type DefaultRetention struct{ Millis, Bytes uint64 }

// DeletesMoreThan reports whether r would delete records that other keeps.
func (r DefaultRetention) DeletesMoreThan(other DefaultRetention) bool {
	return IsLowerLimit(r.Millis, other.Millis) || IsLowerLimit(r.Bytes, other.Bytes)
}

// IsLowerLimit reports whether a is a lower limit than b. 0 means no limit.
func IsLowerLimit(a, b uint64) bool { return a != 0 && (b == 0 || a < b) }

// Encode returns the body of the control entry that records r.
func (r DefaultRetention) Encode() []byte { return r.appendTo([]byte{controlDefaultRetention}) }

func (r DefaultRetention) appendTo(dst []byte) []byte {
	return field.AppendUvarints(dst, r.Millis, r.Bytes)
}

func readDefaultRetention(d *field.Reader) DefaultRetention {
	return DefaultRetention{Millis: d.Uvarint(), Bytes: d.Uvarint()}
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

// checkpointBytes returns 0, because the table adds only two numbers to a checkpoint.
func (t *defaultRetentionTable) checkpointBytes() int { return 0 }

// DefaultRetention returns what the log has recorded last, even in an uncommitted entry.
func (c *Catalog) DefaultRetention() DefaultRetention { return *c.defaultRetention.latest() }
