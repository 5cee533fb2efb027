package main

import (
	"bufio"
	"context"
	"fmt"
	"math"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
)

func (a *app) readCommand() *cobra.Command {
	var of *selection
	var raw bool
	var from, to uint64
	cmd := &cobra.Command{
		Use:   "read <host> <port> {<offset> | --from <offset> [--to <offset>]}",
		Short: "Print the value of a record, or of a range of records",
		Long: `read prints the value of the record at <offset>. With --from, it prints the values of all records from
that offset on, up to the end of the log or to the record before --to.

Each partition of a topic has offsets of its own. If there are several, choose one with --partition.`,
		Example: `  zue-client read 127.0.0.1 9000 0
  zue-client read 127.0.0.1 9000 --from 100 --to 200 --json
  zue-client read 127.0.0.1 9000 --topic orders --partition 2 0`,
		Args: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("from") {
				if len(args) == 3 {
					return program.Usagef("--from replaces <offset>: give only one of them")
				}
				return checkArgs(cmd, args, []string{"host", "port"})
			}
			if cmd.Flags().Changed("to") {
				return program.Usagef("--to: needs --from")
			}
			return checkArgs(cmd, args, []string{"host", "port", "offset"})
		},
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			if raw && a.json {
				return program.Usagef("--raw and --json cannot be combined")
			}
			if cmd.Flags().Changed("from") {
				if !cmd.Flags().Changed("to") {
					to = math.MaxUint64
				}
				if to < from {
					return program.Usagef("--to %d: must not be less than --from %d", to, from)
				}
				return a.readRange(cmd.Context(), s, of, from, to, raw)
			}
			offset, err := strconv.ParseUint(args[2], 10, 64)
			if err != nil {
				return program.Usagef("offset %q: must be a number, 0 or more", args[2])
			}
			return a.read(cmd.Context(), s, of, offset, raw)
		}),
	}
	of = addSelection(cmd, "the only one")
	cmd.Flags().BoolVar(&raw, "raw", false, "print no line feed after each value")
	cmd.Flags().Uint64Var(&from, "from", 0, "print all records from this `offset` on")
	cmd.Flags().Uint64Var(&to, "to", 0, "with --from: stop before this `offset` (default the end of the log)")
	return cmd
}

func (a *app) read(ctx context.Context, s server, of *selection, offset uint64, raw bool) error {
	return a.withClient(ctx, s, s.reading(), func(ctx context.Context, c *client.Client) error {
		p, err := of.one(ctx, c)
		if err != nil {
			return err
		}
		record, err := p.Read(ctx, offset)
		if err != nil {
			return a.addRange(ctx, c, s, p, err)
		}
		if err := printRecord(a.stdout, record, of.placeOf(p, false), a.json, raw); err != nil {
			return fmt.Errorf("print the record: %w", outputError(err))
		}
		return nil
	})
}

// readRange prints the records of a partition from an offset on, up to before offset to or the end of the partition.
func (a *app) readRange(ctx context.Context, s server, of *selection, from, to uint64, raw bool) error {
	return a.withClient(ctx, s, s.reading(), func(limited context.Context, c *client.Client) error {
		p, err := of.one(limited, c)
		if err != nil {
			return err
		}
		end, err := p.Barrier(limited)
		if err != nil {
			return err
		}
		if from > end { // the server refuses the offset, unless an open transaction holds its record back
			_, err := p.Fetch(limited, from, client.FetchOptions{MaxBytes: 1})
			return a.addRange(limited, c, s, p, err)
		}
		out := bufio.NewWriterSize(a.stdout, outputBuffer)
		o := a.tailOptions(out)
		o.To = []uint64{min(to, end)}
		t := p.Tail(from, o)
		defer t.Close()
		// Only the search for the reason of a failure has a timeout, because printing a long range takes time.
		return a.addRange(limited, c, s, p, a.printTail(ctx, t, out, printing{raw: raw, place: func(p *client.Partition) place { return of.placeOf(p, false) }}))
	})
}
