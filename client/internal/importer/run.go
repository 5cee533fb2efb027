package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// workers is the number of goroutines that copy or compare records concurrently. For copying, each one fetches
	// about copyFetchBytes at a time, from at most maxFetchPartitions partitions.
	workers            = 4
	copyFetchBytes     = 4 << 20
	maxFetchPartitions = 500
	// roundTime is how long the importer copies records before it looks for new topics and partitions again.
	roundTime = 30 * time.Second
	// roundPause is how long the importer waits after a failure, or after it has caught up, before it tries again.
	roundPause = time.Second
	// settingsTime is how often the importer copies the topics' settings again, and retries topics that it has
	// suspended.
	settingsTime = time.Minute
)

// RunOptions configures [Importer.Run].
type RunOptions struct {
	// Follow keeps copying until the context is canceled.
	Follow bool
	// SkipGroups has groups whose offsets are not copied.
	SkipGroups []string

	skipAllGroups bool // set by Finish, which copies the final offsets itself
}

// Run copies the committed records of the selected topics until it has caught up with the source. It also copies the
// offsets of groups provisionally, but a failure to do so is only a warning.
//
// Run retries temporary failures until it has made no progress for Options.Timeout, or indefinitely with o.Follow. A
// topic that cannot be imported causes a warning and an error at the end, but does not stop the other topics.
func (im *Importer) Run(ctx context.Context, o RunOptions) error {
	lastProgress, lastSettingsCopy := time.Now(), time.Now()
	var schedule groupsSchedule
	for {
		if time.Since(lastSettingsCopy) > settingsTime {
			// Make the next round copy the topics' settings again, and retry the suspended topics.
			lastSettingsCopy = time.Now()
			clear(im.settingsCopied)
			clear(im.suspended) // needs no lock, because no goroutine is copying between rounds
		}
		before := im.Progress()
		s, complete, err := im.copyRoundAndGroups(ctx, o, &schedule)
		copiedSome := im.bytes.Load() > before.Bytes || im.schemas.Load() > before.Schemas
		if err == nil || errors.Is(err, errOvertaken) || copiedSome {
			lastProgress = time.Now()
		}
		stuck := err != nil && !o.Follow && time.Since(lastProgress) > im.opts.Timeout
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.As(err, new(*conflict)): // one topic cannot be imported; the next round skips it
			continue
		case errors.Is(err, errOvertaken):
			im.warn("another import is copying the same records, which does no harm")
		case isPermanent(err), stuck:
			return err
		case err != nil:
			im.warn(fmt.Sprintf("retrying: %v", err))
		case !complete:
			continue
		case !o.Follow:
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

// isPermanent reports whether a retry would fail with the same error.
func isPermanent(err error) bool {
	return refusedWith(err, wire.CodeForbidden, wire.CodeUnauthenticated) ||
		refusedWith(err, wire.CodeInvalidMessage, wire.CodeSerialization) ||
		errors.Is(err, errSchemas) ||
		hasStatus(err, http.StatusUnauthorized, http.StatusForbidden) ||
		errors.Is(err, kerr.TopicAuthorizationFailed) ||
		errors.Is(err, kerr.ClusterAuthorizationFailed) ||
		errors.Is(err, kerr.SaslAuthenticationFailed)
}

// refusedWith reports whether Zue has refused a request with one of the codes.
func refusedWith(err error, codes ...wire.Code) bool {
	refused, ok := errors.AsType[*wire.Error](err)
	return ok && slices.Contains(codes, refused.Code)
}

// copyRoundAndGroups is like copyRound. If it is due, it also copies the offsets of groups. It then saves a checkpoint,
// as it does after a round that has left records behind.
func (im *Importer) copyRoundAndGroups(
	ctx context.Context, o RunOptions, schedule *groupsSchedule,
) (s *snapshot, complete bool, err error) {
	due := !o.Follow || time.Since(schedule.copiedAt) > groupsTime // without o.Follow, any round may be the last
	withGroups := due && !o.skipAllGroups
	// Read the groups before the records. An application commits its input after it has written its output, so Zue
	// then has the output for all input that the copied offsets cover.
	var groups *groupReading
	var groupsErr error
	if withGroups {
		groups, groupsErr = im.readGroups(ctx, o.SkipGroups)
	}
	s, complete, err = im.copyRound(ctx)
	if s == nil || ctx.Err() != nil {
		return s, complete, err
	}
	if withGroups {
		schedule.advance(groups)
	}
	if groupsErr != nil {
		im.warn(fmt.Sprintf("cannot copy the offsets of groups now: %v", groupsErr))
	}
	if withGroups || !complete || err != nil {
		if err := im.saveCheckpoint(ctx, s, groups); err != nil && ctx.Err() == nil {
			im.warn(fmt.Sprintf("cannot save how far the import is: %v", err))
		}
	}
	return s, complete, err
}

// copyRound takes a snapshot of both clusters' topics and offsets, and copies the records that the source had at that
// moment. complete is false if it could not copy them all within roundTime.
func (im *Importer) copyRound(ctx context.Context) (s *snapshot, complete bool, err error) {
	if s, err = im.prepare(ctx); err != nil {
		im.lagKnown.Store(false)
		return nil, false, err
	}
	// Check that the source has not truncated records that were already copied. A partition is copied further only if
	// it has passed this check in its current leader epoch.
	checkErr := im.checkTruncation(ctx, s)
	_ = im.reportConflicts(s) // Run returns the error at its end
	var behind []*partition
	var lag int64
	for _, p := range s.copiedPartitions() {
		if p.err != nil {
			continue
		}
		if im.verifiedEpochs.hasCurrentEpoch(p) && p.behind() {
			behind = append(behind, p)
		}
		lag += p.highWatermark - p.fetchOffset()
	}
	im.lag.Store(lag)
	im.lagKnown.Store(s.unavailable() == nil)
	err = im.copyAll(ctx, behind)
	complete = !slices.ContainsFunc(behind, (*partition).behind)
	return s, complete, cmp.Or(err, checkErr, s.unavailable())
}

// leaderEpochs maps the id of a partition in Zue to a leader epoch of the Kafka partition from which it is copied.
type leaderEpochs map[uint32]int32

// hasCurrentEpoch reports whether an epoch is recorded for p, and p's leader epoch in Kafka has not changed since.
func (e leaderEpochs) hasCurrentEpoch(p *partition) bool {
	epoch, known := e[p.zueID]
	return known && epoch == p.leaderEpoch
}

// prepare creates the missing topics and partitions in Zue, and returns a snapshot of both clusters that includes them.
func (im *Importer) prepare(ctx context.Context) (*snapshot, error) {
	for {
		s, err := im.takeSnapshot(ctx)
		if err != nil {
			return nil, err
		}
		// The schemas come first, so that nothing is copied if their ids mean something else in Zue.
		if err := im.followSchemas(ctx, s); err != nil {
			return nil, err
		}
		if changed, err := im.syncTopics(ctx, s); err != nil || !changed {
			return s, err
		}
	}
}

// behind reports whether Zue's copy of the partition needs an update: the source has more committed records, or a
// higher log start offset.
func (p *partition) behind() bool { return p.zueEnd < p.lastStable || p.zueStart < p.logStart }

// checkTruncation checks that the source has not truncated records that Zue has already copied, and excludes the
// affected topics from s. A partition is checked if it is new to the importer, if its leader epoch has changed, or if
// Zue's copy is longer than the source partition. The returned error means that a check could not be carried out.
func (im *Importer) checkTruncation(ctx context.Context, s *snapshot) (failure error) {
	pairs := slices.DeleteFunc(s.copiedPartitions(), func(p *partition) bool { return p.err != nil })
	errs := make([]error, len(pairs))
	var checks errgroup.Group
	checks.SetLimit(workers)
	for i, p := range pairs {
		im.warnOfLostRecords(p)
		if !im.verifiedEpochs.hasCurrentEpoch(p) || p.zueEnd > p.highWatermark {
			checks.Go(func() error {
				errs[i] = im.compareEnd(ctx, p)
				return nil
			})
		}
	}
	_ = checks.Wait() // the errors are in errs
	for i, p := range pairs {
		im.verifiedEpochs[p.zueID] = p.leaderEpoch
		if errs[i] != nil {
			delete(im.verifiedEpochs, p.zueID)
			failure = cmp.Or(failure, s.skipTopic(errs[i]))
		}
	}
	return failure
}

// warnOfLostRecords compares the log start offset of a source partition with Zue's copy. It warns if the source has
// removed records before they were copied, or if Zue has removed records that the source still has.
func (im *Importer) warnOfLostRecords(p *partition) {
	previousStart, seen := im.previousLogStarts[p.zueID]
	im.previousLogStarts[p.zueID] = p.logStart
	// Offsets below firstLost have been copied, or were already gone at the previous check.
	firstLost := max(previousStart, p.zueEnd)
	importBegun := seen || p.zueEnd > 0 // records that were removed before the import need no warning
	if firstLost < p.logStart && importBegun {
		im.warn(fmt.Sprintf("the source has removed the offsets %d to %d of %s before they were copied",
			firstLost, p.logStart-1, p))
	}
	if p.zueStart > p.logStart { // Kafka can forget a trim in a crash
		im.warn(fmt.Sprintf("%s starts at offset %d in Zue, but at %d in the source: a trim has removed these records",
			p, p.zueStart, p.logStart))
	}
}

// copyAll copies partitions concurrently for at most about roundTime. Each worker copies partitions that have the same
// leader. A failure of one worker does not stop the others.
func (im *Importer) copyAll(ctx context.Context, partitions []*partition) error {
	byLeader := map[int32][]*partition{}
	for _, p := range partitions {
		byLeader[p.leader] = append(byLeader[p.leader], p)
	}
	until := time.Now().Add(roundTime)
	var copies errgroup.Group
	copies.SetLimit(workers)
	for brokerPartitions := range maps.Values(byLeader) { // in a random order, so that no broker waits for ever
		evenShare := (len(brokerPartitions) + workers - 1) / workers
		for share := range slices.Chunk(brokerPartitions, min(evenShare, maxFetchPartitions)) {
			copies.Go(func() error { return im.copyFromBroker(ctx, share, until) })
		}
	}
	return copies.Wait()
}

// copyFromBroker copies partitions that have the same leader in the source, until they have caught up or the deadline
// has passed. It fetches at least once even after the deadline, so that no partition starves.
func (im *Importer) copyFromBroker(ctx context.Context, partitions []*partition, until time.Time) error {
	for len(partitions) > 0 {
		if err := im.copyOneFetch(ctx, partitions); err != nil {
			return err
		}
		if time.Now().After(until) {
			break
		}
		partitions = slices.DeleteFunc(partitions, func(p *partition) bool { return !p.behind() })
	}
	return nil
}

// copyOneFetch fetches once from the given source partitions, appends the records to Zue, and advances Zue's log start
// offsets to those of the source. After an error, the partitions' zueStart and zueEnd may no longer match Zue's
// offsets.
func (im *Importer) copyOneFetch(ctx context.Context, partitions []*partition) error {
	a := appender{Importer: im}
	var from []position
	var reading []*partition
	for _, p := range partitions {
		// A partition with nothing to fetch may still need its copy's end advanced to the source's log start offset.
		if p.fetchOffset() < p.lastStable {
			from = append(from, position{p.sourcePartition, p.fetchOffset()})
			reading = append(reading, p)
		} else if err := a.skipTo(ctx, p, p.logStart); err != nil {
			return err
		}
	}
	if len(from) > 0 {
		responses, err := im.source.fetch(ctx, from, copyFetchBytes)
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
		if p.zueStart < p.logStart && p.logStart <= p.zueEnd {
			if err := im.trim(ctx, p); err != nil {
				return err
			}
		}
	}
	return nil
}

// trim advances the log start offset of Zue's copy of p to that of the source partition.
func (im *Importer) trim(ctx context.Context, p *partition) error {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	copied, err := im.zuePartition(ctx, p)
	if err != nil {
		return err
	}
	_, err = copied.Trim(ctx, uint64(p.logStart))
	p.zueStart = p.logStart
	return err
}

// appender gathers batches into requests to Zue.
type appender struct {
	*Importer
	// soleWriter says that no other importer appends to the partitions, so that a request with an unknown outcome can
	// be repeated.
	soleWriter bool

	batches []wire.ImportBatch
	queued  queuedTotals
}

// queuedTotals sums up the batches that wait to be appended to Zue, for the import's progress counters.
type queuedTotals struct {
	bytes   int
	records int64
	offsets int64 // including gaps; the import's lag shrinks by this much
}

// addResponse queues the committed batches from a partition's fetch response, and any gap in the offsets after them.
func (a *appender) addResponse(ctx context.Context, p *partition, response *fetched) error {
	from := p.fetchOffset()
	batches, next, err := committedBatches(response, from)
	if errors.Is(err, batch.ErrTooLarge) || errors.Is(err, batch.ErrUnsupported) {
		reason := fmt.Sprintf("partition %d: %v: trim it in the source, or leave it out with --exclude", p.index, err)
		return a.suspendTopic(&conflict{p.topic.name, reason})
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
	if len(a.batches) == wire.MaxAppendBatches || a.queued.bytes+len(b.Body) > wire.MaxBatchBody {
		if err := a.flush(ctx); err != nil {
			return err
		}
	}
	h, _ := batch.ParseHeader(b.Body) // cannot fail for a valid batch
	a.batches = append(a.batches, wire.ImportBatch{
		Partition: p.zueID,
		EndOffset: uint64(p.zueEnd),
		Offset:    b.Offset,
		Checksum:  b.Checksum,
		Body:      b.Body,
	})
	before := p.fetchOffset()
	p.zueEnd = int64(b.Offset) + int64(h.LastOffsetDelta) + 1
	a.queued.bytes += len(b.Body)
	a.queued.records += int64(h.Count)
	a.queued.offsets += p.fetchOffset() - before
	return nil
}

// flush appends the queued batches to Zue in one request, and updates the progress counters.
func (a *appender) flush(ctx context.Context) error {
	if len(a.batches) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, a.opts.Timeout)
	defer cancel()
	err := a.opts.Zue.Import(ctx, a.batches...)
	if a.soleWriter && errors.Is(err, client.ErrMaybeApplied) {
		// A retry cannot duplicate records, because each batch states the end offset that it expects.
		err = a.opts.Zue.Import(ctx, a.batches...)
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
	a.records.Add(a.queued.records)
	a.bytes.Add(int64(a.queued.bytes))
	a.lag.Add(-a.queued.offsets)
	a.batches = a.batches[:0]
	a.queued = queuedTotals{}
	return nil
}
