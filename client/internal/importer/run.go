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
	// lanes is the number of fetches or appends in flight. Each one has about laneBytes, of at most lanePartitions.
	lanes          = 4
	laneBytes      = 4 << 20
	lanePartitions = 500
	// roundTime is the time after which a round ends, so that the next one finds new topics and partitions.
	roundTime = 30 * time.Second
	// roundPause is the time before the next round, if a round has failed or has copied all records.
	roundPause = time.Second
	// settingsTime is the time after which the settings of topics are copied again, and stopped topics are tried again.
	settingsTime = time.Minute
)

// Run copies the committed records of the selected topics until it has caught up with the source. With follow, it goes on until ctx ends.
//
// It retries after failures: for Options.Timeout without progress, or with follow for ever. A topic that cannot be imported does not stop the
// others; the error names it at the end.
func (im *Importer) Run(ctx context.Context, follow bool) error {
	progressed, configured := time.Now(), time.Now()
	for {
		if time.Since(configured) > settingsTime {
			configured = time.Now()
			clear(im.configured)
			clear(im.stopped) // no lane is running
		}
		copied := im.bytes.Load()
		s, complete, err := im.round(ctx)
		if err == nil || errors.Is(err, errOvertaken) || im.bytes.Load() > copied {
			progressed = time.Now()
		}
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.As(err, new(*conflict)): // the next round sets its topic aside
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

var errOvertaken = errors.New("another import has copied these records")

// isFinal reports whether a retry would fail with the same error.
func isFinal(err error) bool {
	return refusedWith(err, wire.CodeForbidden, wire.CodeUnauthenticated, wire.CodeInvalidMessage, wire.CodeSerialization) ||
		errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.ClusterAuthorizationFailed) || errors.Is(err, kerr.SaslAuthenticationFailed)
}

// refusedWith reports whether Zue has refused a request with one of the codes.
func refusedWith(err error, codes ...wire.Code) bool {
	refused, ok := errors.AsType[*wire.Error](err)
	return ok && slices.Contains(codes, refused.Code)
}

// round surveys both sides, and copies the records that the source had then. complete is false if roundTime was too short for that.
func (im *Importer) round(ctx context.Context) (s *survey, complete bool, err error) {
	if s, err = im.prepare(ctx); err != nil {
		im.lagKnown.Store(false)
		return nil, false, err
	}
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

// prepare returns a survey after which Zue has all its topics and partitions.
func (im *Importer) prepare(ctx context.Context) (*survey, error) {
	for {
		s, err := im.survey(ctx)
		if err != nil {
			return nil, err
		}
		if changed, err := im.adjust(ctx, s); err != nil || !changed {
			return s, err
		}
	}
}

// behind reports whether the copy lacks offsets, or has not followed the start of its original.
func (p *partition) behind() bool { return p.zueEnd < p.stable || p.zueStart < p.start }

// verify checks that the source has not lost records which Zue has, in the partitions whose leader has changed. It sets their topics
// aside otherwise.
func (im *Importer) verify(ctx context.Context, s *survey) (failure error) {
	pairs := slices.DeleteFunc(s.pairs(), func(p *partition) bool { return p.err != nil })
	errs := make([]error, len(pairs))
	var checks errgroup.Group
	checks.SetLimit(lanes)
	for i, p := range pairs {
		epoch, known := im.verified[p.number]
		im.checkStart(p)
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
			failure = cmp.Or(failure, s.setAside(errs[i]))
		}
	}
	return failure
}

// checkStart warns of records that the source has removed before they were copied, and of records that only Zue has removed.
func (im *Importer) checkStart(p *partition) {
	before, seen := im.starts[p.number]
	im.starts[p.number] = p.start
	if first := max(before, p.zueEnd); first < p.start && (seen || p.zueEnd > 0) {
		im.warn(fmt.Sprintf("the source has removed the offsets %d to %d of %s before they were copied", first, p.start-1, p))
	}
	if p.zueStart > p.start { // Kafka can forget a trim in a crash
		im.warn(fmt.Sprintf("%s starts at offset %d in Zue, but at %d in the source: a trim has removed these records", p, p.zueStart, p.start))
	}
}

// copyAll copies partitions for at most about roundTime. A failure of one lane does not stop the others.
func (im *Importer) copyAll(ctx context.Context, partitions []*partition) error {
	byLeader := map[int32][]*partition{}
	for _, p := range partitions {
		byLeader[p.leader] = append(byLeader[p.leader], p)
	}
	until := time.Now().Add(roundTime)
	var copies errgroup.Group
	copies.SetLimit(lanes)
	for led := range maps.Values(byLeader) { // in a random order, so that no broker waits for ever
		for lane := range slices.Chunk(led, min((len(led)+lanes-1)/lanes, lanePartitions)) {
			copies.Go(func() error { return im.copyLane(ctx, lane, until) })
		}
	}
	return copies.Wait()
}

// copyLane copies partitions of one broker. Each lane takes at least one step.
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

// step copies the records of one fetch, and moves the starts of the copies. After an error, the partitions are out of date.
func (im *Importer) step(ctx context.Context, lane []*partition) error {
	a := appender{Importer: im}
	var from []position
	var reading []*partition
	for _, p := range lane {
		if p.next() < p.stable {
			from, reading = append(from, position{p.sourcePartition, p.next()}), append(reading, p)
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
	for _, p := range lane {
		if p.zueStart < p.start && p.start <= p.zueEnd {
			if err := im.trim(ctx, p); err != nil {
				return err
			}
		}
	}
	return nil
}

// trim moves the start of a copy to that of its original.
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
	// soleWriter says that no other importer appends to the partitions, so that a request with an unknown outcome can be repeated.
	soleWriter bool

	batches []wire.ImportBatch
	size    int
	done    Progress // what the batches add to the progress, or take from the lag
}

// addResponse adds the committed records of a partition from a fetch, and the gap after them.
func (a *appender) addResponse(ctx context.Context, p *partition, answer *fetched) error {
	from := p.next()
	batches, next, err := committedBatches(answer, from)
	if errors.Is(err, batch.ErrTooLarge) || errors.Is(err, batch.ErrUnsupported) {
		return a.stop(&conflict{p.topic.name, fmt.Sprintf("partition %d: %v: trim it in the source, or leave it out with --exclude", p.index, err)})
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
		return nil // other partitions have filled the answer
	}
	return a.skipTo(ctx, p, next)
}

// skipTo moves the end of a copy past a gap, unless it is there.
func (a *appender) skipTo(ctx context.Context, p *partition, end int64) error {
	if end <= p.zueEnd {
		return nil
	}
	body := batch.Empty()
	return a.add(ctx, p, batch.Framed{Offset: uint64(end - 1), Checksum: batch.Checksum(body), Body: body})
}

// add adds a valid batch, and moves p.zueEnd after it.
func (a *appender) add(ctx context.Context, p *partition, b batch.Framed) error {
	if len(a.batches) == wire.MaxAppendBatches || a.size+len(b.Body) > wire.MaxBatchBody {
		if err := a.flush(ctx); err != nil {
			return err
		}
	}
	h, _ := batch.ParseHeader(b.Body) // convert has checked it
	a.batches = append(a.batches, wire.ImportBatch{Partition: p.number, EndOffset: uint64(p.zueEnd), Offset: b.Offset, Checksum: b.Checksum, Body: b.Body})
	before := p.next()
	p.zueEnd = int64(b.Offset) + int64(h.LastOffsetDelta) + 1
	a.size += len(b.Body)
	a.done.Records += int64(h.Count)
	a.done.Lag += p.next() - before
	return nil
}

// flush appends the batches.
func (a *appender) flush(ctx context.Context) error {
	if len(a.batches) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, a.o.Timeout)
	defer cancel()
	err := a.o.Zue.Import(ctx, a.batches...)
	if a.soleWriter && errors.Is(err, client.ErrMaybeApplied) {
		err = a.o.Zue.Import(ctx, a.batches...)
		if refusedWith(err, wire.CodeOffsetMismatch) { // the first attempt has moved the end
			err = nil
		}
	}
	if refusedWith(err, wire.CodeOffsetMismatch) {
		return errOvertaken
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
