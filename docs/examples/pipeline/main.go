// Command pipeline writes an invoice for each record of the topic "orders", exactly once, even if it is killed.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"

	"github.com/twmb/franz-go/pkg/kgo"
)

// connect returns a session that consumes orders and produces invoices. Each running instance needs its own id.
func connect(node, id string, more ...kgo.Opt) (*kgo.GroupTransactSession, error) {
	options := []kgo.Opt{
		kgo.SeedBrokers(node),
		kgo.ConsumeTopics("orders"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.ConsumerGroup("billing"),
		kgo.InstanceID(id), // a restarted instance gets its partitions back without waiting for a session timeout
		kgo.DefaultProduceTopic("invoices"),
		kgo.TransactionalID(id),
	}
	return kgo.NewGroupTransactSession(append(options, more...)...)
}

// run processes orders until ctx ends or an error occurs. After an error, start the program again.
func run(ctx context.Context, session *kgo.GroupTransactSession) error {
	// Getting the producer id fences the previous run and aborts its open transaction, for which the group would
	// otherwise have to wait.
	if _, _, err := session.Client().ProducerID(ctx); err != nil {
		return err
	}
	for {
		orders := session.PollRecords(ctx, 100)
		if err := orders.Err(); err != nil {
			return err
		}
		if err := session.Begin(); err != nil {
			return err
		}
		var invoices []*kgo.Record
		for order := range orders.RecordsAll() {
			invoice := fmt.Appendf(nil, "invoice for %s", order.Value)
			invoices = append(invoices, &kgo.Record{Key: order.Key, Value: invoice})
		}
		if err := session.ProduceSync(ctx, invoices...).FirstErr(); err != nil {
			return err
		}
		// End commits the invoices together with the offsets of their orders. After a rebalance it aborts instead,
		// and the group gets the orders again.
		if _, err := session.End(ctx, kgo.TryCommit); err != nil {
			return err
		}
	}
}

func main() {
	log.SetFlags(0)
	node := flag.String("node", "127.0.0.1:9001", "`host:port` of any node")
	id := flag.String("id", "billing-1", "`name` of this instance, which must stay the same when it restarts")
	flag.Parse()
	session, err := connect(*node, *id)
	if err != nil {
		log.Fatal(err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	err = run(ctx, session)
	session.Close()
	if ctx.Err() == nil {
		log.Fatal(err)
	}
}
