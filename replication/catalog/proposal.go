package catalog

// Proposal is a request for a control entry. The table that owns the entry has its constructor, such as [MoveStarts] or [RecordObject].
// Package core appends any proposal without knowing what it is for.
type Proposal struct {
	// Conditional says that earlier entries can make it invalid. The leader must add all proposed entries before [Catalog.Encode].
	Conditional bool
	// NeedsSpace says that it must be refused while the disks are full. Entries that help to remove records need no space.
	NeedsSpace bool
	// Term, unless it is nil, is the only term in which a leader may append it.
	Term *uint64
	// Err says why no log can accept the proposal, or is nil.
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

// Encode returns the body of the control entry for a proposal, or nil if the proposal is empty. The proposal's constructor
// describes the errors. Encode does not change the catalog.
func (c *Catalog) Encode(p *Proposal, l Leader) ([]byte, error) {
	if p.encode == nil {
		return nil, p.Err
	}
	return p.encode(c, l)
}
