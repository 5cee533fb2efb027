package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// lanes is the number of goroutines that copy or compare records concurrently. For copying, each one fetches about
	// laneBytes at a time, from at most lanePartitions partitions.
	lanes          = 4
	laneBytes      = 4 << 20
	lanePartitions = 500
	// roundTime is how long the importer copies records before it looks for new topics and partitions again.
	roundTime = 30 * time.Second
	// roundPause is how long the importer waits after a failure, or after it has caught up, before it tries again.
	roundPause = time.Second
	// settingsTime is how often the importer copies the topics' settings again, and retries topics that it has
	// suspended.
	settingsTime = time.Minute
)

// Run copies the committed records of the selected topics until it has caught up with the source. With follow, it keeps
// copying until ctx is canceled.
//
// Run retries temporary failures until it has made no progress for Options.Timeout, or indefinitely with follow. A
// topic that cannot be imported causes a warning and an error at the end, but does not stop the other topics.
func (im *Importer) Run(ctx context.Context, follow bool) error {
	progressed, configured := time.Now(), time.Now()
	for {
		if time.Since(configured) > settingsTime {
			// Make the next round copy the topics' settings again, and retry the suspended topics.
			configured = time.Now()
			clear(im.configured)
			clear(im.stopped) // needs no lock, because no goroutine is copying between rounds
		}
		copied := im.bytes.Load()
		// A round copies the records that the source has when the round begins. complete is false if it ran out of
		// time. s is the round's snapshot of the topics and offsets.
		s, complete, err := im.round(ctx)
		if err == nil || errors.Is(err, errOvertaken) || im.bytes.Load() > copied {
			progressed = time.Now()
		}
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.As(err, new(*conflict)): // one topic cannot be imported; the next round skips it
			continue
		case errors.Is(err, errOvertaken):
			im.warn("another import is copying the same records, which does no harm")
		case isFinal(err), err != nil && !follow && time.Since(progressed) > im.o.Timeout:
			return err
		case err != nil:
			im.warn(fmt.Sprintf("retrying: %v", err))
		case !complete:
			continue
		case !follow:
			return cmp.Or(im.reportConflicts(s), im.checkSelection(s))
		case im.checkSelection(s) != nil:
			im.warn(im.checkSelection(s).Error())
		}
		if err := pause(ctx, roundPause); err != nil {
			return err
		}
	}
}

// errOvertaken means that Zue has refused an append because the partition's end offset was not the expected one,
// usually because a second importer is running.
var errOvertaken = errors.New("another import has copied these records")

// isFinal reports whether a retry would fail with the same error.
func isFinal(err error) bool {
	return refusedWith(err, wire.CodeForbidden, wire.CodeUnauthenticated) ||
		refusedWith(err, wire.CodeInvalidMessage, wire.CodeSerialization) ||
		errors.Is(err, kerr.TopicAuthorizationFailed) ||
		errors.Is(err, kerr.ClusterAuthorizationFailed) ||
		errors.Is(err, kerr.SaslAuthenticationFailed)
}

// refusedWith reports whether Zue has refused a request with one of the codes.
func refusedWith(err error, codes ...wire.Code) bool {
	refused, ok := errors.AsType[*wire.Error](err)
	return ok && slices.Contains(codes, refused.Code)
}

// round takes a snapshot of both clusters' topics and offsets, and copies the records that the source had at that
// moment. complete is false if it could not copy them all within roundTime.
func (im *Importer) round(ctx context.Context) (s *snapshot, complete bool, err error) {
	if s, err = im.prepare(ctx); err != nil {
		im.lagKnown.Store(false)
		return nil, false, err
	}
	// Check that the source has not truncated records that were already copied. A partition is copied further only if
	// it has passed this check in its current leader epoch.
	unverified := im.verify(ctx, s)
	_ = im.reportConflicts(s) // Run returns the error at its end
	var behind []*partition
	var lag int64
	for _, p := range s.pairs() {
		if epoch, verified := im.verified[p.number]; p.err == nil && verified && epoch == p.epoch && p.behind() {
			behind = append(behind, p)
		}
		if p.err == nil {
			lag += p.end - p.next()
		}
	}
	im.lag.Store(lag)
	im.lagKnown.Store(s.unavailable() == nil)
	err = im.copyAll(ctx, behind)
	return s, !slices.ContainsFunc(behind, (*partition).behind), cmp.Or(err, unverified, s.unavailable())
}

// prepare creates the missing topics and partitions in Zue, and returns a snapshot of both clusters that includes them.
func (im *Importer) prepare(ctx context.Context) (*snapshot, error) {
	for {
		s, err := im.takeSnapshot(ctx)
		if err != nil {
			return nil, err
		}
		if changed, err := im.adjust(ctx, s); err != nil || !changed {
			return s, err
		}
	}
}

