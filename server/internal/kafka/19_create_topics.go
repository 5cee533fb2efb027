package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
)

// CreateTopics creates topics. Right: admin on each topic.
//
//   - All topics of a request share one entry. validate_only makes the same checks.
//   - Each voter has a copy of each partition, so any replication factor up to their number is accepted.
func init() {
	register(api{
		key: kmsg.CreateTopics, min: 2, max: 5, answer: reply(createTopics),
		layout: []field{structs(text, fixed(6), structs(fixed(4), values(fixed(4))), structs(text, text)), fixed(5)},
	})
}

func createTopics(s *session, r *kmsg.CreateTopicsRequest, a *kmsg.CreateTopicsResponse) error {
	if err := s.Meter.Take(len(r.Topics) * settingsMemory); err != nil {
		return err
	}
	b, changes := s.brokers(), make([]broker.Change, len(r.Topics))
	for i := range r.Topics {
		changes[i] = b.creation(&r.Topics[i])
	}
	_ = s.caller.ChangeTopics(changes, r.ValidateOnly) // each change has the error
	for i := range changes {
		c, out := &changes[i], kmsg.NewCreateTopicsResponseTopic()
		out.Topic = c.Name
		out.ErrorCode, out.ErrorMessage = changeError(c)
		if c.Err == nil {
			out.NumPartitions, out.ReplicationFactor = int32(c.Partitions), int16(len(b.voters))
			for _, setting := range b.withFixedSettings(s.caller.NewSettings(c.Settings)) {
				out.Configs = append(out.Configs, kmsg.CreateTopicsResponseTopicConfig{Name: setting.Name, Value: &setting.Value, Source: int8(sourceOf(setting))})
			}
		}
		a.Topics = append(a.Topics, out)
	}
	return nil
}

// creation returns the change that creates a topic.
func (b *brokers) creation(in *kmsg.CreateTopicsRequestTopic) broker.Change {
	c := broker.Change{TopicChange: wire.TopicChange{Op: wire.CreateTopic, Name: in.Topic, Partitions: uint32(max(in.NumPartitions, 0))}}
	if in.NumPartitions == -1 {
		c.Partitions = 1
	}
	switch factor := int(in.ReplicationFactor); {
	case len(in.ReplicaAssignment) > 0:
		c.Err = errAssignment
	case factor != -1 && (factor < 1 || factor > len(b.voters)):
		c.Err = fmt.Errorf("%w: %d copies of a partition are impossible: each of the %d voters has one", kerr.InvalidReplicationFactor, factor, len(b.voters))
	}
	for _, setting := range in.Configs {
		b.addSetting(&c, setting.Name, orEmpty(setting.Value))
	}
	return c
}
