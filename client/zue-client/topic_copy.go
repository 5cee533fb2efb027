package main

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// copyOptions are the flags of "topic copy".
type copyOptions struct {
	from, as   string
	groups     bool
	skipGroups []string
}

func (a *app) copyTopicCommand() *cobra.Command {
	var o copyOptions
	cmd := &cobra.Command{
		Use:   "copy <name> --from <host:port>",
		Short: "Copy a topic from another server",
		Long: `copy creates the topic <name>, with the partitions, settings and records that it has now on another server.
Records keep their partition, order, key, value, headers and timestamp. They get new offsets, from 0 on and
without gaps, and their retention starts again. The copy ends before an open transaction, with a warning.

With --groups, each consumer group continues in the copy at the record at which it would in the original. These
groups must have no members in the cluster of the copy. Only an administrator sees all groups.`,
		Example: `  zue-client topic copy orders --from 127.0.0.1:9100 --groups
  zue-client topic copy orders --from 127.0.0.1:9100 --as old-orders`,
		Args: wantArgs("name"),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			source, err := parseNodes("--from", []string{o.from})
			switch {
			case o.from == "":
				return program.Usagef("missing: --from")
			case err != nil:
				return err
			case len(o.skipGroups) > 0 && !o.groups:
				return program.Usagef("--skip-group needs --groups")
			}
			return a.copyTopic(cmd.Context(), server{nodes: source}, s, args[0], o)
		}),
	}
	cmd.Flags().StringVar(&o.from, "from", "", "`host:port` of the server that has the topic")
	cmd.Flags().StringVar(&o.as, "as", "", "`name` of the copy (default the same)")
	cmd.Flags().BoolVar(&o.groups, "groups", false, "also copy the offsets that consumer groups have committed")
	cmd.Flags().StringArrayVar(&o.skipGroups, "skip-group", nil, "do not copy the offsets of this `group`; can be repeated")
	return cmd
}

// copyTopic copies the topic name of source to a new topic of target.
func (a *app) copyTopic(ctx context.Context, source, target server, name string, o copyOptions) (err error) {
	as := cmp.Or(o.as, name)
	var commits []*commit
	if o.groups {
		if commits, err = a.fetchCommits(ctx, source, name, o.skipGroups); err != nil {
			return err
		}
		if err := a.checkGroupsEmpty(ctx, target, groupsOf(commits)); err != nil {
			return fmt.Errorf("nothing was copied: %w", err)
		}
	}
	records, err := a.copyRecords(ctx, source, target, name, as, commits)
	if err != nil {
		return err
	}
	text, groups := fmt.Sprintf("created topic %s with %s\n", as, units.Count(records, "record")), groupsOf(commits)
	if len(groups) > 0 {
		if err := a.commitAll(ctx, target, as, commits); err != nil {
			return fmt.Errorf("the copy lacks offsets of groups: delete the new topic %s, and run the command again: %w", as, err)
		}
		text += fmt.Sprintf("copied the offsets of these groups: %s\n", printable(strings.Join(groups, ", ")))
	} else if o.groups {
		text += "found no group with offsets in this topic\n"
	}
	return a.print(text, struct {
		Topic   string   `json:"topic"`
		Records uint64   `json:"records"`
		Groups  []string `json:"groups,omitempty"`
	}{as, records, groups})
}

// copyRecords creates the topic as with the records of the topic name, and returns their number. It translates the commits.
func (a *app) copyRecords(ctx context.Context, sourceServer, targetServer server, name, as string, commits []*commit) (records uint64, err error) {
	source, err := a.dial(ctx, sourceServer, client.Options{NoRetry: true})
	if err != nil {
		return 0, err
	}
	defer source.Close()
	target, err := a.dial(ctx, targetServer, client.Options{})
	if err != nil {
		return 0, err
	}
	defer target.Close()
	limited := a.limit(ctx)
	from, err := source.Topic(limited, name)
	if err != nil {
		return 0, err
	}
	usage, err := currentUsage(limited, source, from)
	if err != nil {
		return 0, err
	}
	settings, err := from.Settings(limited)
	if err != nil {
		return 0, err
	}
	own, later := copiedSettings(settings)
	if err := a.dropTieringWithoutBucket(limited, target, own); err != nil {
		return 0, err
	}
	if err := target.CreateTopicsWith(limited, len(usage), own, as); err != nil {
		return 0, err
	}
	byPartition := map[int32][]*commit{}
	for _, c := range commits {
		byPartition[c.Partition] = append(byPartition[c.Partition], c)
	}
	to, err := target.Topic(limited, as)
	for i := 0; err == nil && i < len(usage); i++ {
		var n uint64
		n, err = a.copyPartition(ctx, from.Partitions()[i], to.Partitions()[i], usage[i].End, byPartition[int32(i)])
		records += n
	}
	if err == nil {
		err = target.AlterTopics(a.limit(ctx), later, as)
	}
	if err != nil {
		return 0, fmt.Errorf("the copy is incomplete: delete the new topic %s, and run the command again: %w", as, err)
	}
	for _, line := range withheldOffsets(usage) {
		a.warn("%s: the copy lacks them", line)
	}
	return records, nil
}

// copiedSettings returns the settings with which a copy is created, and the changes for when it has its records. The copy has
// other batches than the original, its records keep their timestamps, and they may be older than the rules of the original.
func copiedSettings(original []api.Setting) (first, later client.Settings) {
	first, later = client.Settings{}, client.Settings{}
	for _, s := range original {
		if s.Own {
			first[s.Name] = cmp.Or(s.Value, " ") // an empty list; "" would mean the default
		}
	}
	const forever = "9223372036854775807"
	for name, lenient := range map[string]string{
		"max.message.bytes": "", "max.decompressed.message.bytes": "", "cleanup.policy": " ",
		"message.timestamp.type": "", "message.timestamp.before.max.ms": "", "message.timestamp.after.max.ms": forever,
	} {
		first[name], later[name] = lenient, first[name]
	}
	return first, later
}

// copyPartition appends the records before offset end to another partition, and returns their number. It translates the
// commits in this partition.
func (a *app) copyPartition(ctx context.Context, from, to *client.Partition, end uint64, commits []*commit) (records uint64, err error) {
	p, err := to.Producer(client.ProducerOptions{Idempotent: true, Timeout: a.timeout})
	if err != nil {
		return 0, err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var copied uint64 // before this offset, the new partition has no records of other clients
	done := func(offset uint64, err error) {
		if err != nil {
			fail(err)
		} else if offset == copied {
			copied++
		}
	}
	tail := from.Tail(0, client.TailOptions{To: []uint64{end}})
	defer tail.Close()
	for ; err == nil && tail.Next(ctx); records++ {
		for _, c := range commits {
			if int64(tail.Record().Offset) < c.At {
				c.translated++
			}
		}
		err = p.Send(ctx, tail.Record(), done)
	}
	_ = p.Close() // it waits for the callbacks, and always succeeds
	if err := cmp.Or(context.Cause(ctx), err, tail.Err()); err != nil {
		return 0, err
	}
	for _, c := range commits {
		if c.translated > copied {
			c.translated = copied
			a.warn("another client has appended to %s at offset %d: group %s continues there, and gets some records again",
				to, copied, c.group)
		}
	}
	return records, nil
}
