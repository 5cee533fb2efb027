package topics

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// deletions has the commands that delete topics, and that undo a deletion.
type deletions struct{ app *app }

const idUsage = "choose among deleted topics of the same name, by the `id` in \"topic list --deleted\""

func (d deletions) deleteCommand() *cobra.Command {
	a := d.app
	var yes, purge bool
	var id uint32
	cmd := a.namesCommand(&cobra.Command{
		Use:               "delete {<name> | --stdin}",
		Aliases:           []string{"rm"},
		ValidArgsFunction: cli.Positions(a.TopicNames()),
		Short:             "Delete topics with all their records",
		Long: `delete deletes the topic <name> with all its records. It asks for confirmation unless you add --yes.
With --stdin, which requires --yes, it deletes one topic for each line of standard input.

For up to an hour, "zue-client topic undelete" can bring a topic back, and its records keep their disk space. --purge
ends that wait, also for a topic that is already deleted.`,
		Example: `  zue-client topic delete orders
  zue-client topic list --names | grep '^device-' | zue-client topic delete --stdin --yes`,
	}, func(ctx context.Context, s cli.Server, t topicNames) error {
		for name := range t.settings {
			return program.Usagef("%s: delete takes no settings", name)
		}
		switch {
		case id != 0 && (!purge || t.name == nil):
			return program.Usagef("--id %d: needs --purge and a <name>", id)
		case !yes && (t.name == nil || !progress.IsTerminal(a.Stdin)):
			return program.Usagef("missing: --yes, because delete can ask only if standard input is a terminal")
		}
		remove, question, done := d.delete, "delete topic %s with all its records", "deleted"
		if purge {
			remove = func(ctx context.Context, c *client.Client, names []string) error {
				return purgeTopics(ctx, c, names, id)
			}
			question, done = question+", without a way to undo it", "purged"
		}
		if id != 0 {
			question = fmt.Sprintf("make the deletion of the former topic %%s, id %d, final", id)
		}
		if !yes {
			if err := d.confirm(ctx, s, *t.name, id, fmt.Sprintf(question, *t.name)); err != nil {
				return err
			}
		}
		return a.changeTopics(ctx, s, t, "deleting", done, func(ctx context.Context, c *client.Client, names []string) error {
			if yes && id == 0 {
				warnOfPending(ctx, a.App, c, names...)
			}
			return remove(ctx, c, names)
		})
	})
	cmd.Flags().BoolVar(&purge, "purge", false, "make the deletion final at once, so that it cannot be undone")
	cmd.Flags().Uint32Var(&id, "id", 0, "with --purge: "+idUsage)
	cli.AddYes(cmd, &yes)
	return cmd
}

// confirm asks whether to delete a topic, or the deleted topic with an id other than 0.
func (d deletions) confirm(ctx context.Context, s cli.Server, name string, id uint32, question string) error {
	if id == 0 {
		err := d.app.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) error {
			warnOfPending(ctx, d.app.App, c, name)
			return nil
		})
		if err != nil {
			return err
		}
	}
	return d.app.Confirm(ctx, s, false, question)
}

// delete deletes topics. If there is only one, it tells a user at a terminal whether that can be undone.
func (d deletions) delete(ctx context.Context, c *client.Client, names []string) error {
	if err := c.DeleteTopics(ctx, names...); err != nil || len(names) > 1 || !progress.IsTerminal(d.app.Stderr) {
		return err
	}
	if found, _ := deletedTopics(ctx, c, names[0]); len(found) > 0 { // the deletion has succeeded in any case
		fmt.Fprintf(d.app.Stderr, "to undo this within %s, run: zue-client topic undelete %s\n",
			timeLeft(found[0]), names[0])
	}
	return nil
}

// purgeTopics deletes topics for good. A name stands either for a topic or for the deleted ones that had it, and is
// refused if there are both. With an id, it affects only that deleted topic.
func purgeTopics(ctx context.Context, c *client.Client, names []string, id uint32) error {
	purgeDeleted := func(name string, id uint32) error {
		_, err := client.Call(ctx, c, api.PurgeTopic, api.DeletedName{TopicName: api.TopicName{Topic: name}, ID: id})
		return err
	}
	if id != 0 {
		return purgeDeleted(names[0], id)
	}
	deleted, err := deletedByName(ctx, c, names)
	if err != nil {
		return err
	}
	var present []string
	for _, name := range names {
		if len(deleted[name]) == 0 {
			present = append(present, name)
		} else if _, err := c.Topic(ctx, name); err == nil {
			return fmt.Errorf("%s is the name of both a topic and a deleted one: to purge only the deleted one, add "+
				"--id %d; to purge both, first delete the topic without --purge", name, deleted[name][0].ID)
		} else if !cli.IsCode(err, wire.CodeUnknownTopic) {
			return err
		}
	}
	for _, topics := range deleted {
		for _, t := range topics {
			if err := purgeDeleted(t.Name, t.ID); err != nil {
				return err
			}
		}
	}
	if present == nil {
		return nil
	}
	return client.PurgeTopics(ctx, c, present...)
}

