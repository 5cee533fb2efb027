package records

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
)

func (a *app) readCommand() *cobra.Command {
	var of *cli.Selection
	var raw bool
	cmd := &cobra.Command{
		Use:   "read <host> <port> <offset>",
		Short: "Print the value of one record from the server at an address",
		Long: `read prints the value of the record at <offset>. Each partition has its own offsets, so if the topic has
several partitions, choose one with --partition.

To print many records, or their timestamps and headers, use "zue-client consume".`,
		Example: `  zue-client read 127.0.0.1 9001 0
  zue-client read 127.0.0.1 9001 --topic orders --partition 2 0`,
		Args:    cli.WantArgs("host", "port", "offset"),
		PreRunE: func(cmd *cobra.Command, _ []string) error { return cli.Exclusive(cmd, "raw", "json") },
		RunE: a.OnAddress(func(cmd *cobra.Command, s cli.Server, args []string) error {
			offset, err := units.ParseInteger[uint64](args[0])
			if err != nil {
				return program.Usagef("offset %q: must be a number, 0 or more", args[0])
			}
			return a.read(cmd.Context(), s, of, offset, raw)
		}),
	}
	of = cli.AddSelection(cmd, "the only one")
	cmd.Flags().BoolVar(&raw, "raw", false, "do not print a newline after the value")
	return cmd
}

func (a *app) read(ctx context.Context, s cli.Server, of *cli.Selection, offset uint64, raw bool) error {
	return a.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) error {
		p, err := of.One(ctx, c)
		if err != nil {
			return err
		}
		r, err := p.Read(ctx, offset)
		if err != nil {
			return cli.AddRange(ctx, c, p, err)
		}
		out := r.Value
		if a.JSON {
			out = recordtext.AppendMember(append(of.BeginJSON(p, offset), ','), "key", r.Key)
			out = append(recordtext.AppendMember(append(out, ','), "value", r.Value), '}')
		}
		if !raw {
			out = append(out, '\n')
		}
		if _, err := a.Stdout.Write(out); err != nil {
			return fmt.Errorf("print the record: %w", cli.OutputError(err))
		}
		return nil
	})
}
