package groups

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// resetOptions are the flags of "group reset".
type resetOptions struct {
	api.Reset
	shift  int64
	toFile string
}

func (a *app) resetGroupCommand() *cobra.Command {
	var o resetOptions
	cmd := a.admin(&cobra.Command{
		Use:     "reset <group> [<topic>...] {--to <position> | --shift <number> | --to-group <group> | --to-file <file>}",
		Aliases: []string{"seek"},
		Short:   "Reset the committed offsets of a group that has no members",
		Long: `reset changes the committed offsets of <group>, and prints the old and the new values. The group must have
no members. Without <topic>, reset applies to all topics for which the group has offsets or, with --to-group or
--to-file, to all topics of that group or file.

An offset that is out of range is an error, except with --shift and --to-group, which use the nearest valid offset.

The offset of a share group is that of its first unfinished record. After a reset, the group delivers all records from
the new offset, including those that were already finished. The group must have no locked records.`,
		Example: `  zue-client group reset billing orders --to earliest
  zue-client group reset billing --to 2h --dry-run
  zue-client group reset billing orders --partition 2 --to 500
  zue-client group reset billing --shift -100
  zue-client group reset billing-v2 --to-group billing --create`,
		Args: cli.AtLeast("group"),
		PreRunE: func(cmd *cobra.Command, _ []string) (err error) {
			if err = o.parseFlags(cmd); err == nil && o.toFile != "" {
				o.Offsets, err = a.readOffsets(cmd.Context(), o.toFile) // before --timeout begins
			}
			return err
		},
		ValidArgsFunction: func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
			if len(args) == 0 {
				return a.GroupNames().Complete(cmd, nil, prefix)
			}
			return a.TopicNames().Complete(cmd, args[1:], prefix)
		},
	}, func(ctx context.Context, c *client.Client, args []string) error {
		o.Group, o.Topics = args[0], args[1:]
		return a.resetGroup(ctx, c, o.Reset)
	})
	flags := cmd.Flags()
	flags.StringVar(&o.To, "to", "",
		"new `position`: earliest, latest, an offset, a time such as 2026-01-05T10:00:00Z, or 2h for two hours ago")
	flags.Int64Var(&o.shift, "shift", 0, "move each committed offset by this `number`; a negative one goes back")
	flags.StringVar(&o.ToGroup, "to-group", "", "take the offsets of this `group`")
	flags.StringVar(&o.toFile, "to-file", "",
		"take the offsets from this `file`, whose lines are: topic partition offset; - is standard input")
	flags.Int32SliceVarP(&o.Partitions, "partition", "p", nil,
		"change only the partitions with these `numbers`, such as 2 or 0,3")
	flags.Lookup("partition").DefValue = "" // not shown in the help
	flags.BoolVar(&o.DryRun, "dry-run", false, "print the new offsets without committing them")
	flags.BoolVar(&o.Create, "create", false, "create the group if it does not exist")
	flags.BoolVar(&o.Share, "share", false, "with --create, create a share group")
	cli.CompleteFlag(cmd, "to", cli.Words("earliest", "latest"))
	cli.CompleteFlag(cmd, "to-group", a.GroupNames())
	return cmd
}

// parseFlags validates the flags of "group reset", and fills in the embedded request from them.
func (o *resetOptions) parseFlags(cmd *cobra.Command) error {
	ways := slices.DeleteFunc([]string{"to", "shift", "to-group", "to-file"}, func(flag string) bool {
		return !cmd.Flags().Changed(flag)
	})
	if len(ways) != 1 || cmd.Flags().Lookup(ways[0]).Value.String() == "" {
		return program.Usagef("needs exactly one of --to, --shift, --to-group and --to-file")
	}
	if err := cli.Needs(cmd, "share", "create"); err != nil {
		return err
	}
	if ways[0] == "shift" {
		o.Shift = &o.shift
	}
	if slices.Contains([]string{"", api.Earliest, api.Latest, "start", "end"}, o.To) {
		return nil
	}
	if offset, err := units.ParseInteger[uint64](o.To); err == nil {
		o.To = strconv.FormatUint(offset, 10)
		return nil
	}
	at, err := units.ParseTime(o.To, units.LocalZone()) // here, because the server does not know the user's time zone
	if err != nil {
		return program.Usagef("--to %q: is not earliest, latest or an offset, and %w", o.To, err)
	}
	typed := o.To
	o.To = at.UTC().Format(time.RFC3339Nano)
	if o.To != typed {
		fmt.Fprintf(cmd.ErrOrStderr(), "--to %s is %s\n", typed, at.UTC().Format(time.RFC3339))
	}
	return nil
}

