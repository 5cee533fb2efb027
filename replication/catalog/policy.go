package catalog

import (
	"slices"

	"github.com/zue-log/zue/replication/watermark"
)

// policies stores the settings of all topics. Topics with only defaults take no memory here, and equal settings are
// stored once.
type policies struct {
	defaults     Policy // of topics without settings
	distinct     map[settings]*topicPolicy
	byPartition  map[uint32]*topicPolicy // by partition
	direct       map[uint32]bool         // the partitions of direct topics
	schedules    map[uint32]Schedule     // by the partition of the schedule topic
	encodedBytes int                     // encoded size of the settings of all topics
}

// topicPolicy holds a set of topic settings, both encoded and parsed. All topics with equal settings share one.
type topicPolicy struct {
	settings
	Policy
	toggles    watermark.PolicyChanges // when compaction was turned on and off
	partitions int                     // reference count
}

func newPolicies(defaults Policy) policies {
	return policies{
		defaults:    settings{}.policy(defaults),
		distinct:    map[settings]*topicPolicy{},
		byPartition: map[uint32]*topicPolicy{},
		direct:      map[uint32]bool{},
		schedules:   map[uint32]Schedule{},
	}
}

// setDefaults changes the policy of topics without settings, and with it the policies of all others.
func (p *policies) setDefaults(defaults Policy) {
	p.defaults = settings{}.policy(defaults)
	for s, t := range p.distinct {
		t.Policy = s.policy(p.defaults)
	}
}

// settings returns the settings of a partition's topic.
func (p *policies) settings(partition uint32) settings {
	if t := p.byPartition[partition]; t != nil {
		return t.settings
	}
	return settings{}
}

// policy returns the policy of a partition's topic. The caller must not modify it.
func (p *policies) policy(partition uint32) *Policy {
	if t := p.byPartition[partition]; t != nil {
		return &t.Policy
	}
	return &p.defaults
}

// erasureMillis returns the time within which the records of a partition must be erased after its deletion.
func (p *policies) erasureMillis(partition uint32) int64 {
	return min(p.policy(partition).SegmentMillis, p.defaults.SegmentMillis)
}

// set assigns topic settings to a partition. Partitions with equal settings share one reference-counted copy. Empty
// settings mean the defaults, and are not stored.
func (p *policies) set(partition uint32, s settings) {
	if old := p.byPartition[partition]; old != nil {
		old.partitions--
		if old.partitions == 0 {
			delete(p.distinct, old.settings)
		}
		delete(p.byPartition, partition)
		delete(p.direct, partition)
		delete(p.schedules, partition)
	}
	if s == (settings{}) {
		return
	}
	t := p.distinct[s]
	if t == nil {
		t = &topicPolicy{settings: s, Policy: s.policy(p.defaults), toggles: s.compactionToggles()}
		p.distinct[s] = t
	}
	t.partitions++
	p.byPartition[partition] = t
	if t.Direct {
		p.direct[partition] = true
	}
	if t.Compact && s.isSchedule() {
		p.schedules[partition] = s.schedule()
	}
}

// alteration is a change of a topic's settings. The topic is identified by its first partition, and the resulting
// settings are assigned to the listed partitions.
type alteration struct {
	firstPartition uint32
	partitions     []uint32
	change         settings
}

// alter applies a change to a topic's settings, and assigns the result to a.partitions.
func (p *policies) alter(a *alteration) {
	old := p.settings(a.firstPartition)
	s := old.with(a.change)
	p.encodedBytes += len(s.encoded) - len(old.encoded) // for estimating the size of a metadata snapshot
	for _, n := range a.partitions {
		p.set(n, s)
	}
}

// Policy returns the effective settings and the log start offset of a partition. It is fast enough to be called for
// each batch. While the catalog is still loading, it may not find a partition that exists: see [Reader.FullyLoaded].
func (r *Reader) Policy(partition uint32) (p Policy, start uint64, exists bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if partitionFor(r, partition) == nil {
		return Policy{}, 0, false
	}
	return *r.topics.policies.policy(partition), *r.topics.logStartOffset(partition), true
}

// HasSetting reports whether a partition's topic has its own value for a setting, instead of the default.
func (r *Reader) HasSetting(partition uint32, setting Setting) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for v := range r.topics.policies.settings(partition).all() {
		if v.Setting == setting {
			return true
		}
	}
	return false
}

// Policies returns each distinct combination of effective topic settings that is in use. The first element holds the
// defaults, even if no topic uses them.
func (r *Reader) Policies() []Policy {
	r.mu.RLock()
	defer r.mu.RUnlock()
	all := []Policy{r.topics.policies.defaults}
	seen := map[Policy]bool{all[0]: true}
	for _, t := range r.topics.policies.distinct {
		if !seen[t.Policy] {
			seen[t.Policy] = true
			all = append(all, t.Policy)
		}
	}
	return all
}

// Defaults returns the policy of topics without settings.
func (r *Reader) Defaults() Policy {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.topics.policies.defaults
}

// AnyPolicy reports whether the effective settings of any topic, or the defaults, satisfy a predicate. It allocates
// nothing. The predicate runs under the catalog's lock, so it must not call the catalog.
func (r *Reader) AnyPolicy(matches func(Policy) bool) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, t := range r.topics.policies.distinct {
		if matches(t.Policy) {
			return true
		}
	}
	return matches(r.topics.policies.defaults)
}

// Oversized returns, in ascending order, the partitions that may exceed a size limit such as retention.bytes, because
// more bytes than that were ever appended to them. Some of these bytes may have been removed since. limitOf selects the
// limit from a policy; a negative value means none. limitOf must not call the catalog.
func (r *Reader) Oversized(limitOf func(*Policy) int64) []uint32 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	var found []uint32
	for n, t := range r.topics.policies.byPartition {
		if limit := limitOf(&t.Policy); limit >= 0 && r.topics.get(n, inCommitted).committed.bytes > uint64(limit) {
			found = append(found, n)
		}
	}
	// The loop above has covered only the partitions whose topics have their own settings.
	if limit := limitOf(&r.topics.policies.defaults); limit >= 0 {
		r.topics.visit(func(n uint32, p *partition) {
			oversized := p.existsIn(inCommitted) && p.committed.bytes > uint64(limit)
			if oversized && r.topics.policies.byPartition[n] == nil {
				found = append(found, n)
			}
		})
	}
	slices.Sort(found)
	return found
}

// Settings returns the settings that were set explicitly for a topic, in ascending order, and whether the topic exists.
func (r *Reader) Settings(topic string) (values []SettingValue, exists bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	first, exists := r.topics.find(topic, inCommitted)
	if !exists || isHidden(topic) {
		return nil, false
	}
	return slices.Collect(r.topics.policies.settings(first).public()), true
}

// AppliedSettingsIndex returns the index of the last applied entry that changed the settings of an existing topic, or 0
// if the catalog has seen none. [Catalog.SettingsIndex] also knows entries that are not applied yet.
func (r *Reader) AppliedSettingsIndex() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.topics.counters.committed.settingsIndex
}
