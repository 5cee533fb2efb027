package catalog

// FirstPartitionIn returns the number of a topic's first partition, if the control entry with this body creates the
// topic, or lists it in a checkpoint. It needs no catalog, so it also works in a log that has lost earlier entries.
func FirstPartitionIn(body []byte, topic string) (partition uint32, found bool) {
	if len(body) == 0 {
		return 0, false
	}
	switch body[0] {
	case controlChange:
		next, changes, _ := parseChanges(body) // a malformed entry has no changes
		for _, ch := range changes {
			if ch.Op == Create && ch.Name == topic {
				return next, true
			}
			next += ch.Partitions // the entry's new partitions are numbered consecutively
		}
	case controlCheckpoint:
		p, err := parsePart(body)
		if err != nil {
			return 0, false
		}
		for _, t := range p.topics {
			if t.name == topic {
				return t.partitions[0], true
			}
		}
	}
	return 0, false
}

// ChangesIn returns the changes of topics that the control entry with this body makes. Only their Op and Name are set.
// Hiding a topic counts as its deletion, so a purge is left out. The Name of an Undelete is the new one.
func ChangesIn(body []byte) (changes []Change) {
	if len(body) == 0 || body[0] != controlChange {
		return nil
	}
	_, logged, _ := parseChanges(body) // a malformed entry has no changes
	for _, ch := range logged {
		switch {
		case ch.Op == opRename && isHidden(ch.newName):
			changes = append(changes, Change{Op: Delete, Name: ch.Name})
		case ch.Op == opRename:
			changes = append(changes, Change{Op: Undelete, Name: ch.newName})
		case !isHidden(ch.Name):
			changes = append(changes, Change{Op: ch.Op, Name: ch.Name})
		}
	}
	return changes
}
