package catalog

// AppliedSettings returns the index of the last applied entry that changed the settings of an existing topic, or 0 if
// the catalog has seen none. It is for readers. [Catalog.SettingsIndex] also knows entries that are not applied yet.
func (c *Catalog) AppliedSettings() uint64 { return c.committed().altered }

// Applied returns the index of the last entry whose effects readers see. It is for readers.
func (c *Catalog) Applied() uint64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.appliedIndex
}
