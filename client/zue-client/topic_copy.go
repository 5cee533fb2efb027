package main

import (
	"cmp"
	"context"
	"fmt"
	"net"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
)

func (a *app) copyTopicCommand() *cobra.Command {
	var from, as string
	cmd := &cobra.Command{
		Use:   "copy <host> <port> <name> --from <host:port>",
		Short: "Copy a topic from another server",
		Long: `copy creates the topic <name>, with the partitions, settings and records that it has now on another server.
Records keep their partition, order, key, value, headers and timestamp. They get new offsets, from 0 on and
without gaps, and their retention starts again. The copy ends before an open transaction, with a warning.`,
		Example: `  zue-client topic copy 127.0.0.1 9000 orders --from 127.0.0.1:9001
  zue-client topic copy 127.0.0.1 9000 orders --from 127.0.0.1:9001 --as old-orders`,
		Args: wantArgs("host", "port", "name"),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			if from == "" {
				return program.Usagef("missing: --from")
			}
			host, port, err := net.SplitHostPort(from)
			if err != nil {
				return program.Usagef("--from %q: must be host:port, such as 127.0.0.1:9001", from)
			}
			source, err := a.dial(cmd.Context(), server{host: host, port: port}, client.Options{NoRetry: true})
			if err != nil {
				return err
			}
			defer source.Close()
			target, err := a.dial(cmd.Context(), s, client.Options{})
			if err != nil {
				return err
			}
			defer target.Close()
			return a.copyTopic(cmd.Context(), source, target, args[2], cmp.Or(as, args[2]))
		}),
	}
	cmd.Flags().StringVar(&from, "from", "", "`host:port` of the server that has the topic")
	cmd.Flags().StringVar(&as, "as", "", "`name` of the copy (default the same)")
	return cmd
}

// copyTopic copies the topic name of source to the new topic as of target.
func (a *app) copyTopic(ctx context.Context, source, target *client.Client, name, as string) error {
	limited := a.limit(ctx)
	from, err := source.Topic(limited, name)
	if err != nil {
		return err
	}
	usage, err := currentUsage(limited, source, from)
	if err != nil {
		return err
	}
	settings, err := from.Settings(limited)
	if err != nil {
		return err
	}
	own, later := copiedSettings(settings)
	if err := target.CreateTopicsWith(limited, len(usage), own, as); err != nil {
		return err
	}
	to, err := target.Topic(limited, as)
	var records uint64
	for i := 0; err == nil && i < len(usage); i++ {
		var n uint64
		n, err = a.copyPartition(ctx, from.Partitions()[i], to.Partitions()[i], usage[i].End)
		records += n
	}
	if err == nil {
		err = target.AlterTopics(a.limit(ctx), later, as)
	}
	if err != nil {
		return fmt.Errorf("the copy is incomplete: delete the new topic %s, and run the command again: %w", as, err)
	}
	for _, line := range withheldOffsets(usage) {
		fmt.Fprintf(a.stderr, "zue-client: %s: the copy lacks them\n", line)
	}
	return a.print(fmt.Sprintf("created topic %s with %d records\n", as, records), struct {
		Topic   string `json:"topic"`
		Records uint64 `json:"records"`
	}{as, records})
}

// copiedSettings returns the settings with which a copy is created, and the changes for when it has its records. The copy has
// other batches than the original, its records keep their timestamps, and they may be older than the rules of the original.
func copiedSettings(original []wire.Setting) (first, later client.Settings) {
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

// copyPartition appends the records before offset end to another partition, and returns their number.
func (a *app) copyPartition(ctx context.Context, from, to *client.Partition, end uint64) (records uint64, err error) {
	p, err := to.Producer(client.ProducerOptions{Idempotent: true, Timeout: a.timeout})
	if err != nil {
		return 0, err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	done := func(_ uint64, err error) {
		if err != nil {
			fail(err)
		}
	}
	tail := from.Tail(0, client.TailOptions{To: []uint64{end}})
	defer tail.Close()
	for ; err == nil && tail.Next(ctx); records++ {
		err = p.Send(ctx, tail.Record(), done)
	}
	_ = p.Close() // it waits for the callbacks, and always succeeds
	return records, cmp.Or(context.Cause(ctx), err, tail.Err())
}
