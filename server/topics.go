package server

import (
	"cmp"
	"errors"
	"iter"
	"slices"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/users"
)

const (
	// topicsBytes is the memory, in bytes, at which a topics response ends. A topic with many partitions can need more.
	topicsBytes = 2 << 20
	// maxListed is the maximum number of topics in the response to a request without names.
	maxListed = 1000
	// Approximate memory, in bytes, for a refused change, for one of its settings, for a topic in a response, for each
	// of its partitions, and for all of its settings.
	changeMemory         = (1 + growthFactor) * maxErrorText
	settingMemory        = 50
	topicMemory          = 100
	topicPartitionMemory = 64
	topicSettingsMemory  = 800
	// nameMemory is the memory, in bytes, for the name of a topic in a list.
	nameMemory = catalog.MaxName + 32
	// busiestTopics is the number of topics in the status.
	busiestTopics = 10
)

// changeTopics answers a topic change request.
func (c *session) changeTopics(m wire.TopicChangeRequest) error {
	u, _, err := c.user()
	if err != nil {
		return err
	}
	size := len(m.Changes) * changeMemory
	for i := range m.Changes {
		if err := u.Check(wire.RightAdmin, m.Changes[i].Name); err != nil {
			return err
		}
		if m.Changes[i].Name == offsetsTopic && m.Changes[i].Op != wire.DeleteTopic {
			return errInternal
		}
		size += len(m.Changes[i].Settings) * settingMemory
	}
	if err := c.take(size); err != nil {
		return err
	}
	refused, err := c.limitChanges(m, c.server.changeTopics)
	if err == nil {
		c.out = wire.TopicChangeResponse{Errors: refused}.AppendTo(c.out)
	}
	return err
}

// changeTopics changes topics, if this node leads. The result has nil or an error for each change.
func (s *service) changeTopics(m wire.TopicChangeRequest) ([]*wire.Error, error) {
	refused := make([]*wire.Error, len(m.Changes))
	changes := make([]catalog.Change, 0, len(m.Changes))
	at := make([]int, 0, len(m.Changes)) // their indexes in m.Changes
	for i, ch := range m.Changes {
		settings, err := parseSettings(ch.Settings)
		if err != nil {
			refused[i] = s.refusal(err, 0)
			continue
		}
		changes = append(changes, catalog.Change{Op: catalog.Op(ch.Op), Name: ch.Name, Partitions: ch.Partitions, Settings: settings})
		at = append(at, i)
	}
	if len(changes) == 0 {
		return refused, nil
	}
	errs, err := s.node.ChangeTopics(s.aborted, changes)
	if errors.Is(err, core.ErrNotLeader) { // the leader has changed since the last check
		err = cmp.Or(s.checkLeader(), err)
	}
	for i, e := range errs {
		if errors.Is(e, catalog.ErrPartitions) {
			s.limits.partitions.Add()
		}
		if e != nil && err == nil {
			refused[at[i]] = s.refusal(e, 0)
		}
	}
	return refused, err
}

// parseSettings returns the settings of a change. The error wraps [catalog.ErrInvalid].
func parseSettings(changes []wire.SettingChange) ([]catalog.SettingValue, error) {
	values := make([]catalog.SettingValue, len(changes))
	for i, ch := range changes {
		var err error
		if values[i], err = catalog.ParseSetting(ch.Name, ch.Value); err != nil {
			return nil, err
		}
	}
	return values, nil
}

// allTopics returns the topics whose names are greater than after, in order. It does not lock the catalog for long.
func allTopics(topics *catalog.Catalog, after string) iter.Seq[catalog.Topic] {
	return func(yield func(catalog.Topic) bool) {
		for page := topics.List(after, maxListed); len(page) > 0; page = topics.List(page[len(page)-1].Name, maxListed) {
			for _, t := range page {
				if !yield(t) {
					return
				}
			}
		}
	}
}

