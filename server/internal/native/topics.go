package native

import (
	"errors"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
)

const (
	// topicsBytes is the memory, in bytes, at which a topics response ends. A topic with many partitions can need more.
	topicsBytes = 2 << 20
	// maxListed is the maximum number of topics in the response to a request without names.
	maxListed = 1000
	// Approximate memory, in bytes, for a topic in a list, for a topic in a response, for each of its partitions, and for all
	// of its settings.
	listedMemory    = 320
	topicMemory     = 100
	partitionMemory = 80
	settingsMemory  = 3000
)

func (s *session) changeTopics(m wire.TopicChangeRequest) error {
	c := &s.caller
	changes := make([]broker.Change, len(m.Changes))
	for i := range changes {
		changes[i] = changeOf(&m.Changes[i])
		if err := c.CheckTopicChange(&changes[i]); err != nil { // in this protocol, it refuses the whole request
			return err
		}
	}
	if err := c.ChangeTopics(changes, false); err != nil {
		return err
	}
	a := wire.TopicChangeResponse{Errors: make([]*wire.Error, len(changes))}
	for i := range changes {
		a.Errors[i] = refusal(changes[i].Err, s.External())
	}
	s.Out = a.AppendTo(s.Out)
	return nil
}

func changeOf(in *wire.TopicChange) broker.Change {
	change := broker.Change{Op: in.Op, Name: in.Name, Partitions: in.Partitions, Import: in.Import, Source: in.Source, First: in.First}
	for _, s := range in.Settings {
		setting := broker.SettingChange{Name: s.Name, Value: s.Value}
		if s.Value == "" {
			setting.Op = broker.UnsetSetting
		}
		change.Settings = append(change.Settings, setting)
	}
	return change
}

func trim(c *broker.Caller, m wire.TrimRequest) (wire.TrimResponse, error) {
	t := broker.Trim{Partition: broker.Numbered(m.Partition), Before: m.Before}
	c.Trim(&t)
	return wire.TrimResponse{First: t.Start}, t.Err
}

// topics describes the topics that a request names, or else the next ones that the caller may describe.
func topics(c *broker.Caller, m wire.TopicsRequest) (a wire.TopicsResponse, err error) {
	if err := c.CheckCatalog(); err != nil {
		return a, err
	}
	names := m.Names
	if len(names) == 0 {
		leave, err := c.Meter.EnterScan()
		if err != nil {
			return a, err
		}
		defer leave()
		if err := c.Meter.Take(min(c.TopicCount(), maxListed) * listedMemory); err != nil {
			return a, err
		}
		for t := range c.Topics(m.After) {
			names = append(names, t.Name)
			if len(names) == maxListed {
				a.More = true
				break
			}
		}
	}
	size := 0
	for i, name := range names {
		t, _ := c.Topic(name) // describe returns the error
		size += topicMemory + len(name) + len(t.Partitions)*partitionMemory
		if m.Usage {
			size += settingsMemory
		}
		if i > 0 && size > topicsBytes {
			names, a.More = names[:i], true
			break
		}
	}
	if err := c.Meter.Take(size); err != nil {
		return a, err
	}
	for _, name := range names {
		t, err := describe(c, name, m.Usage)
		if errors.Is(err, fault.UnknownTopic) {
			t, err = wire.Topic{Name: name}, nil
		}
		if err != nil {
			return a, err
		}
		a.Topics = append(a.Topics, t)
	}
	return a, nil
}

// describe returns the partitions of a topic. usage adds their bounds, and the settings.
func describe(c *broker.Caller, name string, usage bool) (out wire.Topic, err error) {
	t, err := c.Topic(name)
	if err != nil {
		return out, err
	}
	out = wire.Topic{Name: name, Partitions: make([]wire.TopicPartition, len(t.Partitions))}
	for i, number := range t.Partitions {
		if !usage {
			out.Partitions[i].Number = number
			continue
		}
		bounds, err := c.Bounds(t.Partition(i))
		if err != nil {
			return out, err
		}
		out.Partitions[i] = wire.TopicPartition{
			Number: number, First: bounds.Start, End: bounds.Stable, Withheld: bounds.End - bounds.Stable, Bytes: c.Size(number, bounds),
			TieredBytes: c.TieredSize(number),
		}
	}
	if usage {
		out.Source, out.Importing = c.ImportSource(name)
	}
	if !usage || !c.May(wire.RightDescribeConfigs, name) {
		return out, nil
	}
	all, err := c.Settings(name)
	for _, s := range all {
		if s.Effective || s.Own {
			out.Settings = append(out.Settings, s.Setting)
		}
	}
	return out, err
}
