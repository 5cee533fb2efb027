// Command eventstore stores bank accounts as sequences of events. It uses conditional appends, so any number of
// instances can run at once without overdrawing an account.
//
//	eventstore [-node host:port] ACCOUNT AMOUNT
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"strconv"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

var errOverdrawn = errors.New("not enough money")

// account is the state of a bank account, built by replaying its events. Each event is an amount to add to the balance.
type account struct {
	events  *client.Partition
	version uint64 // the offset of the next event to apply
	balance int
}

// catchUp applies all events that were acknowledged before the call.
func (a *account) catchUp(ctx context.Context) error {
	end, err := a.events.EndOffset(ctx)
	if err != nil {
		return err
	}
	tail := a.events.Tail(a.version, client.TailOptions{To: []uint64{end}})
	defer tail.Close()
	for tail.Next(ctx) {
		event := tail.Record()
		amount, err := strconv.Atoi(string(event.Value))
		if err != nil {
			return fmt.Errorf("event %d: %w", event.Offset, err)
		}
		a.balance += amount
		a.version = event.Offset + 1
	}
	return tail.Err()
}

// book appends an amount, unless the balance would become negative. It returns the new balance.
// If the error is [client.ErrMaybeApplied], a retry could book the amount twice.
func (a *account) book(ctx context.Context, amount int) (int, error) {
	event, err := client.EncodeBatch([]client.Record{{Value: []byte(strconv.Itoa(amount))}}, batch.CodecNone)
	if err != nil {
		return 0, err
	}
	for {
		if err := a.catchUp(ctx); err != nil {
			return 0, err
		}
		if a.balance+amount < 0 {
			return 0, fmt.Errorf("%w: the balance is %d", errOverdrawn, a.balance)
		}
		// The server refuses the event if the account has changed since the check.
		_, err := a.events.AppendBatchAt(ctx, a.version, event)
		if refusal, ok := errors.AsType[*wire.Error](err); ok && refusal.Code == wire.CodeOffsetMismatch {
			continue
		}
		if err != nil {
			return 0, err
		}
		return a.balance + amount, nil
	}
}

// run books an amount to an account. Each account is a topic with one partition.
func run(ctx context.Context, node, name string, amount int) (int, error) {
	c, err := client.Dial(ctx, []string{node}, client.Options{})
	if err != nil {
		return 0, err
	}
	defer c.Close()
	topic, err := c.Topic(ctx, name)
	if err != nil {
		return 0, err
	}
	a := account{events: topic.Partitions()[0]}
	return a.book(ctx, amount)
}

func main() {
	log.SetFlags(0)
	node := flag.String("node", "127.0.0.1:9001", "`host:port` of any node")
	flag.Parse()
	amount, err := strconv.Atoi(flag.Arg(1))
	if err != nil {
		log.Fatal("usage: eventstore [-node host:port] ACCOUNT AMOUNT")
	}
	balance, err := run(context.Background(), *node, flag.Arg(0), amount)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("balance:", balance)
}
