package catalog

// EndOffset returns the offset that a partition's next batch will get. It counts uncommitted batches, and those that
// the leader has proposed but not written yet. The error wraps [ErrUnknown] if the partition does not exist or is hidden,
// or if the deletion of its topic is in flight.
func (c *Catalog) EndOffset(partition uint32) (uint64, error) {
	p := c.topics.get(partition, inLatest)
	if p == nil || p.hidden&inLatest != 0 {
		return 0, ErrUnknown
	}
	if len(c.topics.reservedEndOffsets) > 0 {
		return max(p.latestEndOffset, c.topics.reservedEndOffsets[partition]), nil
	}
	return p.latestEndOffset, nil
}

// SettingsIndex returns a version number of the topic settings: the index of the last log entry, committed or not, that
// changed an existing topic's settings, or 0. If the leader has proposed a topic change that is not in the log yet, it
// returns the next entry's index, so that the settings already count as changed.
func (c *Catalog) SettingsIndex() uint64 {
	if c.topics.proposed.changeInFlight {
		return c.log.nextIndex
	}
	return c.topics.counters.latest().settingsIndex
}

// Reserve reserves the next count offsets of a partition for a batch that the leader is about to append, and returns
// the first one. count includes any offsets that the batch skips. The partition must exist: see [Catalog.EndOffset].
// The reservation ends when the batch is added, or with [Catalog.ForgetReserved].
func (c *Catalog) Reserve(partition uint32, count uint64) (first uint64) {
	first, err := c.EndOffset(partition)
	if err == nil {
		c.topics.reservedEndOffsets[partition] = first + count
	}
	return first
}

// ForgetReserved releases the offsets reserved for proposed batches, and discards a proposed topic change. Call it when
// the node has lost its leadership, or when a write has failed.
func (c *Catalog) ForgetReserved() {
	clear(c.topics.reservedEndOffsets)
	c.topics.forgetChange()
}
