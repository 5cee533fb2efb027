package groups

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/units"
)

func (a *app) transactionCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "transaction",
		Short: "Show and abort open transactions of Kafka clients",
		Long: `transaction lists and aborts the open transactions of Kafka clients. Until an open transaction ends or
times out, it blocks read_committed consumers in every partition to which it has written.`,
		Example: `  zue-client transaction list
  zue-client transaction abort billing-1`,
	})
	list := &cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List the open transactions that you are allowed to see, oldest first",
		Example: "  zue-client transaction list",
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			if err := a.withLeader(cmd.Context(), s, a.listTransactions); err != nil {
				return err
			}
			a.warnOfHiddenTransaction(cmd.Context(), s)
			return nil
		}),
	}
	var yes bool
	abort := &cobra.Command{
		Use:   "abort <id>",
		Short: "Abort an open transaction, and fence its producer",
		Long: `abort aborts the open transaction of a transactional id, and fences its producer. This cannot be undone.
An application that would commit the transaction after its restart, as Flink does, loses these records.`,
		Example: "  zue-client transaction abort billing-1",
		Args:    cli.WantArgs("id"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			if err := a.Confirm(cmd.Context(), s, yes, "discard the records of transaction "+args[0]); err != nil {
				return err
			}
			return a.withLeader(cmd.Context(), s, func(ctx context.Context, c *client.Client) error {
				if err := c.AbortTransaction(ctx, args[0]); err != nil {
					return err
				}
				text := fmt.Sprintf("aborted the transaction of %s\n", cli.Printable(args[0]))
				return a.Print(text, map[string]any{"id": args[0]})
			})
		}),
	}
	cli.AddYes(abort, &yes)
	cmd.AddCommand(list, abort)
	return cmd
}

// warnOfHiddenTransaction warns if the user is not allowed to see the oldest open transaction, so that they do not
// conclude from an empty list that no transaction is open.
func (a *app) warnOfHiddenTransaction(ctx context.Context, s cli.Server) {
	leader, err := a.DialLeader(ctx, s, client.Options{})
	if err != nil {
		return // the list is valid without the warning
	}
	defer leader.Close()
	st, err := leader.Status(a.Limit(ctx))
	if oldest := st.Transactions.Oldest; err == nil && oldest != nil && oldest.ID == "" {
		a.Warn("the list omits at least one open transaction that the user may not describe: %s", cli.HintPermissions)
	}
}

func (a *app) listTransactions(ctx context.Context, c *client.Client) error {
	list, err := c.Transactions(ctx)
	if err != nil {
		return err
	}
	var t cli.Table
	var items []any
	t.Add("id\tage\ttimeout\tpartitions")
	for _, open := range list.Transactions {
		var names []string
		for _, topic := range slices.Sorted(maps.Keys(open.Partitions)) {
			for _, p := range open.Partitions[topic] {
				names = append(names, fmt.Sprint(topic, "/", p))
			}
		}
		const shown = 10
		if len(names) > shown {
			names = append(names[:shown], fmt.Sprintf("and %d more", len(names)-shown))
		}
		items = append(items, open)
		age := time.Duration(open.AgeMillis) * time.Millisecond
		timeout := time.Duration(open.TimeoutMillis) * time.Millisecond
		t.Add("%s\t%s\t%s\t%s",
			cli.Printable(open.ID), units.Duration(age.Round(time.Second)), units.Duration(timeout),
			cli.Printable(strings.Join(names, " ")))
	}
	err = a.PrintList(t.String(), items)
	if omitted := list.Count - len(list.Transactions); err == nil && omitted > 0 {
		return fmt.Errorf("the list is too long, and leaves out %s", units.Count(omitted, "younger transaction"))
	}
	return err
}
