//go:build upgrade

package upgrade

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

const (
	plainTopic     = "plain"
	httpTopic      = "http"
	tieredTopic    = "tiered"
	retentionTopic = "retention"
	compactedTopic = "compacted"
)

// appendTo returns a step that appends one record with the Go client.
func appendTo(l *ledger, topic *client.Topic) func(context.Context) error {
	return func(ctx context.Context) error {
		write := l.begin(1)
		partition, offset, err := topic.Append(ctx, nil, []byte(l.value(write, 0)))
		if err != nil {
			write.undone = errors.Is(err, client.ErrNotApplied)
			return err
		}
		write.positions = []position{{partition.Index(), offset}}
		return nil
	}
}

func (w *workload) addPlainAppends() {
	w.plain = w.addTask("plain appends", appender, 50, appendTo(w.addLedger(plainTopic, 3, nil)))
}

// tieredSettings move a topic's records to the bucket as soon as possible.
var tieredSettings = client.Settings{"remote.storage.enable": "true", "local.retention.ms": "1"}

func (w *workload) addTieredTopic() {
	w.addTask("appends to a tiered topic", appender, 5, appendTo(w.addLedger(tieredTopic, 1, tieredSettings)))
}

// addTopicWithRetention limits the topic's size instead of its age, so that it is not empty when the checks are slow.
func (w *workload) addTopicWithRetention() {
	const retainedBytes = 20_000
	l, topic := w.addLedger(retentionTopic, 1, client.Settings{"retention.bytes": strconv.Itoa(retainedBytes)})
	l.valueSize, l.retainedBytes = 1000, retainedBytes
	w.addTask("appends to a topic with retention", appender, 20, appendTo(l, topic))
}

// addConditionalAppends appends twice with the same expected offset. The second append must be refused.
func (w *workload) addConditionalAppends() {
	l, topic := w.addLedger("conditional", 1, nil)
	partition := topic.Partitions()[0]
	appendAt := func(ctx context.Context, end uint64, write *write) error {
		records := []client.Record{{Value: []byte(l.value(write, 0))}, {Value: []byte(l.value(write, 1))}}
		encoded, err := client.EncodeBatch(records, batch.CodecZstd)
		if err != nil {
			return err
		}
		_, err = partition.AppendBatchAt(ctx, end, encoded)
		return err
	}
	w.addTask("conditional appends", appender, 10, func(ctx context.Context) error {
		end, err := partition.EndOffset(ctx)
		if err != nil {
			return err
		}
		winner := l.begin(2)
		if err := appendAt(ctx, end, winner); err != nil {
			winner.undone = errors.Is(err, client.ErrNotApplied)
			return err
		}
		winner.positions = []position{{0, end}, {0, end + 1}}

		loser := l.begin(2)
		loser.undone = true
		err = appendAt(ctx, end, loser)
		if refusal, ok := errors.AsType[*wire.Error](err); ok && refusal.Code == wire.CodeOffsetMismatch {
			return nil
		}
		return fmt.Errorf("a second append at offset %d has ended with: %v", end, err)
	})
}

func (w *workload) addHTTPAppends() {
	w.addLedger(httpTopic, 2, nil)
	w.addTask("HTTP appends", appender, 20, func(ctx context.Context) error {
		return w.appendOverHTTP(ctx, w.sendToAny)
	})
}

// appendOverHTTP appends atomically to two partitions.
func (w *workload) appendOverHTTP(ctx context.Context, send sender) error {
	l := w.ledgers[httpTopic]
	write := l.begin(2)
	records := []object{{"partition": 0, "value": l.value(write, 0)}, {"partition": 1, "value": l.value(write, 1)}}
	var result struct{ Offsets []position }
	err := send(ctx, request{
		method: "POST", path: "/v1/topics/" + httpTopic + "/records", token: w.token,
		body: object{"records": records}, result: &result,
	})
	if err != nil {
		refusal, ok := errors.AsType[*problem](err)
		write.undone = ok && !refusal.MaybeApplied
		return err
	}
	write.positions = result.Offsets
	return nil
}

// addCompactedTopic sets and deletes random keys with the Go client's idempotent producer.
func (w *workload) addCompactedTopic() {
	settings := client.Settings{"cleanup.policy": "compact", "delete.retention.ms": "2000"}
	topic := w.createTopic(compactedTopic, 2, settings)
	keys, producer, changes := newFacts(), w.app.AtomicProducer(), 0
	w.addTask("changes of a compacted topic", appender, 20, func(ctx context.Context) error {
		changes++
		// A few keys change all the time, which keeps the cleaner busy. Most keep their values through many faults.
		r := client.Record{Key: fmt.Append(nil, "key ", rand.N([]int{5, 1000}[changes%2]))}
		if isTombstone := rand.N(4) == 0; !isTombstone {
			r.Value = fmt.Append(nil, "change ", changes)
		}
		err := appendOnce(ctx, producer, topic.PartitionFor(r.Key), r)
		keys.set(string(r.Key), string(r.Value), err)
		if err != nil {
			producer = w.app.AtomicProducer()
		}
		return err
	})
	w.addChecker("keys of "+compactedTopic, func(c *contents) error {
		latest := map[string]string{}
		for _, r := range c.topics[compactedTopic] {
			latest[r.key] = r.value
			if r.value == "" {
				delete(latest, r.key)
			}
		}
		return keys.check(latest)
	})
}

func appendOnce(ctx context.Context, producer *client.AtomicProducer, p *client.Partition, r client.Record) error {
	encoded, err := client.EncodeBatch([]client.Record{r}, batch.CodecNone)
	if err != nil {
		return err
	}
	if err := producer.Submit(ctx, client.PartitionBatch{Partition: p, Batch: encoded}); err != nil {
		return err
	}
	_, err = producer.Complete(ctx)
	return err
}