// deletedByName returns the topics that had one of the names, and can be undeleted.
func deletedByName(ctx context.Context, c *client.Client, names []string) (map[string][]api.DeletedTopic, error) {
	list, err := client.Call(ctx, c, api.ListDeletedTopics, api.DeletedQuery{Limit: api.MaxTopics})
	if err != nil {
		return nil, err
	}
	all, wanted := map[string][]api.DeletedTopic{}, map[string][]api.DeletedTopic{}
	for _, t := range list.Topics {
		all[t.Name] = append(all[t.Name], t)
	}
	for _, name := range names {
		wanted[name] = all[name]
		if list.Count > len(list.Topics) { // the list is incomplete
			if wanted[name], err = deletedTopics(ctx, c, name); err != nil {
				return nil, err
			}
		}
	}
	return wanted, nil
}

// deletedTopics returns the topics that had a name and can be undeleted, the last deletion first.
func deletedTopics(ctx context.Context, c *client.Client, name string) ([]api.DeletedTopic, error) {
	list, err := client.Call(ctx, c, api.ListDeletedTopics, api.DeletedQuery{Topic: name, Limit: api.MaxTopics})
	return list.Topics, err
}

func timeLeft(t api.DeletedTopic) string {
	return units.Duration(max(time.Until(t.Until), 0).Round(time.Second))
}

// deletedTable formats deleted topics.
func deletedTable(topics []api.DeletedTopic) string {
	var table cli.Table
	table.Add("topic\tid\tpartitions\toffsets\tdeleted\tfinal in")
	for _, t := range topics {
		table.Add("%s\t%d\t%d\t%d\t%s\t%s", cli.Printable(t.Name), t.ID, t.Partitions, t.Records,
			t.DeletedAt.In(units.LocalZone()).Format(time.DateTime), timeLeft(t))
	}
	return table.String()
}

// list implements "topic list --deleted".
func (d deletions) list(ctx context.Context, c *client.Client, onlyNames bool) error {
	list, err := client.Call(ctx, c, api.ListDeletedTopics, api.DeletedQuery{Limit: api.MaxTopics})
	if err != nil {
		return err
	}
	var names strings.Builder
	var items []any
	for _, t := range list.Topics {
		items = append(items, t)
		names.WriteString(cli.Printable(t.Name) + "\n")
	}
	text := deletedTable(list.Topics)
	if onlyNames {
		text = names.String()
	}
	if err := d.app.PrintList(text, items); err != nil || list.Count == len(list.Topics) {
		return err
	}
	return fmt.Errorf("these are only the last %d of %d deleted topics", len(list.Topics), list.Count)
}

func (d deletions) undeleteCommand() *cobra.Command {
	a := d.app
	var request api.Undelete
	cmd := &cobra.Command{
		Use:   "undelete <name>...",
		Short: "Bring back topics that were deleted in the last hour",
		Long: `undelete brings back the deleted topic <name> with its records, its offsets, its settings and the positions
of its groups. If the name is in use again, the topic gets the name <name>-undeleted, unless you choose one with --as.
"zue-client topic list --deleted" shows which topics can be undeleted, and for how long.`,
		Example: `  zue-client topic undelete orders
  zue-client topic undelete orders --as orders-old`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) > 1 && (request.As != "" || request.ID != 0) {
				return program.Usagef("--as and --id need a single <name>")
			}
			return cli.WantArgs("name")(cmd, args[:min(len(args), 1)])
		},
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, names []string) error {
			c, err := a.Dial(cmd.Context(), s, client.Options{})
			if err != nil {
				return err
			}
			defer c.Close()
			for _, request.Topic = range names {
				if err := d.undelete(a.Limit(cmd.Context()), c, request); err != nil {
					return err
				}
			}
			return nil
		}),
	}
	cmd.Flags().StringVar(&request.As, "as", "", "new `name` of the topic (default its former name)")
	cmd.Flags().Uint32Var(&request.ID, "id", 0, idUsage)
	return cmd
}

func (d deletions) undelete(ctx context.Context, c *client.Client, request api.Undelete) error {
	if found, _ := deletedTopics(ctx, c, request.Topic); len(found) > 1 && request.ID == 0 { // the server checks too
		fmt.Fprint(d.app.Stderr, deletedTable(found))
		return fmt.Errorf("%d deleted topics had the name %s: choose one with --id", len(found), request.Topic)
	}
	t, err := client.Call(ctx, c, api.UndeleteTopic, request)
	if refusal, ok := errors.AsType[*wire.Error](err); ok && refusal.Code == wire.CodeUnknownTopic {
		return fmt.Errorf(`%s; "zue-client topic list --deleted" shows what can be undeleted`, refusal.Message)
	}
	if err != nil {
		return err
	}
	text := "undeleted topic " + request.Topic
	if t.Name != request.Topic {
		text += " as " + t.Name
	}
	if t.Name != request.Topic && request.As == "" {
		text += ", because its name is in use"
	}
	return d.app.Print(fmt.Sprintf("%s: %s, %s\n",
		text, units.Count(t.Partitions, "partition"), units.Count(t.Records, "offset")), t)
}