// behind reports whether Zue's copy of the partition needs an update: the source has more committed records, or a
// higher log start offset.
func (p *partition) behind() bool { return p.zueEnd < p.stable || p.zueStart < p.start }

// verify checks that the source has not truncated records that Zue has already copied, and excludes the affected topics
// from s. A partition is checked if it is new to the importer, if its leader epoch has changed, or if Zue's copy is
// longer than the source partition. The returned error means that a check could not be carried out.
func (im *Importer) verify(ctx context.Context, s *snapshot) (failure error) {
	pairs := slices.DeleteFunc(s.pairs(), func(p *partition) bool { return p.err != nil })
	errs := make([]error, len(pairs))
	var checks errgroup.Group
	checks.SetLimit(lanes)
	for i, p := range pairs {
		epoch, known := im.verified[p.number]
		im.checkStart(p) // warns if the log start offsets show that records were lost
		if !known || epoch != p.epoch || p.zueEnd > p.end {
			checks.Go(func() error {
				errs[i] = im.compareEnd(ctx, p)
				return nil
			})
		}
	}
	_ = checks.Wait() // the errors are in errs
	for i, p := range pairs {
		im.verified[p.number] = p.epoch
		if errs[i] != nil {
			delete(im.verified, p.number)
			failure = cmp.Or(failure, s.skipTopic(errs[i]))
		}
	}
	return failure
}

// checkStart compares the log start offset of a source partition with Zue's copy. It warns if the source has removed
// records before they were copied, or if Zue has removed records that the source still has.
func (im *Importer) checkStart(p *partition) {
	previousStart, seen := im.starts[p.number]
	im.starts[p.number] = p.start
	// The offsets from first to p.start are lost: Zue does not have them, and the source has removed them since the
	// last check. On the first check of an empty copy, they were gone before the import began, so they need no warning.
	if first := max(previousStart, p.zueEnd); first < p.start && (seen || p.zueEnd > 0) {
		im.warn(fmt.Sprintf("the source has removed the offsets %d to %d of %s before they were copied",
			first, p.start-1, p))
	}
	if p.zueStart > p.start { // Kafka can forget a trim in a crash
		im.warn(fmt.Sprintf("%s starts at offset %d in Zue, but at %d in the source: a trim has removed these records",
			p, p.zueStart, p.start))
	}
}

// copyAll copies partitions concurrently for at most about roundTime. It divides them into lanes, which are sets of
// partitions with the same leader that one goroutine copies. A failure in one lane does not stop the others.
func (im *Importer) copyAll(ctx context.Context, partitions []*partition) error {
	byLeader := map[int32][]*partition{}
	for _, p := range partitions {
		byLeader[p.leader] = append(byLeader[p.leader], p)
	}
	until := time.Now().Add(roundTime)
	var copies errgroup.Group
	copies.SetLimit(lanes)
	for led := range maps.Values(byLeader) { // in a random order, so that no broker waits for ever
		// Spread the broker's partitions evenly over the lanes, with at most lanePartitions in each.
		for lane := range slices.Chunk(led, min((len(led)+lanes-1)/lanes, lanePartitions)) {
			copies.Go(func() error { return im.copyLane(ctx, lane, until) })
		}
	}
	return copies.Wait()
}

// copyLane copies a lane, which is a set of partitions with the same leader in the source, until they have caught up or
// the deadline has passed. It fetches at least once even after the deadline, so that no partition starves.
func (im *Importer) copyLane(ctx context.Context, lane []*partition, until time.Time) error {
	for len(lane) > 0 {
		if err := im.step(ctx, lane); err != nil {
			return err
		}
		if time.Now().After(until) {
			break
		}
		lane = slices.DeleteFunc(lane, func(p *partition) bool { return !p.behind() })
	}
	return nil
}

// step fetches once from the given source partitions, appends the records to Zue, and advances Zue's log start offsets
// to those of the source. After an error, the partitions' zueStart and zueEnd may no longer match Zue's offsets.
func (im *Importer) step(ctx context.Context, partitions []*partition) error {
	a := appender{Importer: im}
	var from []position
	var reading []*partition
	for _, p := range partitions {
		// A partition with nothing to fetch may still need its copy's end advanced to the source's log start offset.
		if p.next() < p.stable {
			from = append(from, position{p.sourcePartition, p.next()})
			reading = append(reading, p)
		} else if err := a.skipTo(ctx, p, p.start); err != nil {
			return err
		}
	}
	if len(from) > 0 {
		responses, err := im.source.fetch(ctx, from, laneBytes)
		if err != nil {
			return err
		}
		for i, p := range reading {
			if err := a.addResponse(ctx, p, &responses[i]); err != nil {
				return err
			}
		}
	}
	if err := a.flush(ctx); err != nil {
		return err
	}
	for _, p := range partitions {
		if p.zueStart < p.start && p.start <= p.zueEnd {
			if err := im.trim(ctx, p); err != nil {
				return err
			}
		}
	}
	return nil
}