// topics answers a topics request.
func (c *session) topics(m wire.TopicsRequest) error {
	u, _, err := c.user()
	if err != nil {
		return err
	}
	topics := c.server.node.Catalog()
	if !topics.Complete() {
		return catalog.ErrIncomplete
	}
	a, names := wire.TopicsResponse{}, m.Names
	if len(names) == 0 {
		leave, err := c.enter(c.server.limits.scans)
		if err != nil {
			return err
		}
		defer leave()
		count, _ := topics.Counts()
		if err := c.take(min(count, maxListed) * nameMemory); err != nil {
			return err
		}
		for t := range allTopics(topics, m.After) {
			if u.May(wire.RightDescribe, t.Name) {
				names = append(names, t.Name)
			}
			if a.More = len(names) == maxListed; a.More {
				break
			}
		}
	}
	size := 0
	for i, name := range names {
		if err := u.Check(wire.RightDescribe, name); err != nil {
			return err
		}
		t, _ := topics.Lookup(name)
		size += topicMemory + len(name) + len(t.Partitions)*topicPartitionMemory
		if m.Usage {
			size += topicSettingsMemory
		}
		if i > 0 && size > topicsBytes {
			names, a.More = names[:i], true
			break
		}
	}
	if err := c.take(size); err != nil {
		return err
	}
	defaults := topics.Defaults()
	for _, name := range names {
		t, err := c.server.describe(name, m.Usage)
		if err != nil {
			return err
		}
		if own, exists := topics.Settings(name); m.Usage && exists {
			t.Settings = allSettings(own, defaults)
		}
		a.Topics = append(a.Topics, t)
	}
	c.out = a.AppendTo(c.out)
	return nil
}

// describe returns the partitions of a topic, none if it does not exist.
func (s *service) describe(name string, usage bool) (wire.Topic, error) {
	t, _ := s.node.Catalog().Lookup(name)
	out := wire.Topic{Name: name, Partitions: make([]wire.TopicPartition, len(t.Partitions))}
	for i, number := range t.Partitions {
		p := &out.Partitions[i]
		if p.Number = number; !usage {
			continue
		}
		e, err := s.extent(number)
		if errors.Is(err, catalog.ErrUnknown) { // the topic was deleted in the meantime
			return wire.Topic{Name: name}, nil
		}
		if err != nil {
			return out, err
		}
		p.First, p.End, p.Bytes = e.Start, e.End, e.Bytes
	}
	return out, nil
}

// allSettings returns all settings of a topic: its own ones, and the defaults for the others.
func allSettings(own []catalog.SettingValue, defaults catalog.Policy) []wire.Setting {
	cleanup := int64(0)
	if defaults.Delete {
		cleanup += catalog.PolicyDelete
	}
	if defaults.Compact {
		cleanup += catalog.PolicyCompact
	}
	var all []wire.Setting
	for _, v := range []catalog.SettingValue{
		{Setting: catalog.RetentionMillis, Value: defaults.RetentionMillis}, {Setting: catalog.RetentionBytes, Value: defaults.RetentionBytes},
		{Setting: catalog.CleanupPolicy, Value: cleanup}, {Setting: catalog.DeleteRetentionMillis, Value: defaults.DeleteRetentionMillis},
		{Setting: catalog.MinCompactionLagMillis, Value: defaults.MinCompactionLagMillis},
		{Setting: catalog.MaxMessageBytes, Value: defaults.MaxMessageBytes},
	} {
		at := slices.IndexFunc(own, func(o catalog.SettingValue) bool { return o.Setting == v.Setting })
		if at >= 0 {
			v = own[at]
		}
		all = append(all, wire.Setting{Name: v.Setting.String(), Value: v.Setting.Format(v.Value), Own: at >= 0})
	}
	return all
}

// topicsStatus returns the state of the topics.
func (s *service) topicsStatus() wire.TopicsStatus {
	topics := s.node.Catalog()
	st := wire.TopicsStatus{MaxPartitions: s.opts.MaxPartitions}
	st.Count, st.Partitions = topics.Counts()
	for _, l := range topics.Busiest(busiestTopics, time.Now()) {
		if l.Records > 0 && l.Name != users.Topic {
			st.Busiest = append(st.Busiest, wire.TopicStatus(l))
		}
	}
	return st
}

// createInternalTopic creates a compacted topic unless it exists, and returns the number of its only partition.
func (s *service) createInternalTopic(name string) (uint32, error) {
	create := wire.TopicChange{Op: wire.TopicOp(catalog.Create), Name: name, Partitions: 1, Settings: []wire.SettingChange{{Name: "cleanup.policy", Value: "compact"}}}
	refused, err := s.changeTopics(wire.TopicChangeRequest{Changes: []wire.TopicChange{create}})
	if err == nil && refused[0] != nil && refused[0].Code != wire.CodeTopicExists {
		err = refused[0]
	}
	if err != nil {
		return 0, err
	}
	return s.partition(name, 0)
}
