package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// This file finds and reads the records for consume and get.

// source describes what consume or get still has to read: one range of offsets for each partition.
type source struct {
	ranges    []offsetRange
	topics    []string // the topics that the user has named
	fixedEnds bool     // never extend the ranges to records that were appended later
	// hasTiered says that the range is the whole log, from which records have moved to tiered storage.
	hasTiered bool
	growing   []*client.Topic // topics whose new partitions are also read, with --follow
	// reportsSkips says that the records are printed, so that it is a failure if some are removed before they are read.
	reportsSkips bool
}

// offsetCount returns the number of offsets in all ranges.
func (s *source) offsetCount() (n uint64) {
	for _, r := range s.ranges {
		n += r.to - min(r.from, r.to)
	}
	return n
}

// lastOffsets returns a copy of s in which the i-th offset range is cut down to its last counts[i] offsets.
func (s *source) lastOffsets(counts []uint64) *source {
	cut := &source{ranges: slices.Clone(s.ranges), topics: s.topics, fixedEnds: s.fixedEnds}
	for i := range cut.ranges {
		r := &cut.ranges[i]
		r.from = max(r.from, r.to-min(counts[i], r.to))
	}
	return cut
}

// skipToEnd makes all ranges empty.
func (s *source) skipToEnd() {
	for i := range s.ranges {
		r := &s.ranges[i]
		r.from = max(r.from, r.to)
	}
}

// offsetRange holds the unread offsets [from, to) of a partition. With --follow, consume also reads past the range.
type offsetRange struct {
	partition *client.Partition // nil: the whole log, with global offsets
	from, to  uint64
	start     uint64 // the partition's log start offset when the range was found
	end       uint64 // the partition's end offset, including the records of open transactions
}

// findRanges returns the offset ranges to read in the named topics. It applies --all, --partition, --from, --to and
// --since, but not --last.
func (c *consumer) findRanges(ctx context.Context, names []string) (*source, error) {
	o := &c.options
	// Asking for the end offset also makes a lagging follower catch up with the leader.
	end, err := c.client.Log().EndOffset(c.app.Limit(ctx))
	if err != nil {
		return nil, err
	}
	src := &source{topics: names}
	if o.all {
		st, err := c.client.Status(c.app.Limit(ctx))
		if err != nil {
			return nil, err
		}
		src.hasTiered = st.Bucket != nil && st.Bucket.Tier.Objects > 0
		if src.hasTiered {
			st.FirstOffset = 0 // the tiered records can be anywhere, so a read from the beginning must fail
		}
		src.ranges = []offsetRange{{from: st.FirstOffset, to: end, end: max(end, st.EndOffset)}}
	}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		if err := c.addTopic(ctx, src, name); err != nil {
			return nil, err
		}
	}
	switch n := len(src.ranges); {
	case n > wire.MaxFetchPartitions:
		return nil, fmt.Errorf("the topics have %s: must be at most %d; --all has no such limit",
			units.Count(n, "partition"), wire.MaxFetchPartitions)
	case n > 1 && (o.from > 0 || o.to != math.MaxUint64):
		return nil, program.Usagef("--from and --to: need one topic and one --partition, "+
			"because each of the %s has its own offsets", units.Count(n, "partition"))
	case n > 1:
		o.hasFrom = false // --from 0 is the first record of each
	}
	for i := range src.ranges {
		if err := c.narrow(&src.ranges[i]); err != nil {
			return nil, err
		}
	}
	if src.hasTiered { // a search by time would pass over the tiered records
		return src, nil
	}
	return src, c.applySince(ctx, src.ranges)
}

// addTopic adds an offset range to src for each selected partition of a topic. The range covers all readable records.
func (c *consumer) addTopic(ctx context.Context, src *source, name string) error {
	ctx, cancel := context.WithTimeout(ctx, c.app.Timeout)
	defer cancel()
	topic, err := c.client.Topic(ctx, name)
	if err != nil {
		return cli.NeedsPermission(api.PermissionRead, err)
	}
	usage, err := topic.Usage(ctx)
	if err != nil {
		return err
	}
	for _, index := range c.options.partitions {
		if _, err := topic.Partition(index); err != nil {
			return err
		}
	}
	for i, u := range usage {
		if c.options.partitions == nil || slices.Contains(c.options.partitions, i) {
			src.ranges = append(src.ranges, offsetRange{
				partition: topic.Partitions()[i],
				start:     u.First,
				from:      u.First,
				to:        u.End,              // the last stable offset
				end:       u.End + u.Withheld, // includes the offsets that an open transaction hides
			})
			c.warnOfTransaction(topic.Partitions()[i], u)
		}
	}
	if c.options.partitions == nil {
		src.growing = append(src.growing, topic) // --follow also reads partitions that are added later
	}
	return nil
}

