package records

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// schedules has the commands that list and cancel scheduled records.
type schedules struct{ app *cli.App }

func (s schedules) command() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "schedule",
		Short: "List and cancel scheduled records",
		Long: `schedule lists and cancels the records that wait to be appended to their topics. To schedule records, use
"zue-client produce" with --at or --delay.`,
		Example: `  zue-client schedule list
  zue-client schedule cancel reminders trial-17`,
	})
	cmd.AddCommand(s.listCommand(), s.cancelCommand())
	return cmd
}

func (s schedules) listCommand() *cobra.Command {
	var id string
	var count int
	cmd := &cobra.Command{
		Use:     "list [<topic>]",
		Aliases: []string{"ls"},
		Short:   "Count the pending records of all topics, or list those of one",
		Long: `list shows how many records are pending for each topic, how many of them are overdue, and why. With <topic>,
it lists that topic's pending records, earliest first, with the beginnings of their keys and values.`,
		Example: `  zue-client schedule list
  zue-client schedule list reminders --id trial-17 --json`,
		ValidArgsFunction: cli.Positions(s.app.TopicNames()),
		Args: func(cmd *cobra.Command, args []string) error {
			switch {
			case cli.Given(cmd, "id") && id == "":
				return program.Usagef(`--id "": must not be empty`)
			case count < 0:
				return program.Usagef("--count %d: must be 0 or more", count)
			case len(args) == 0 && id == "" && !cli.Given(cmd, "count"):
				return nil
			}
			return cli.WantArgs("topic")(cmd, args)
		},
		RunE: s.app.OnServer(func(cmd *cobra.Command, server cli.Server, args []string) error {
			return s.app.WithClient(cmd.Context(), server, client.Options{}, func(ctx context.Context, c *client.Client) error {
				if len(args) == 0 {
					return s.listAll(ctx, c)
				}
				query := api.ScheduledQuery{ScheduleName: api.ScheduleName{Topic: args[0]}, ID: id}
				return s.listRecords(cmd.Context(), c, query, count) // each page gets its own timeout
			})
		}),
	}
	cmd.Flags().StringVar(&id, "id", "", "show only the record with this `id`, and fail if it is not pending")
	cmd.Flags().IntVarP(&count, "count", "n", 100, "show at most this `number` of records; 0 shows all")
	return cmd
}

func (s schedules) listAll(ctx context.Context, c *client.Client) error {
	all, err := client.Call(ctx, c, api.ListSchedules, api.None{})
	if err != nil {
		return err
	}
	var t cli.Table
	t.Add("topic\tpending\toverdue\tnext\tproblem")
	for _, one := range all.Schedules {
		t.Add("%s\t%d\t%d\t%s\t%s", cli.Printable(strings.TrimSuffix(one.Name, api.ScheduleSuffix)), one.Pending, one.Overdue,
			dueTime(one.NextMillis), cli.Printable(cmp.Or(one.Problem, "-")))
	}
	return s.app.PrintList(t.String(), cli.Items(all.Schedules))
}

// listRecords prints up to count records that match a query, or all of them if count is 0.
func (s schedules) listRecords(ctx context.Context, c *client.Client, query api.ScheduledQuery, count int) error {
	for shown := 0; ; {
		query.Limit = api.MaxScheduled
		if count > 0 {
			query.Limit = min(query.Limit, count-shown)
		}
		page, err := client.Call(s.app.Limit(ctx), c, api.ListScheduled, query)
		if err != nil {
			return err
		}
		if query.ID != "" && len(page.Records) == 0 {
			return notPending([]string{query.ID})
		}
		var t cli.Table
		t.Add("id\tdue\tkey\tvalue\tproblem")
		for _, r := range page.Records {
			if r.Overdue {
				r.Problem = cmp.Or(r.Problem, "overdue")
			}
			id := cmp.Or(cli.Printable(r.ID.Text), excerpt(&r.ID)) // complete, so that it can be cancelled
			t.Add("%s\t%s\t%s\t%s\t%s", id, dueTime(r.AtMillis), excerpt(r.Key), excerpt(r.Value),
				cli.Printable(cmp.Or(r.Problem, "-")))
		}
		if err := s.app.PrintList(t.String(), cli.Items(page.Records)); err != nil {
			return err
		}
		shown += len(page.Records)
		query.After = page.Next
		if page.Next != "" && (count == 0 || shown < count) {
			continue
		}
		if page.Next != "" {
			s.app.Warn("showing %d of %d pending records: --count 0 shows all", shown, page.Schedule.Pending)
		}
		if page.Schedule.Problem != "" {
			s.app.Warn("%s: %s", page.Schedule.Name, page.Schedule.Problem)
		}
		return nil
	}
}

// dueTime returns the time of a scheduled record as a cell of a table.
func dueTime(millis int64) string {
	if millis == 0 {
		return "-"
	}
	return time.UnixMilli(millis).UTC().Format(time.RFC3339)
}

// excerpt returns the beginning of a key or a value as a cell of a table.
func excerpt(e *api.Excerpt) string {
	const maxCharacters = 40
	if e == nil {
		return "-"
	}
	text := fmt.Sprintf("%.*s", maxCharacters, e.Text)
	switch {
	case text == "":
		return "(" + units.Count(e.Bytes, "byte") + ")"
	case len(text) < e.Bytes:
		text += "..."
	}
	return cli.Printable(text)
}

func (s schedules) cancelCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "cancel <topic> <id>...",
		Short: "Cancel pending records",
		Long: `cancel cancels the pending records with the given ids, so that they are never appended to <topic>. If some
ids are not pending, it cancels the others, names those ids, and exits with status 1.`,
		Example: `  zue-client schedule cancel reminders trial-17 trial-18`,
		Args:    cli.AtLeast("topic", "id"), ValidArgsFunction: cli.Positions(s.app.TopicNames(), cli.Words()),
		RunE: s.app.OnServer(func(cmd *cobra.Command, server cli.Server, args []string) error {
			if slices.Contains(args, "") {
				return program.Usagef("<topic> and <id> must not be empty")
			}
			return s.app.WithClient(cmd.Context(), server, client.Options{}, func(_ context.Context, c *client.Client) error {
				return s.cancel(cmd.Context(), c, args[0], args[1:]) // each request gets its own timeout
			})
		}),
	}
}

func (s schedules) cancel(ctx context.Context, c *client.Client, topic string, ids []string) error {
	all := api.Cancelled{Cancelled: []string{}, NotPending: []string{}}
	for some := range slices.Chunk(slices.Compact(slices.Sorted(slices.Values(ids))), api.MaxScheduled) {
		request := api.ScheduledIDs{ScheduleName: api.ScheduleName{Topic: topic}, IDs: some}
		result, err := client.Call(s.app.Limit(ctx), c, api.CancelScheduled, request)
		if err != nil && len(all.Cancelled) > 0 {
			return &cli.PartialError{Err: err, Report: "cancelled before that: " + units.Count(len(all.Cancelled), "record")}
		}
		if err != nil {
			return err
		}
		all.Cancelled = append(all.Cancelled, result.Cancelled...)
		all.NotPending = append(all.NotPending, result.NotPending...)
	}
	err := s.app.Print("cancelled "+units.Count(len(all.Cancelled), "record")+"\n", all)
	if len(all.NotPending) > 0 {
		return notPending(all.NotPending)
	}
	return err
}

func notPending(ids []string) error {
	return fmt.Errorf("not pending, because already appended, cancelled or never scheduled: %s", strings.Join(ids, ", "))
}
