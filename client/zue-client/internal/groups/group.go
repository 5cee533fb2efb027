package groups

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

func (a *app) groupCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "group",
		Short: "Show and change consumer groups and share groups",
		Long: `group shows and changes the offsets and settings of consumer groups and share groups.

A group of type "classic" or "consumer" is a consumer group. Its members, which are Kafka clients or "consume --group",
divide the partitions among themselves. Its lag is the number of records after its committed offsets.

A group of type "share" is a work queue for Kafka clients, "zue-client work" or the HTTP API. Its lag is the number of
unfinished records. Only Kafka clients are shown as its members.`,
		Example: `  zue-client group list
  zue-client group describe billing`,
	})
	list := &cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List all groups with their lag and status",
		Example: "  zue-client group list",
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			return a.withLeader(cmd.Context(), s, func(_ context.Context, c *client.Client) error {
				return a.listGroups(cmd.Context(), c)
			})
		}),
	}
	describe := a.admin(&cobra.Command{
		Use:     "describe <group>",
		Short:   "Show the offsets, lag, members and settings of a group",
		Example: "  zue-client group describe billing",
		Args:    cli.WantArgs("group"), ValidArgsFunction: cli.Positions(a.GroupNames()),
	}, a.describeGroup)
	cmd.AddCommand(list, describe, a.alterGroupCommand(), a.resetGroupCommand(), a.deleteGroupCommand())
	cmd.AddCommand(a.failedJobsCommand(), a.redriveCommand(), a.forgetJobsCommand())
	return cmd
}

// admin sets cmd.RunE to connect to the cluster and run action, which sends group requests to the leader. It returns
// cmd.
func (a *app) admin(
	cmd *cobra.Command, action func(ctx context.Context, c *client.Client, args []string) error,
) *cobra.Command {
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
		return a.withLeader(cmd.Context(), s, func(ctx context.Context, c *client.Client) error {
			return action(ctx, c, args)
		})
	})
	return cmd
}

// withLeader connects to s and runs action, whose group or transaction requests the client routes to the leader. If the
// error is self-explanatory, such as "unknown group", withLeader returns only the server's message.
func (a *app) withLeader(
	ctx context.Context, s cli.Server, action func(ctx context.Context, c *client.Client) error,
) error {
	return serverMessageOnly(a.WithClient(ctx, s, client.Options{}, action))
}

// serverMessageOnly reduces a self-explanatory error response, such as "unknown group", to the server's message. The
// name of the operation would only repeat the command, and the usual hints for these codes are about topics and nodes.
func serverMessageOnly(err error) error {
	refusal, refused := errors.AsType[*wire.Error](err)
	if !refused || errors.Is(err, client.ErrMaybeApplied) {
		return err
	}
	switch refusal.Code {
	case wire.CodeUnknownGroup, wire.CodeGroupNotEmpty, wire.CodeChangeRefused, wire.CodeInvalidOffset,
		wire.CodeInvalidTopic, wire.CodeInvalidMessage:
		return errors.New(refusal.Message)
	}
	return err
}

// listedGroup is a group in the output of list. Lag is nil if the group has offsets in topics that the user may not
// describe.
type listedGroup struct {
	Group   string          `json:"group"`
	Status  api.GroupStatus `json:"status"`
	Type    string          `json:"type"`
	State   string          `json:"state"`
	Members int             `json:"members"`
	Lag     *uint64         `json:"lag"`
}

// statusOf returns the status of a group, which an older server does not report.
func statusOf(h *api.GroupHealth) api.GroupStatus { return cmp.Or(h.Status, api.GroupUnknown) }

// allGroups returns the groups that the user may describe. Each page of the list gets its own timeout.
func (a *app) allGroups(ctx context.Context, c *client.Client) (all []api.GroupSummary, _ error) {
	paging, stop := cli.WithStallTimeout(ctx, a.Timeout)
	defer stop()
	for g, err := range c.Groups(paging, "") {
		if err != nil {
			return nil, err
		}
		paging.Progress()
		all = append(all, g)
	}
	return all, nil
}

func (a *app) listGroups(ctx context.Context, c *client.Client) error {
	all, err := a.allGroups(ctx, c)
	if err != nil {
		return err
	}
	var t cli.Table
	var items []any
	t.Add("group\ttype\tstate\tmembers\tlag\tstatus")
	for _, g := range all {
		s := listedGroup{g.Name, statusOf(&g.GroupHealth), g.Type, g.State, g.Members, &g.Lag}
		lag := fmt.Sprint(g.Lag)
		if g.Hidden > 0 { // the group has offsets in topics that the user may not describe
			s.Lag, lag = nil, "?"
		}
		items = append(items, s)
		t.Add("%s\t%s\t%s\t%d\t%s\t%s",
			cli.Printable(s.Group), s.Type, s.State, s.Members, lag, cli.Printable(string(s.Status)))
	}
	return a.PrintList(t.String(), items)
}

func (a *app) deleteGroupCommand() *cobra.Command {
	var topic string
	var yes bool
	cmd := &cobra.Command{
		Use:     "delete <group>",
		Aliases: []string{"rm"},
		Short:   "Delete a group that has no members, or its offsets for one topic",
		Long: `delete deletes a group that has no members, or its offsets for one topic.

"zue-client work" and HTTP workers do not count as members, so stop them first. A worker that creates a share group
again begins at the start of the topic, and runs all jobs again.`,
		Example: `  zue-client group delete billing
  zue-client group delete billing --topic orders`,
		Args: cli.WantArgs("group"), ValidArgsFunction: cli.Positions(a.GroupNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			group, what := args[0], "group "+args[0]
			if cmd.Flags().Changed("topic") {
				what = fmt.Sprintf("the offsets of %s in topic %s", what, topic)
			}
			if err := a.Confirm(cmd.Context(), s, yes, "delete "+what); err != nil {
				return err
			}
			return a.withLeader(cmd.Context(), s, func(ctx context.Context, c *client.Client) (err error) {
				if cmd.Flags().Changed("topic") {
					err = c.DeleteGroupOffsets(ctx, group, topic)
				} else {
					err = c.DeleteGroup(ctx, group)
				}
				if err != nil {
					return err
				}
				return a.Print("deleted "+cli.Printable(what)+"\n", map[string]any{"group": group})
			})
		}),
	}
	cmd.Flags().StringVarP(&topic, "topic", "t", "", "delete only the offsets in the topic with this `name`")
	cli.AddYes(cmd, &yes)
	cli.CompleteFlag(cmd, "topic", a.TopicNames())
	return cmd
}