// warnOfTransaction warns if an open transaction hides requested records of p, because the output then ends or pauses
// early. It warns only once for all partitions.
func (c *consumer) warnOfTransaction(p *client.Partition, u client.Usage) {
	holdsBack := u.Withheld > 0 && c.options.to > u.End
	if !holdsBack || c.warnedOfTransaction {
		return
	}
	c.warnedOfTransaction = true
	c.app.Warn(`an open transaction holds back the records of %s from offset %d on: see "zue-client transaction list"`,
		p, u.End)
}

// narrow applies --from and --to to a range.
func (c *consumer) narrow(r *offsetRange) error {
	o := &c.options
	if o.from > r.end {
		return fmt.Errorf("--from %d: %s ends at offset %d", o.from, r, r.end)
	}
	r.to = min(r.to, o.to)
	if o.hasFrom {
		r.from = o.from
	}
	return nil
}

// searchesPerTimeout is the number of partitions whose searches by time share one --timeout.
const searchesPerTimeout = 128

// applySince advances the start of each range to the first record with a timestamp of --since or later. There is no
// such shortcut for --until, because timestamps need not ascend.
func (c *consumer) applySince(ctx context.Context, ranges []offsetRange) error {
	since := c.options.since
	if since.IsZero() {
		return nil
	}
	if c.options.all {
		offset, err := c.client.Log().OffsetForTime(c.app.Limit(ctx), since)
		ranges[0].from = max(ranges[0].from, offset)
		return err
	}
	for chunk := range slices.Chunk(ranges, searchesPerTimeout) {
		var partitions []*client.Partition
		for _, r := range chunk {
			partitions = append(partitions, r.partition)
		}
		offsets, err := c.client.OffsetsForTime(c.app.Limit(ctx), partitions, since)
		if err != nil {
			return err
		}
		for i, offset := range offsets {
			chunk[i].from = max(chunk[i].from, offset)
		}
	}
	return nil
}

func (r *offsetRange) String() string {
	if r.partition == nil {
		return "the whole log"
	}
	return r.partition.String()
}

// tail returns an iterator over the records of src, in the order in which they were appended. With follow, it continues
// past the ends of the ranges. It calls beforeWait whenever it is about to wait for the server.
func (c *consumer) tail(src *source, follow bool, beforeWait func() error) *client.Tail {
	o := client.TailOptions{Cluster: c.cluster, MaxBytes: FetchBytes, Waiting: beforeWait}
	if src.reportsSkips {
		o.Skipped = func(p *client.Partition, first, next uint64) { c.noteSkipped(src, p, first, next) }
	}
	if c.options.group != "" {
		o.Wait = commitInterval // beforeWait commits the group's offsets, so it must run this often
	}
	var from []client.Position
	for _, r := range src.ranges {
		from = append(from, client.Position{Partition: r.partition, Offset: r.from})
		if !follow {
			o.To = append(o.To, r.to)
		}
	}
	if c.options.all {
		return c.client.Log().Tail(from[0].Offset, o)
	}
	return c.client.TailInOrder(from, o, src.growing...)
}

// noteSkipped makes the command fail because the offsets [first, next) of p were removed before it could read them.
func (c *consumer) noteSkipped(src *source, p *client.Partition, first, next uint64) {
	offsets := cli.Span("offset", first, next-1)
	wasEarliest := func(r offsetRange) bool { return r.partition == p && r.start == first }
	switch {
	case c.options.all:
		c.skipErr = fmt.Errorf("--all cannot read global %s, whose records were removed or have moved to tiered "+
			"storage: name the topics instead, or add --from %d", offsets, next)
	case slices.ContainsFunc(src.ranges, wasEarliest):
		// Retention has merely moved the beginning before the first record was read.
	default:
		c.app.Warn("skipped %s of %s: removed by retention or a trim", offsets, p)
		c.skipErr = program.ErrReported
	}
}

// visitor is called for each record of a scan, and must not keep the pointer r. rangeIndex is the index of the record's
// partition in source.ranges, and offset is its offset (its global offset with --all).
type visitor[T any] func(r *recordtext.Record, rangeIndex int, offset uint64) T

