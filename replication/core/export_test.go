package core

// NextInCatalog returns the index of the entry that the catalog expects, which readers do not see.
func (c *Core) NextInCatalog() uint64 { return c.catalog.NextIndex() }