// resetGroup implements "group reset", and prints the old and the new offset of each partition.
func (a *app) resetGroup(ctx context.Context, c *client.Client, r api.Reset) error {
	result, err := c.ResetGroup(ctx, r)
	switch {
	case errors.Is(err, client.ErrMaybeApplied), cli.IsCode(err, wire.CodeGroupNotEmpty):
		return err
	case cli.IsCode(err, wire.CodeUnknownGroup) && !r.Create:
		// If the group to reset exists, the unknown group is that of --to-group.
		if _, missing := c.Group(ctx, r.Group); missing == nil {
			return err
		}
		return fmt.Errorf("%w; --create creates it", serverMessageOnly(err))
	case err != nil:
		return fmt.Errorf("nothing was changed: %w", serverMessageOnly(err))
	}
	if result.HasMembers { // only a dry run gets this far if the group has members
		a.Warn("group %q has members: stop them first", r.Group)
	}
	if r.DryRun {
		defer a.Warn("dry run: nothing was changed%s", describeEffect(result.Effect))
	}
	var t cli.Table
	t.Add("topic\tpartition\told\tnew")
	for _, o := range result.Offsets {
		old := "-"
		if o.From != nil {
			old = strconv.FormatUint(*o.From, 10)
		}
		t.Add("%s\t%d\t%s\t%d", cli.Printable(o.Topic), o.Partition, old, o.To)
	}
	return a.PrintList(t.String(), cli.Items(result.Offsets))
}

// describeEffect returns the end of the message about a dry run, or "" if the server has not reported the effect.
func describeEffect(e *api.ResetEffect) string {
	if e == nil {
		return ""
	}
	text := fmt.Sprintf("; the group would read %s again, skip %d, and have %d to read",
		units.Count(e.Repeated, "record"), e.Skipped, e.Lag)
	if e.ClearedFailedJobs > 0 {
		text += fmt.Sprintf("; %s would leave the list of failed jobs", units.Count(e.ClearedFailedJobs, "job"))
	}
	return text
}

// readOffsets reads the file of --to-file. Fields are separated by spaces, as for rpk, or else by commas or
// semicolons, as for kafka-consumer-groups and spreadsheets.
func (a *app) readOffsets(ctx context.Context, path string) (offsets []api.NewOffset, err error) {
	var content []byte
	if path == "-" {
		content, err = io.ReadAll(program.Interruptible(ctx, a.Stdin))
	} else {
		content, err = os.ReadFile(program.FromCaller(path))
	}
	if err != nil {
		return nil, fmt.Errorf("--to-file: %w", err)
	}
	for i, line := range strings.Split(string(usertext.Decode(content)), "\n") {
		fields := strings.FieldsFunc(line, func(r rune) bool { return r == ',' || r == ';' })
		if len(fields) != 3 {
			fields = strings.Fields(line)
		}
		if len(fields) == 0 {
			continue
		}
		for i := range fields {
			fields[i] = strings.Trim(strings.TrimSpace(fields[i]), `"`)
		}
		invalid := fmt.Errorf("--to-file: line %d: must be a topic, a partition and an offset, such as: orders 0 500; "+
			"found %.100q", i+1, strings.TrimSpace(line))
		if len(fields) != 3 {
			return nil, invalid
		}
		partition, badPartition := units.ParseBetween[int32](fields[1], 0, math.MaxInt32)
		offset, badOffset := units.ParseInteger[uint64](fields[2])
		if badPartition != nil || badOffset != nil {
			return nil, invalid
		}
		offsets = append(offsets, api.NewOffset{Topic: fields[0], Partition: partition, Offset: offset})
	}
	if len(offsets) == 0 {
		return nil, errors.New("--to-file: has no offsets")
	}
	return offsets, nil
}