// scan calls visit for each record of src that passes the filters, until visit returns false. src holds the offset
// ranges to read, and scan advances them as it goes. Whenever it is about to wait for the server, it calls beforeWait,
// which may be nil. Unless follow is set, a wait fails after --timeout.
func (c *consumer) scan(
	ctx context.Context, src *source, follow bool, beforeWait func() error, visit visitor[bool],
) error {
	for {
		readIfNoGaps := c.recordsRead.Load() + src.offsetCount()
		wantsMore := true
		err := c.scanOnce(ctx, src, follow, beforeWait, func(r *recordtext.Record, rangeIndex int, offset uint64) bool {
			wantsMore = visit(r, rangeIndex, offset)
			return wantsMore
		})
		hadGaps := c.recordsRead.Load() < readIfNoGaps
		if err != nil || !wantsMore || src.fixedEnds || !hadGaps {
			return err
		}
		// Some offsets had no record. Compaction may have replaced an unread record by a newer one beyond the end of
		// its range, so read on in order not to miss that key.
		if err := c.extendToCurrentEnds(ctx, src); err != nil {
			return err
		}
	}
}

// extendToCurrentEnds extends the offset ranges of src to include the records that were appended in the meantime.
func (c *consumer) extendToCurrentEnds(ctx context.Context, src *source) error {
	current, err := c.findRanges(ctx, src.topics)
	if err != nil {
		return err
	}
	currentRanges := map[string]offsetRange{}
	for _, r := range current.ranges {
		currentRanges[r.String()] = r
	}
	for i := range src.ranges {
		r := &src.ranges[i]
		r.to = max(r.to, currentRanges[r.String()].to)
		r.end = max(r.end, currentRanges[r.String()].end)
	}
	return nil
}

// scanOnce calls visit for each record of src that passes the filters, until visit returns false. It advances the start
// of each offset range as it reads. Whenever it is about to wait for the server, it calls beforeWait, which may be nil.
func (c *consumer) scanOnce(
	ctx context.Context, src *source, follow bool, beforeWait func() error, visit visitor[bool],
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// The timer enforces --timeout. It runs only during waits for the server, and never with follow.
	stallTimer := time.AfterFunc(math.MaxInt64, func() { cancel(client.ErrStalled) })
	defer stallTimer.Stop()
	timerRunning := false
	rangeIndexes := map[*client.Partition]int{}
	for i, r := range src.ranges {
		rangeIndexes[r.partition] = i
	}
	var block []scanned
	var ended error // errEnough, or why a record could not be examined
	blockSize := 1
	visitBlock := func() error {
		if len(block) > 0 && ended == nil {
			ended = c.visitBlock(ctx, block, src, rangeIndexes, visit)
			clear(block)
			block, blockSize = block[:0], c.nextBlockSize(blockSize)
		}
		return ended
	}
	t := c.tail(src, follow, func() (err error) {
		stallTimer.Stop()
		if err := visitBlock(); err != nil {
			return err
		}
		if c.options.all && c.skipErr != nil { // unlike removed records, tiered ones can be read in another way
			return c.skipErr
		}
		clear(c.decoder.misses)
		if beforeWait != nil {
			err = beforeWait()
		}
		if !follow {
			timerRunning = true
			stallTimer.Reset(c.app.Timeout)
		}
		return err
	})
	defer t.Close()
	for ended == nil && t.Next(ctx) {
		if timerRunning {
			stallTimer.Stop()
			timerRunning = false
		}
		block = slices.Grow(block, 1)[:len(block)+1]
		r, p := &block[len(block)-1], t.Partition()
		r.Record.Record, r.Topic, r.Partition = t.Record(), p.Topic(), p.Index()
		r.partition, r.global = p, t.GlobalOffset()
		if len(block) == blockSize {
			_ = visitBlock() // sets ended
		}
	}
	switch err := cmp.Or(visitBlock(), t.Err()); {
	case err == errEnough:
		return nil
	case err != nil:
		return c.explainStall(ctx, err)
	}
	src.skipToEnd() // the last offsets may have no records
	return nil
}

// errEnough ends a scan whose visitor wants no more records.
var errEnough = errors.New("no more records are wanted")

// visitBlock calls visit for each record that passes the filters, and advances the ranges of src. rangeIndexes has the
// position of each partition in them.
func (c *consumer) visitBlock(
	ctx context.Context, block []scanned, src *source, rangeIndexes map[*client.Partition]int, visit visitor[bool],
) error {
	if len(block) > 1 {
		c.examineAhead(ctx, block)
	}
	for i := range block {
		r := &block[i]
		if i > 0 && ctx.Err() != nil {
			return ctx.Err()
		}
		// This comes before the range advances, so that a group does not commit a record whose lookup has failed.
		if err := c.examineInTurn(ctx, r); err != nil {
			return err
		}
		c.recordsRead.Add(1)
		offset := r.Offset
		rangeIndex, known := rangeIndexes[r.partition]
		if c.options.all {
			// With --all, there is a single range, whose offsets count the records of all partitions.
			offset, known = r.global, true
		}
		if known { // otherwise the partition is new
			src.ranges[rangeIndex].from = offset + 1
		}
		if r.wanted && !visit(&r.Record, rangeIndex, offset) {
			return errEnough
		}
		r.DecodedKey, r.DecodedValue = nil, nil // they can be large
	}
	return nil
}

