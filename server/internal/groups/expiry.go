package groups

import (
	"cmp"
	"slices"
	"time"
)

// Kafka deletes a committed offset that no member has needed for 7 days, so a group that pauses for longer skips its
// backlog. Unless a retention was requested, Zue only marks such an offset as stale. A stale offset no longer counts
// against its owner's quota, so it makes no commit fail, and it is deleted only when the memory for offsets is short.

// Expired returns the partitions in which a group's offset can be removed, because the partition was deleted or the
// offset's retention has ended. It marks the group's stale offsets, and includes them if withStale is true. The result
// is sorted, so that simulations are repeatable.
func (m *Machine) Expired(
	now time.Time, group string, deleted func(partition uint32) bool, withStale bool,
) (expired []Partition) {
	g := m.offsets[group]
	if g == nil {
		return nil
	}
	// The nodes' clocks differ, so the current time is somewhere between earliest and latest. Ages are measured up to
	// earliest, so that nothing expires early.
	earliest, latest := m.Clocks(now)
	g.capTimestamps(latest)
	var unused map[partitionName]bool
	if latest != unknownTime {
		unused = m.unusedOffsets(group, earliest)
		m.markStale(group, unused)
	}
	_, keepStale := m.config.Retention()
	for name, o := range g.byPartition {
		p := name.partition(o.partitionNumber)
		isEvicted := withStale && o.stale && (unused[name] || mover{machine: m}.isHidden(p))
		isKept := keepStale && o.retentionMillis == defaultRetention
		if deleted(p.Number) || isEvicted || unused[name] && !isKept {
			expired = append(expired, p)
		}
	}
	slices.SortFunc(expired, Partition.Compare)
	return expired
}

// unusedOffsets returns the partitions in which a group's offset has reached the end of its retention at nowMillis. As
// in Kafka, retention does not end during a rebalance, or while a member may need the offset.
func (m *Machine) unusedOffsets(group string, nowMillis int64) map[partitionName]bool {
	g, state := m.offsets[group], m.Overview(group).State
	var old []Partition
	for name, o := range g.byPartition {
		if since, retention := m.retentionOf(o, g, state); nowMillis-since > retention {
			old = append(old, name.partition(o.partitionNumber))
		}
	}
	if rebalancing := state != Empty && state != Stable; rebalancing || len(old) == 0 {
		return nil
	}
	subscribed, err := m.Subscribed(group, old)
	if err != nil {
		return nil // any offset may be needed
	}
	unused := map[partitionName]bool{}
	for _, p := range old {
		unused[p.name()] = !subscribed[p.Topic]
	}
	return unused
}

// markStale marks those of a group's unused offsets as stale for which nobody has requested a retention, and
// those in hidden topics. Only a commit clears the mark. If a returning member did, its visit could push the offsets'
// owner beyond the quota.
func (m *Machine) markStale(group string, unused map[partitionName]bool) {
	g, state := m.offsets[group], m.Overview(group).State
	g.staleSince = 0
	allStale := true
	_, keepStale := m.config.Retention()
	for name, o := range g.byPartition {
		isHidden := mover{machine: m}.isHidden(name.partition(o.partitionNumber))
		if isHidden || unused[name] && keepStale && o.retentionMillis == defaultRetention {
			m.chargeOffset(name, o, -1)
			o.stale = true
			m.chargeOffset(name, o, +1)
			g.byPartition[name] = o
			since, _ := m.retentionOf(o, g, state)
			g.staleSince = max(g.staleSince, since, 1)
		}
		allStale = allStale && o.stale
	}
	m.setAllStale(group, g, allStale)
}

// markLoadedAsStale marks the stale offsets that were loaded from the log, before they can make a commit fail. If the
// other nodes have not reported their clocks yet, it goes by this node's, which is safe because a mark deletes nothing.
func (m *Machine) markLoadedAsStale() {
	nowMillis := cmp.Or(m.clock.low, m.now.UnixMilli())
	for group := range m.offsets {
		m.markStale(group, m.unusedOffsets(group, nowMillis))
	}
}

// AbandonedTopics returns the topics in which all of a group's offsets have reached the end of their retention.
func (m *Machine) AbandonedTopics(group string) map[string]bool {
	if m.offsets[group] == nil {
		return nil
	}
	unused := m.unusedOffsets(group, m.clock.low)
	abandoned := map[string]bool{}
	for name := range unused {
		abandoned[name.topic.Value()] = true
	}
	for name := range m.stored(group) {
		if !unused[name] {
			delete(abandoned, name.topic.Value())
		}
	}
	return abandoned
}

// WouldExpire returns how many groups would lose offsets now if the default retention were the given one.
func WouldExpire(m *Machine, now time.Time, retention time.Duration) (groups int) {
	current, _ := m.config.Retention()
	_, latest := m.Clocks(now)
	if latest == unknownTime {
		latest = now.UnixMilli()
	}
	for group, g := range m.offsets {
		// A shorter retention has the effect of a later time.
		for name, isUnused := range m.unusedOffsets(group, latest+(current-retention).Milliseconds()) {
			if isUnused && g.byPartition[name].retentionMillis == defaultRetention {
				groups++
				break
			}
		}
	}
	return groups
}

// StaleMemory returns the part of the memory for offsets that the stale ones need.
func (m *Machine) StaleMemory() int64 { return m.staleMemory }

// StaleGroups returns the groups whose stale offsets are still unused, beginning with those unused for longest.
func (m *Machine) StaleGroups() (names []string) {
	for name, g := range m.offsets {
		if g.staleSince != 0 {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, func(a, b string) int {
		return cmp.Or(cmp.Compare(m.offsets[a].staleSince, m.offsets[b].staleSince), cmp.Compare(a, b))
	})
	return names
}

// capTimestamps moves the timestamps that lie in the future back to nowMillis, so that the group's offsets can expire.
// Such timestamps were stored while the time was unknown, or came from clocks that were ahead.
func (g *groupOffsets) capTimestamps(nowMillis int64) {
	g.emptySince = min(g.emptySince, nowMillis)
	for name, o := range g.byPartition {
		if o.committedAt > nowMillis {
			o.committedAt = nowMillis
			g.byPartition[name] = o
		}
	}
}

// retentionOf returns from when, and for how long, a committed offset of a group in the given state is retained.
func (m *Machine) retentionOf(o storedOffset, g *groupOffsets, state State) (sinceUnixMillis, millis int64) {
	if o.retentionMillis != defaultRetention { // the commit had its own retention time
		return o.committedAt, o.retentionMillis
	}
	since := o.committedAt
	// For a group without members, retention begins no earlier than when the last member left.
	if state == Empty {
		since = max(since, g.emptySince)
	}
	retention, _ := m.config.Retention()
	return since, retention.Milliseconds()
}
