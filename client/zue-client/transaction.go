package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// ongoing is Kafka's name for the state of an open transaction.
const ongoing = "Ongoing"

func (a *app) transactionCommand() *cobra.Command {
	cmd := parent(&cobra.Command{
		Use:   "transaction",
		Short: "Show and abort open transactions of Kafka clients",
		Long: `transaction shows and aborts the open transactions of Kafka clients. In each of its partitions, an open
transaction holds back the readers of committed records, until it ends or reaches its timeout.`,
		Example: `  zue-client transaction list
  zue-client transaction abort billing-1`,
	})
	list := &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List the open transactions that the user may describe, the oldest first",
		Example: "  zue-client transaction list", Args: wantArgs(),
		RunE: a.onServer(func(cmd *cobra.Command, s server, _ []string) error {
			if err := a.withKafka(cmd.Context(), s, a.listTransactions); err != nil {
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
		Args:    wantArgs("id"),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			if err := a.confirm(cmd.Context(), s, yes, "discard the records of transaction "+args[0]); err != nil {
				return err
			}
			return a.withKafka(cmd.Context(), s, func(ctx context.Context, c *kgo.Client) error { return a.abortTransaction(ctx, c, args[0]) })
		}),
	}
	addYes(abort, &yes)
	cmd.AddCommand(list, abort)
	return cmd
}

// openTransaction is a transaction in the output of list.
type openTransaction struct {
	ID            string             `json:"id"`
	AgeMillis     int64              `json:"age_ms"`
	TimeoutMillis int32              `json:"timeout_ms"`
	Partitions    map[string][]int32 `json:"partitions"` // by topic
}

// warnOfHiddenTransaction keeps a user without permissions from concluding that no transaction is open.
func (a *app) warnOfHiddenTransaction(ctx context.Context, s server) {
	sv, _, err := a.surveyAny(ctx, s)
	if err != nil || sv.Leader == nil {
		return // the list is valid without the warning
	}
	if oldest := sv.Leader.Transactions.Oldest; oldest != nil && oldest.ID == "" {
		a.warn("the list omits at least one open transaction that the user may not describe: %s", hintRights)
	}
}

func (a *app) listTransactions(ctx context.Context, c *kgo.Client) error {
	all, err := openTransactions(ctx, kadm.NewClient(c))
	if err != nil {
		return fmt.Errorf("list transactions: %w", err)
	}
	var t table
	var items []any
	t.add("id\tage\ttimeout\tpartitions")
	for _, d := range all {
		age := max(time.Since(time.UnixMilli(d.StartTimestamp)), 0)
		item := openTransaction{d.TxnID, age.Milliseconds(), d.TimeoutMillis, map[string][]int32{}}
		var names []string
		for _, topic := range d.Topics.Sorted() {
			item.Partitions[topic.Topic] = topic.Partitions
			for _, p := range topic.Partitions {
				names = append(names, fmt.Sprint(topic.Topic, "/", p))
			}
		}
		const shown = 10
		if len(names) > shown {
			names = append(names[:shown], fmt.Sprintf("and %d more", len(names)-shown))
		}
		items = append(items, item)
		timeout := time.Duration(d.TimeoutMillis) * time.Millisecond
		t.add("%s\t%s\t%s\t%s", printable(d.TxnID), units.Duration(age.Round(time.Second)), units.Duration(timeout), printable(strings.Join(names, " ")))
	}
	return a.printList(t.String(), items)
}

// openTransactions returns the open transactions that the user may describe, the oldest first.
func openTransactions(ctx context.Context, c *kadm.Client) (open []kadm.DescribedTransaction, err error) {
	listed, err := c.ListTransactions(ctx, nil, []string{ongoing})
	if err != nil || len(listed) == 0 {
		return nil, err
	}
	described, err := c.DescribeTransactions(ctx, listed.TransactionalIDs()...)
	if err != nil {
		return nil, err
	}
	for _, d := range described.Sorted() {
		if d.Err != nil {
			return nil, explainTransaction(d.TxnID, d.Err)
		}
		if d.State == ongoing { // it may have ended since it was listed
			open = append(open, d)
		}
	}
	slices.SortStableFunc(open, func(x, y kadm.DescribedTransaction) int { return cmp.Compare(x.StartTimestamp, y.StartTimestamp) })
	return open, nil
}

// abortTransaction starts a new producer with the id, like Kafka's forceTerminateTransaction.
func (a *app) abortTransaction(ctx context.Context, c *kgo.Client, id string) error {
	described, err := kadm.NewClient(c).DescribeTransactions(ctx, id)
	d := described[id]
	if err := cmp.Or(err, d.Err); err != nil {
		return explainTransaction(id, err)
	}
	if d.State != ongoing {
		return fmt.Errorf("transactional id %q has no open transaction", id)
	}
	r := kmsg.NewPtrInitProducerIDRequest()
	r.TransactionalID, r.TransactionTimeoutMillis = &id, 1 // the new producer begins no transaction, and each server allows 1 ms
	answer, err := r.RequestWith(ctx, c)
	if err == nil {
		err = kerr.ErrorForCode(answer.ErrorCode)
	}
	if err != nil {
		return explainTransaction(id, uncertain(err))
	}
	return a.print(fmt.Sprintf("aborted the transaction of %s\n", printable(id)), map[string]any{"id": id})
}

// explainTransaction names the transactional id, and says what to do.
func explainTransaction(id string, err error) error {
	switch {
	case errors.Is(err, kerr.TransactionalIDNotFound):
		return fmt.Errorf("transactional id %q does not exist", id)
	case errors.Is(err, kerr.TransactionalIDAuthorizationFailed):
		return fmt.Errorf("the user lacks the right write on %q: %s", api.TransactionPrefix+id, hintRights)
	}
	return fmt.Errorf("transactional id %q: %w", id, err)
}
