package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
)

// selection holds the values of --topic and --partition. Without them, a command uses partition 0 of the topic
// "default".
type selection struct {
	cmd       *cobra.Command
	topic     string
	partition int
	argument  bool // topic is an argument, not the value of --topic
}

const defaultTopic = "default"

// addSelection adds the flags --topic and --partition. without says what happens without --partition.
func addSelection(cmd *cobra.Command, without string) *selection {
	s := &selection{cmd: cmd}
	cmd.Flags().StringVarP(&s.topic, "topic", "t", "", "`name` of the topic (default partition 0 of \"default\")")
	cmd.Flags().IntVarP(&s.partition, "partition", "p", 0, "`number` of the partition in the topic (default "+without+")")
	return s
}

// given returns whether the user named a topic or a partition.
func (s *selection) given() bool {
	return s.argument || s.cmd.Flags().Changed("topic") || s.cmd.Flags().Changed("partition")
}

// partitions returns the topic and the selected partitions: one, or all of the topic. Without a selection, the topic is
// nil.
func (s *selection) partitions(ctx context.Context, c *client.Client) (*client.Topic, []*client.Partition, error) {
	if !s.given() {
		return nil, []*client.Partition{&c.Partition}, nil
	}
	name := s.topic
	if !s.argument && !s.cmd.Flags().Changed("topic") {
		name = defaultTopic
	}
	topic, err := c.Topic(ctx, name)
	if err != nil {
		return nil, nil, err
	}
	if !s.cmd.Flags().Changed("partition") {
		return topic, topic.Partitions(), nil
	}
	p, err := topic.Partition(s.partition)
	return topic, []*client.Partition{p}, err
}

// one returns the selected partition. It fails if there are several.
func (s *selection) one(ctx context.Context, c *client.Client) (*client.Partition, error) {
	_, partitions, err := s.partitions(ctx, c)
	if err != nil {
		return nil, err
	}
	if n := len(partitions); n > 1 {
		return nil, program.Usagef("missing: --partition, from 0 to %d, because topic %q has %s", n-1, s.topic, units.Count(n, "partition"))
	}
	return partitions[0], nil
}

// beginJSON returns an open JSON object with an offset, and with its partition if the user has selected one.
func (s *selection) beginJSON(p *client.Partition, offset uint64) []byte {
	out := []byte("{")
	if s.given() {
		out = fmt.Appendf(recordtext.AppendMember(out, "topic", []byte(p.Topic())), `,"partition":%d,`, p.Index())
	}
	return fmt.Appendf(out, `"offset":%d`, offset)
}
