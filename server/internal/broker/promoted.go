package broker

import (
	"slices"

	"github.com/zue-log/zue/storage/batch"
)

// MaySkip reports whether one of a request's batches might be accepted although it leaves a gap in its producer's
// sequence, because a promotion may have lost the batches in between. The leader cannot tell those from a batch that it
// has just refused, so the protocol must rule that out. MaySkip checks no permission.
func (c *Caller) MaySkip(batches []Batch) bool {
	if len(c.broker.Catalog.Lineage().Promotions) == 0 {
		return false
	}
	return slices.ContainsFunc(batches, func(b Batch) bool {
		number, exists := c.broker.LookUpNumber(&b.To)
		h, err := batch.ParseHeader(b.Body)
		return exists && err == nil && c.broker.Catalog.Producers().MaySkip(number, &h)
	})
}