// trim advances the log start offset of Zue's copy of p to that of the source partition.
func (im *Importer) trim(ctx context.Context, p *partition) error {
	ctx, cancel := context.WithTimeout(ctx, im.o.Timeout)
	defer cancel()
	copied, err := im.zuePartition(ctx, p)
	if err != nil {
		return err
	}
	_, err = copied.Trim(ctx, uint64(p.start))
	p.zueStart = p.start
	return err
}

// appender gathers batches into requests to Zue.
type appender struct {
	*Importer
	// soleWriter says that no other importer appends to the partitions, so that a request with an unknown outcome can
	// be repeated.
	soleWriter bool

	batches []wire.ImportBatch
	size    int
	done    Progress // the number of records in batches, and by how much they reduce the lag
}

// addResponse queues the committed batches from a partition's fetch response, and any gap in the offsets after them.
func (a *appender) addResponse(ctx context.Context, p *partition, response *fetched) error {
	from := p.next()
	batches, next, err := committedBatches(response, from)
	if errors.Is(err, batch.ErrTooLarge) || errors.Is(err, batch.ErrUnsupported) {
		reason := fmt.Sprintf("partition %d: %v: trim it in the source, or leave it out with --exclude", p.index, err)
		return a.stop(&conflict{p.topic.name, reason})
	}
	if err != nil {
		return fmt.Errorf("read the source's %s: %w", p, err)
	}
	for _, b := range batches {
		if err := a.add(ctx, p, b); err != nil {
			return err
		}
	}
	if next == from {
		return nil // other partitions have filled the response
	}
	return a.skipTo(ctx, p, next)
}

// skipTo advances the end offset of Zue's copy of p to newEnd, by queuing an empty batch at the offset before it. This
// skips offsets without records, such as transaction markers. It does nothing if the copy has already reached newEnd.
func (a *appender) skipTo(ctx context.Context, p *partition, newEnd int64) error {
	if newEnd <= p.zueEnd {
		return nil
	}
	body := batch.Empty()
	return a.add(ctx, p, batch.Framed{Offset: uint64(newEnd - 1), Checksum: batch.Checksum(body), Body: body})
}

// add queues a valid batch for p, and advances p.zueEnd past it. It flushes first if the request is full.
func (a *appender) add(ctx context.Context, p *partition, b batch.Framed) error {
	if len(a.batches) == wire.MaxAppendBatches || a.size+len(b.Body) > wire.MaxBatchBody {
		if err := a.flush(ctx); err != nil {
			return err
		}
	}
	h, _ := batch.ParseHeader(b.Body) // cannot fail for a valid batch
	a.batches = append(a.batches, wire.ImportBatch{
		Partition: p.number,
		EndOffset: uint64(p.zueEnd),
		Offset:    b.Offset,
		Checksum:  b.Checksum,
		Body:      b.Body,
	})
	before := p.next()
	p.zueEnd = int64(b.Offset) + int64(h.LastOffsetDelta) + 1
	a.size += len(b.Body)
	a.done.Records += int64(h.Count)
	// a.done.Lag counts the offsets by which the import's lag will shrink when the queued batches are flushed.
	a.done.Lag += p.next() - before
	return nil
}

// flush appends the queued batches to Zue in one request, and updates the progress counters.
func (a *appender) flush(ctx context.Context) error {
	if len(a.batches) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, a.o.Timeout)
	defer cancel()
	err := a.o.Zue.Import(ctx, a.batches...)
	if a.soleWriter && errors.Is(err, client.ErrMaybeApplied) {
		// A retry cannot duplicate records, because each batch states the end offset that it expects.
		err = a.o.Zue.Import(ctx, a.batches...)
		if refusedWith(err, wire.CodeOffsetMismatch) { // the first attempt has moved the end
			err = nil
		}
	}
	if refusedWith(err, wire.CodeOffsetMismatch) {
		return errOvertaken // usually, a second importer has appended first
	}
	if err != nil {
		return err
	}
	a.records.Add(a.done.Records)
	a.bytes.Add(int64(a.size))
	a.lag.Add(-a.done.Lag)
	a.batches, a.size, a.done = a.batches[:0], 0, Progress{}
	return nil
}
