package records

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

// nullKey is the argument for the null key.
const nullKey = "-"

func (a *app) appendCommand() *cobra.Command {
	var to *cli.Selection
	cmd := &cobra.Command{
		Use:   "append <host> <port> <key> <value>",
		Short: "Append one record to the server at an address",
		Long: `append appends one record and prints its offset. If <key> is -, the record has no key. If the topic has
several partitions, the key determines the partition, and append prints that too.

To append many records, files, headers or tombstones, use "zue-client produce".`,
		Example: `  zue-client append 127.0.0.1 9001 user-17 "logged in"
  zue-client append 127.0.0.1 9001 --topic orders customer-5 "a book"`,
		Args: cli.WantArgs("host", "port", "key", "value"),
		RunE: a.OnAddress(func(cmd *cobra.Command, s cli.Server, args []string) error {
			key := []byte(args[0])
			if args[0] == nullKey {
				key = nil
			}
			return a.appendOne(cmd.Context(), s, to, key, []byte(args[1]))
		}),
	}
	to = cli.AddSelection(cmd, "depends on the key")
	return cmd
}

// appendOne appends one record, and prints its offset. If several partitions are selected, the key chooses among them.
func (a *app) appendOne(ctx context.Context, s cli.Server, to *cli.Selection, key, value []byte) error {
	return a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		topic, partitions, err := to.Partitions(ctx, c)
		if err != nil {
			return err
		}
		p, where := partitions[0], ""
		if len(partitions) > 1 {
			p = topic.PartitionFor(key)
			where = fmt.Sprintf(" in partition %d", p.Index())
		}
		offset, err := p.Append(ctx, key, value)
		if err != nil {
			return err
		}
		out := fmt.Appendf(nil, "%d%s\n", offset, where)
		if a.JSON {
			out = append(to.BeginJSON(p, offset), "}\n"...)
		}
		if _, err := a.Stdout.Write(out); err != nil {
			return fmt.Errorf("the record is stored at offset %d, but printing the offset failed: %w", offset, err)
		}
		return nil
	})
}
