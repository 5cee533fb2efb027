package core

import (
	"fmt"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/planted"
)

// NewObject returns a request to record an object that was uploaded and verified: see TIERING.md. It fails with an error that wraps
// catalog.ErrOrphan unless the object is of the leader's term, and continues a tiered partition.
func NewObject(o catalog.Object) *Append { return &Append{kind: appendObject, object: &o} }

// NewSweep returns a request for a sweep: see [catalog.EncodeSweep]. oldest must be the index of a committed entry, or 0.
func NewSweep(oldest uint64) *Append {
	return &Append{kind: appendSweep, control: catalog.EncodeSweep(oldest)}
}

// encodeObject returns the data of an entry that records an object. It returns nil if it is refused.
func (c *Core) encodeObject(a *Append) []byte {
	if !c.addProposed(a) {
		return nil
	}
	body, err := c.catalog.EncodeObject(a.object)
	fromOtherTerm := a.object.Term != c.term
	if planted.Bug("object of an old term") {
		fromOtherTerm = false
	}
	if fromOtherTerm { // a later leader may have deleted it
		err = fmt.Errorf("%w: it is of term %d", catalog.ErrOrphan, a.object.Term)
	}
	if err != nil {
		c.refuse(refusal{append: a, err: err})
		return nil
	}
	return control(body)
}

// durablyRecorded returns an index up to which the entries with objects are applied, and survive a crash.
func (c *Core) durablyRecorded() uint64 { return min(c.catalog.Recorded(), c.log.DurableIndex()) }