// explainStall rewords the error of a read if ctx was canceled because no record arrived within --timeout. The result
// does not wrap err, because a cancellation would look like the user's Ctrl-C.
func (c *consumer) explainStall(ctx context.Context, err error) error {
	if !errors.Is(context.Cause(ctx), client.ErrStalled) {
		return err
	}
	if refusal, responded := errors.AsType[*wire.Error](err); responded {
		return fmt.Errorf("gave up after %s: %v", units.Duration(c.app.Timeout), refusal)
	}
	return fmt.Errorf("%w: %v", client.ErrStalled, err)
}

// seekLast implements --last: it advances the start of each range so that only the newest matching records remain.
func (c *consumer) seekLast(ctx context.Context, src *source) error {
	type location struct {
		rangeIndex int
		offset     uint64
	}
	if !c.options.follow {
		// If compaction removes one of the records before it is printed, the scan continues to the key's newer record.
		c.options.count = min(c.options.count, c.options.last)
	}
	if src.offsetCount() <= c.options.last {
		return nil
	}
	locate := func(_ *recordtext.Record, rangeIndex int, offset uint64) location {
		return location{rangeIndex, offset}
	}
	src.fixedEnds = true // the ranges must still contain the records that are found
	last, err := findLast(ctx, c, src, c.options.last, locate)
	src.fixedEnds = false
	if err != nil || uint64(len(last)) < c.options.last {
		return err // all records are wanted
	}
	// Empty all ranges, and then move each start back to the oldest record that was found in that range.
	src.skipToEnd()
	for _, p := range slices.Backward(last) {
		src.ranges[p.rangeIndex].from = p.offset
	}
	return nil
}

// findLast finds the newest n records of src that pass the filters. It calls extract for each, and returns the results,
// oldest first. To avoid reading everything, it scans a window at the end of each range. The window starts with n
// offsets, and grows until it contains n matching records or covers the range.
func findLast[T any](
	ctx context.Context, c *consumer, src *source, n uint64, extract visitor[T],
) (last []T, err error) {
	const growth = 16
	const follow = false
	windowSizes := slices.Repeat([]uint64{n}, len(src.ranges))
	for complete := n == 0; !complete; {
		matchesInRange := make([]uint64, len(src.ranges))
		last = last[:0]
		collect := func(r *recordtext.Record, rangeIndex int, offset uint64) bool {
			if uint64(len(last)) == 2*n { // only the newest n are needed, so drop the older half
				last = slices.Delete(last, 0, int(n))
			}
			last = append(last, extract(r, rangeIndex, offset))
			matchesInRange[rangeIndex]++
			return true
		}
		if err := c.scan(ctx, src.lastOffsets(windowSizes), follow, nil, collect); err != nil {
			return nil, err
		}
		complete = true
		for i, r := range src.ranges {
			coversRange := r.from+windowSizes[i] >= r.to
			if matchesInRange[i] < n && !coversRange {
				windowSizes[i] = min(windowSizes[i], math.MaxInt64/growth) * growth
				complete = false
			}
		}
	}
	if uint64(len(last)) > n {
		last = last[len(last)-int(n):]
	}
	return last, nil
}

// transactionPoll is how often --all asks whether the transactions for which it waits have ended.
const transactionPoll = 50 * time.Millisecond

// awaitTransactions waits until all records that were appended so far can be read with --all. An open transaction in
// one topic holds back the records of all others, so the output would otherwise end there as if it were complete.
func (c *consumer) awaitTransactions(ctx context.Context) error {
	wanted := c.options.to
	for deadline := time.Now().Add(c.app.Timeout); ; time.Sleep(transactionPoll) {
		end, err := c.client.Log().EndOffset(c.app.Limit(ctx)) // this also makes a follower catch up
		if err != nil {
			return err
		}
		st, err := c.client.Status(c.app.Limit(ctx))
		if err != nil {
			return err
		}
		wanted = min(wanted, st.CommittedOffset) // later appends do not raise it
		if end >= wanted {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("an open transaction holds back the records of all topics from global offset %d on: "+
				`name the topics instead of --all, add --to %[1]d, or see "zue-client transaction list"`, end)
		}
	}
}
