package catalog

import "slices"

// policies has the settings of topics. Topics without settings need no memory here, and equal settings are stored once.
type policies struct {
	defaults Policy // of topics without settings
	distinct map[settings]*topicPolicy
	of       map[uint32]*topicPolicy // by partition
	bytes    int                     // of the settings of all topics in a checkpoint
}

// topicPolicy is the policy of all topics with the same settings.
type topicPolicy struct {
	settings
	Policy
	partitions int
}

func newPolicies(defaults Policy) policies {
	return policies{defaults: settings{}.policy(defaults), distinct: map[settings]*topicPolicy{}, of: map[uint32]*topicPolicy{}}
}

// settings returns the settings of a partition's topic.
func (p *policies) settings(partition uint32) settings {
	if t := p.of[partition]; t != nil {
		return t.settings
	}
	return settings{}
}

// policy returns the policy of a partition's topic. The caller must not modify it.
func (p *policies) policy(partition uint32) *Policy {
	if t := p.of[partition]; t != nil {
		return &t.Policy
	}
	return &p.defaults
}

// set sets the settings of a partition's topic.
func (p *policies) set(partition uint32, s settings) {
	if old := p.of[partition]; old != nil {
		old.partitions--
		if old.partitions == 0 {
			delete(p.distinct, old.settings)
		}
		delete(p.of, partition)
	}
	if s == (settings{}) {
		return
	}
	t := p.distinct[s]
	if t == nil {
		t = &topicPolicy{settings: s, Policy: s.policy(p.defaults)}
		p.distinct[s] = t
	}
	t.partitions++
	p.of[partition] = t
}

// alteration changes the settings of partitions. Their topic is the one with partition first.
type alteration struct {
	first      uint32
	partitions []uint32
	change     settings
}

// alter applies an alteration.
func (p *policies) alter(a *alteration) {
	old := p.settings(a.first)
	s := old.with(a.change)
	p.bytes += len(s.encoded) - len(old.encoded)
	for _, n := range a.partitions {
		p.set(n, s)
	}
}

// Policy returns the policy of a partition, and its start: the first offset that readers may read. While the catalog is
// incomplete, it may not find a partition that exists: see [Catalog.Complete]. Policy is fast enough for each batch.
func (c *Catalog) Policy(partition uint32) (p Policy, start uint64, exists bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.topics.get(partition, applied) == nil {
		return Policy{}, 0, false
	}
	return *c.policies.policy(partition), *c.topics.start(partition), true
}

// HasSetting reports whether a partition's topic has its own value for a setting, instead of the default.
func (c *Catalog) HasSetting(partition uint32, setting Setting) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	for v := range c.policies.settings(partition).all() {
		if v.Setting == setting {
			return true
		}
	}
	return false
}

// Policies returns the different policies that partitions have. The first one is the default, even if no partition has
// it.
func (c *Catalog) Policies() []Policy {
	c.mu.RLock()
	defer c.mu.RUnlock()
	all := []Policy{c.policies.defaults}
	seen := map[Policy]bool{all[0]: true}
	for _, t := range c.policies.distinct {
		if !seen[t.Policy] {
			seen[t.Policy] = true
			all = append(all, t.Policy)
		}
	}
	return all
}

// Defaults returns the policy of topics without settings.
func (c *Catalog) Defaults() Policy {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.policies.defaults
}

// AnyPolicy reports whether one of [Catalog.Policies] matches. It allocates nothing. matches must not call the catalog.
func (c *Catalog) AnyPolicy(matches func(Policy) bool) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	for _, t := range c.policies.distinct {
		if matches(t.Policy) {
			return true
		}
	}
	return matches(c.policies.defaults)
}

// Oversized returns the partitions to which more bytes were ever appended than a limit of their policy, in ascending order. A negative
// limit means none. Their starts may have moved since, so compare Usage with that of the last time. limitOf must not call the catalog.
func (c *Catalog) Oversized(limitOf func(*Policy) int64) []uint32 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	var found []uint32
	for n, t := range c.policies.of {
		if limit := limitOf(&t.Policy); limit >= 0 && c.topics.get(n, applied).applied.bytes > uint64(limit) {
			found = append(found, n)
		}
	}
	if limit := limitOf(&c.policies.defaults); limit >= 0 {
		c.topics.visit(func(n uint32, p *partition) {
			if p.exists&applied != 0 && p.applied.bytes > uint64(limit) && c.policies.of[n] == nil {
				found = append(found, n)
			}
		})
	}
	slices.Sort(found)
	return found
}

// Settings returns the settings that a topic has itself, in ascending order, and whether the topic exists.
func (c *Catalog) Settings(topic string) (values []SettingValue, exists bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	first, exists := c.topics.find(topic, applied)
	if !exists {
		return nil, false
	}
	return slices.Collect(c.policies.settings(first).public()), true
}
