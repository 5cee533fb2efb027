// Command reminders is a reminder service without a database or a timer of its own. Each reminder is a scheduled record
// for the topic "reminders", and workers deliver the ones that are due.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
)

const topicName, group = "reminders", "notifiers"

var (
	errUsage      = errors.New("usage: reminders {set ID DELAY TEXT | snooze ID DELAY | cancel ID | deliver}")
	errNotPending = errors.New("no such reminder is pending")
)

// set schedules a reminder. It replaces a pending one with the same id, so it can be repeated after an error.
func set(ctx context.Context, topic *client.Topic, id, delayText string, text []byte) error {
	delay, err := time.ParseDuration(delayText)
	if err != nil {
		return err
	}
	_, err = topic.Schedule(ctx, client.ScheduledRecord{
		ID: id, Delay: delay, Record: client.Record{Key: []byte(id), Value: text},
	})
	return err
}

// snooze schedules the latest reminder with this id that has fallen due once more. A larger service would not search the
// topic, but put the text into the notification's snooze button.
func snooze(ctx context.Context, topic *client.Topic, id, delay string) error {
	partition := topic.PartitionFor([]byte(id))
	end, err := partition.EndOffset(ctx)
	if err != nil {
		return err
	}
	for offset := end; offset > 0; offset-- {
		r, err := partition.Read(ctx, offset-1)
		if err != nil {
			return err
		}
		if string(r.Key) == id {
			return set(ctx, topic, id, delay, r.Value)
		}
	}
	return errors.New("no such reminder has fallen due")
}

// cancel cancels a reminder. If it succeeds, the reminder is never delivered, even if it was just about to be.
func cancel(ctx context.Context, topic *client.Topic, id string) error {
	result, err := topic.CancelScheduled(ctx, id)
	if err == nil && len(result.NotPending) > 0 {
		return errNotPending
	}
	return err
}

// deliver prints the reminders that are due, until ctx ends. Several workers can share the work.
func deliver(ctx context.Context, c *client.Client, node string, out io.Writer) error {
	// Without this setting, a new group would skip the reminders that fell due before its first worker started.
	if err := c.AlterGroup(ctx, group, client.Settings{"share.auto.offset.reset": "earliest"}); err != nil {
		return err
	}
	worker, err := kgo.NewClient(kgo.SeedBrokers(node), kgo.ShareGroup(group), kgo.ConsumeTopics(topicName))
	if err != nil {
		return err
	}
	defer worker.Close()
	for {
		due := worker.PollFetches(ctx)
		for r := range due.RecordsAll() {
			fmt.Fprintf(out, "%s: %s\n", r.Key, r.Value)
			r.Ack(kgo.AckAccept)
		}
		if err := due.Err(); err != nil {
			return err
		}
	}
}

// run runs one command.
func run(ctx context.Context, node string, out io.Writer, args ...string) error {
	c, err := client.Dial(ctx, []string{node}, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	topic, err := c.Topic(ctx, topicName)
	switch n := len(args); {
	case err != nil:
		return err
	case n == 4 && args[0] == "set":
		return set(ctx, topic, args[1], args[2], []byte(args[3]))
	case n == 3 && args[0] == "snooze":
		return snooze(ctx, topic, args[1], args[2])
	case n == 2 && args[0] == "cancel":
		return cancel(ctx, topic, args[1])
	case n == 1 && args[0] == "deliver":
		return deliver(ctx, c, node, out)
	}
	return errUsage
}

func main() {
	node := flag.String("node", "127.0.0.1:9001", "address of a node")
	flag.Parse()
	log.SetFlags(0)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, *node, os.Stdout, flag.Args()...)
	stop()
	if err != nil && !errors.Is(err, context.Canceled) {
		log.Fatal(err)
	}
}
