package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
)

// nullKey is the argument for the null key.
const nullKey = "-"

func (a *app) appendCommand() *cobra.Command {
	var to *selection
	var fromStdin bool
	var o lineOptions
	cmd := &cobra.Command{
		Use:   "append <host> <port> {<key> <value> | --stdin}",
		Short: "Append a record, or each line of standard input",
		Long: `append appends a record and prints its offset. If <key> is -, the record has no key. With --stdin,
append stores each line as a record, and prints the first and the last offset. Lines have no keys, unless
--key-separator says where the key ends.

If the topic has several partitions, the key decides in which one the record is stored, as in Kafka. Lines without
keys are all stored in the same partition. append prints which one it is.`,
		Example: `  zue-client append 127.0.0.1 9000 user-17 "logged in"
  zue-client append 127.0.0.1 9000 --stdin < events.txt
  zue-client append 127.0.0.1 9000 --topic orders customer-5 "a book"
  zue-client append 127.0.0.1 9000 --topic orders --stdin --key-separator : < orders.txt`,
		Args: func(cmd *cobra.Command, args []string) error {
			if fromStdin {
				if len(args) == 4 {
					return program.Usagef("--stdin replaces <key> and <value>: omit them")
				}
				return checkArgs(cmd, args, []string{"host", "port"})
			}
			return checkArgs(cmd, args, []string{"host", "port", "key", "value"})
		},
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			if fromStdin {
				if o.batchBytes < 1 || o.batchBytes > maxBatchBytes {
					return program.Usagef("--batch-bytes %d: must be between 1 and %d", o.batchBytes, maxBatchBytes)
				}
				if o.separator == "" && cmd.Flags().Changed("key-separator") {
					return program.Usagef("--key-separator: must not be empty")
				}
				return a.appendLines(cmd.Context(), s, to, o)
			}
			for _, flag := range []string{"idempotent", "batch-bytes", "key-separator"} {
				if cmd.Flags().Changed(flag) {
					return program.Usagef("--%s: needs --stdin", flag)
				}
			}
			key := []byte(args[2])
			if args[2] == nullKey {
				key = nil
			}
			return a.appendOne(cmd.Context(), s, to, key, []byte(args[3]))
		}),
	}
	to = addSelection(cmd, "depends on the key")
	cmd.Flags().BoolVar(&fromStdin, "stdin", false, "append each line of standard input")
	cmd.Flags().StringVar(&o.separator, "key-separator", "", "with --stdin: `text` between the key and the value of a line; a line without it has no key")
	cmd.Flags().IntVar(&o.batchBytes, "batch-bytes", defaultBatchBytes, "with --stdin: largest batch, in `bytes`")
	cmd.Flags().BoolVar(&o.idempotent, "idempotent", false, "with --stdin: retry after a failure, without duplicates")
	return cmd
}

const (
	defaultBatchBytes = 256 << 10
	maxBatchBytes     = 8 << 20
)

func (a *app) appendOne(ctx context.Context, s server, to *selection, key, value []byte) error {
	return a.withClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		topic, partitions, err := to.partitions(ctx, c)
		if err != nil {
			return err
		}
		p, several := partitions[0], len(partitions) > 1
		if several {
			p = topic.PartitionFor(key)
		}
		offset, err := p.Append(ctx, key, value)
		if err != nil {
			return err
		}
		if err := a.printOffset(offset, to.placeOf(p, several)); err != nil {
			return fmt.Errorf("the record is stored at offset %d, but printing the offset failed: %w", offset, err)
		}
		return nil
	})
}
