package catalog

// Proposal asks the leader to append a control entry, that is, a change of metadata. Functions such as
// [AdvanceLogStarts] and [RecordObject] create proposals. Package core appends any proposal without knowing what it is
// for.
type Proposal struct {
	// Conditional means that earlier entries can invalidate the proposal. The leader must therefore pass all entries
	// that it has proposed so far to [Catalog.Add] before it calls [Catalog.Encode].
	Conditional bool
	// NeedsSpace means that the proposal is refused while the disks are full. It is false for entries that help to
	// remove records.
	NeedsSpace bool
	// Term, unless it is nil, is the only term in which a leader may append it.
	Term *uint64
	// Err is set if the proposal is invalid whatever the log contains, for example because it is too large.
	Err error

	encode func(*Catalog, Leader) ([]byte, error)
}

// Empty reports whether the proposal asks for nothing, as the zero value does.
func (p *Proposal) Empty() bool { return p.encode == nil && p.Err == nil }

// Leader describes the node that appends a [Proposal].
type Leader struct {
	Term uint64
	// Incarnation is a random number that stays the same while the node leads.
	Incarnation uint64
}

// Encode returns the body of the control entry for a proposal, or nil if the proposal is empty. The proposal's
// constructor describes the errors. Encode does not change the catalog.
func (c *Catalog) Encode(p *Proposal, l Leader) ([]byte, error) {
	if p.encode == nil {
		return nil, p.Err
	}
	return p.encode(c, l)
}
