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
	Argument  bool // Topic came from a positional argument, not from --topic
}

const defaultTopic = "default"

// AddSelection adds the flags --topic and --partition to cmd. defaultHelp describes the default partition in the help.
func AddSelection(cmd *cobra.Command, defaultHelp string) *Selection {
	s := &Selection{Command: cmd}
	cmd.Flags().StringVarP(&s.Topic, "topic", "t", "", "`name` of the topic (default partition 0 of \"default\")")
	cmd.Flags().IntVarP(&s.Partition, "partition", "p", 0,
		"`number` of the partition in the topic (default "+defaultHelp+")")
	return s
}

// Given returns whether the user named a topic or a partition.
func (s *Selection) Given() bool {
	return s.Argument || s.Command.Flags().Changed("topic") || s.Command.Flags().Changed("partition")
}

// Partitions looks up the selected topic, and returns it with the partition that --partition names, or else with all
// its partitions. If the user has selected nothing, it returns a nil topic and partition 0 of the topic "default".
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
		return nil, program.Usagef("missing: --partition, from 0 to %d, because topic %q has %s",
			n-1, s.Topic, units.Count(n, "partition"))
	}
	return partitions[0], nil
}

// BeginJSON returns the beginning of a JSON object, such as `{"offset":7`, for the caller to extend and close. The
// object also names the topic and the partition if the user has selected either.
func (s *Selection) BeginJSON(p *client.Partition, offset uint64) []byte {
	out := []byte("{")
	if s.Given() {
		out = fmt.Appendf(recordtext.AppendMember(out, "topic", []byte(p.Topic())), `,"partition":%d,`, p.Index())
	}
	return fmt.Appendf(out, `"offset":%d`, offset)
}

// CurrentUsage returns the offset range and size of each partition of a topic. It first waits until the node has all
// acknowledged records, so that the result is up to date even on a follower.
func CurrentUsage(ctx context.Context, c *client.Client, topic *client.Topic) ([]client.Usage, error) {
	if _, err := c.Log().EndOffset(ctx); err != nil {
		return nil, err
	}
	return topic.Usage(ctx)
}

// TopicsPerRequest is the number of topics that a bulk command creates or deletes with one request. The limit keeps the
// progress bar moving.
const TopicsPerRequest = 5000
