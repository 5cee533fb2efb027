package direct

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage/batch"
)

// A producer with idempotence sends at most batch.MaxInFlight requests without a response: its window. With small
// batches, that limits it to very few bytes for each round trip to the bucket. This file recognizes such a producer.

const (
	// A producer with a backlog fills its batches. If they are smaller than minFullBytes, they are only being retried,
	// and from smallBatchBytes on, larger ones are no remedy.
	minFullBytes    = 4 << 10
	smallBatchBytes = 128 << 10
	// minLateRequests is how many requests in a row must show a backlog, which is more than a producer retries at once.
	minLateRequests = 4 * batch.MaxInFlight
	// backlogWarning is by how much the age of a producer's arriving records must have grown before it is reported.
	backlogWarning = 5 * time.Second
	// slowProducerLasts is how long the status names a slow producer.
	slowProducerLasts = 10 * time.Minute
)

// producerWindow watches the requests of one connection.
type producerWindow struct {
	isUnlimited  bool // the connection has had more than batch.MaxInFlight requests waiting
	hasAge       bool
	leastAge     time.Duration // of a batch at its arrival; it includes the error of the producer's clock
	lateRequests int           // number of the last requests that have shown a backlog
}

// isFull notes how many requests are waiting after one has arrived, and reports whether the producer must now wait.
func (w *producerWindow) isFull(waiting int) bool {
	w.isUnlimited = w.isUnlimited || waiting > batch.MaxInFlight
	return waiting == batch.MaxInFlight && !w.isUnlimited
}

// backlog notes the batches of a request. If the producer has fallen behind with small batches, it returns by how much,
// and otherwise 0.
func (w *producerWindow) backlog(batches []broker.Batch) time.Duration {
	if len(batches) == 0 {
		return 0
	}
	h, err := batch.ParseHeader(batches[0].Body)
	if err != nil || h.MaxTimestamp <= 0 {
		return 0
	}
	age := time.Since(time.UnixMilli(h.MaxTimestamp))
	if !w.hasAge || age < w.leastAge {
		w.hasAge, w.leastAge = true, age
	}
	backlog, size := age-w.leastAge, broker.BodyBytes(batches)/len(batches)
	w.lateRequests++
	if backlog < backlogWarning || size < minFullBytes || size >= smallBatchBytes {
		w.lateRequests = 0
	}
	if w.lateRequests < minLateRequests {
		return 0
	}
	return backlog
}

// slowProducer describes the last producer that has fallen behind because its batches are small.
type slowProducer struct {
	seenAt   time.Time
	clientID string
	from     broker.Requester
	topic    string
	backlog  time.Duration
}

// slowProducers has the node's last slowProducer, or nil.
type slowProducers struct{ last atomic.Pointer[slowProducer] }

// SlowProducer describes a producer that has recently fallen behind in a direct topic because its batches are small,
// and says which setting helps. It returns "" if there is none.
func (s *Service) SlowProducer() string {
	p := s.slowProducers.last.Load()
	if p == nil || time.Since(p.seenAt) > slowProducerLasts {
		return ""
	}
	return fmt.Sprintf("the producer %q (%s at %s) was %s behind in the direct topic %q, %s ago, because its "+
		"batches are small: set its batch.size to 1048576, or its records may time out",
		p.clientID, p.from.User, p.from.Address, units.Duration(p.backlog.Round(time.Second)), p.topic,
		units.Duration(time.Since(p.seenAt).Round(time.Second)))
}
