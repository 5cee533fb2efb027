package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
)

// Selection holds the values of --topic and --partition. Without them, a command uses partition 0 of the topic
// "default".
type Selection struct {
	Command   *cobra.Command
	Topic     string
	Partition int
	Argument  bool // topic is an argument, not the value of --topic
}

const defaultTopic = "default"

// AddSelection adds the flags --topic and --partition. without says what happens without --partition.
func AddSelection(cmd *cobra.Command, without string) *Selection {
	s := &Selection{Command: cmd}
	cmd.Flags().StringVarP(&s.Topic, "topic", "t", "", "`name` of the topic (default partition 0 of \"default\")")
	cmd.Flags().IntVarP(&s.Partition, "partition", "p", 0, "`number` of the partition in the topic (default "+without+")")
	return s
}

// Given returns whether the user named a topic or a partition.
func (s *Selection) Given() bool {
	return s.Argument || s.Command.Flags().Changed("topic") || s.Command.Flags().Changed("partition")
}

// Partitions returns the topic and the selected partitions: one, or all of the topic. Without a selection, the topic is
// nil.
func (s *Selection) Partitions(ctx context.Context, c *client.Client) (*client.Topic, []*client.Partition, error) {
	if !s.Given() {
		return nil, []*client.Partition{&c.Partition}, nil
	}
	name := s.Topic
	if !s.Argument && !s.Command.Flags().Changed("topic") {
		name = defaultTopic
	}
	topic, err := c.Topic(ctx, name)
	if err != nil {
		return nil, nil, err
	}
	if !s.Command.Flags().Changed("partition") {
		return topic, topic.Partitions(), nil
	}
	p, err := topic.Partition(s.Partition)
	return topic, []*client.Partition{p}, err
}

// One returns the selected partition. It fails if there are several.
func (s *Selection) One(ctx context.Context, c *client.Client) (*client.Partition, error) {
	_, partitions, err := s.Partitions(ctx, c)
	if err != nil {
		return nil, err
	}
	if n := len(partitions); n > 1 {
		return nil, program.Usagef("missing: --partition, from 0 to %d, because topic %q has %s", n-1, s.Topic, units.Count(n, "partition"))
	}
	return partitions[0], nil
}

// BeginJSON returns an open JSON object with an offset, and with its partition if the user has selected one.
func (s *Selection) BeginJSON(p *client.Partition, offset uint64) []byte {
	out := []byte("{")
	if s.Given() {
		out = fmt.Appendf(recordtext.AppendMember(out, "topic", []byte(p.Topic())), `,"partition":%d,`, p.Index())
	}
	return fmt.Appendf(out, `"offset":%d`, offset)
}

// CurrentUsage returns the usage of a topic. It first waits until the server has all acknowledged records.
func CurrentUsage(ctx context.Context, c *client.Client, topic *client.Topic) ([]client.Usage, error) {
	if _, err := c.Log().ReadIndex(ctx); err != nil {
		return nil, err
	}
	return topic.Usage(ctx)
}

// TopicStep is the number of topics that are changed with one request, so that the progress bar moves.
const TopicStep = 5000
