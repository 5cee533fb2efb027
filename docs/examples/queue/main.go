// Command queue is a share group worker for the topic "jobs". Each job is a URL to call. A failed job is delivered
// again, to any worker.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// errPermanent marks the failure of a job that a retry would not fix.
var errPermanent = errors.New("giving up")

// call runs one job by requesting its URL. A job can run twice, because a worker can crash before acknowledging it.
func call(ctx context.Context, url string) error {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second) // the job's lock lasts 30 s
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return fmt.Errorf("%w: %w", err, errPermanent)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	switch {
	case response.StatusCode >= 500:
		return errors.New(response.Status)
	case response.StatusCode >= 400:
		return fmt.Errorf("%s: %w", response.Status, errPermanent)
	}
	return nil
}

// run takes jobs until ctx ends or an error occurs.
func run(ctx context.Context, node string) error {
	worker, err := kgo.NewClient(
		kgo.SeedBrokers(node),
		kgo.ShareGroup("callers"),
		kgo.ConsumeTopics("jobs"),
		kgo.ShareMaxRecords(1), // lock one job at a time, and leave the next ones to other workers
		kgo.ShareMaxRecordsStrict(),
	)
	if err != nil {
		return err
	}
	defer worker.Close() // sends the last outcome
	for {
		jobs := worker.PollFetches(ctx)
		if err := jobs.Err(); err != nil {
			return err
		}
		for job := range jobs.RecordsAll() {
			err := call(ctx, string(job.Value))
			switch {
			case err == nil:
				log.Printf("%s: done", job.Value)
				job.Ack(kgo.AckAccept)
			case errors.Is(err, errPermanent):
				log.Printf("%s: %v", job.Value, err)
				job.Ack(kgo.AckReject) // becomes a dead letter, if the group has a topic for them
			default:
				log.Printf("%s: attempt %d: %v", job.Value, job.DeliveryCount(), err)
				job.Ack(kgo.AckRelease) // is redelivered immediately, up to 5 deliveries in total
			}
		}
	}
}

func main() {
	log.SetFlags(0)
	node := flag.String("node", "127.0.0.1:9001", "`host:port` of any node")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	err := run(ctx, *node)
	if ctx.Err() == nil {
		log.Fatal(err)
	}
}
