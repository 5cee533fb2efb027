package core

// NextInCatalog returns the index of the entry that the catalog expects, which readers do not see.
func (c *Core) NextInCatalog() uint64 { return c.catalog.NextIndex() }

// ProposeControl lets the leader append a control entry with any body.
func (c *Core) ProposeControl(body []byte) { c.propose(c.newInternalEntry(body)) }
