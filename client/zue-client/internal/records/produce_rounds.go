package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// produce appends its input in rounds. A round is one atomic request, with a batch for each of its partitions. One
// goroutine, the filler, reads lines into the next round, while another, the sender, keeps several rounds in flight.
// If a round fails, the lines before it are stored, and the lines after it are not.

const (
	// recordOverhead is an upper limit for the bytes that a record or a header needs besides its key and value.
	recordOverhead = 32
	// maxSpread limits the number of partitions over which the keyless records of one request are spread. More
	// partitions would make the batches small.
	maxSpread = 64
	// schemaHoldTime is how long the first records with a schema wait for more input, so that nothing of a short input
	// is stored if one of its lines does not match.
	schemaHoldTime = time.Second
)

// round holds the records of consecutive input lines, which produce appends in one atomic request.
type round struct {
	records    []client.Record     // their keys and values are parts of arena
	partitions []*client.Partition // of each record; nil: any
	arena      []byte
	size       int    // an upper limit for the encoded records, in bytes
	lastLine   uint64 // the number of the line with the last record
	inputBytes int
	scheduled  []scheduledLine // one for each record, with --at or --delay
}

// keep copies b into r.arena, the buffer for all keys and values of one request, and returns the copy. A nil slice
// stays nil.
func (r *round) keep(b []byte) []byte {
	if len(b) == 0 {
		return b[:0:0]
	}
	r.arena = append(r.arena, b...)
	return r.arena[len(r.arena)-len(b):]
}

// filler groups the records of produce into rounds (one request each), and passes them to the sending goroutine. It
// also wraps the input reader, so that it can hand over a partly filled round while it waits for input.
type filler struct {
	input io.Reader
	// These channels lead to the sending goroutine, which takes a partial round only while no request is in flight.
	full, partial chan *round
	// Two buffers take turns. That is enough because the sender has encoded one round before it takes the next.
	filling, sent        *round
	maxBytes, maxRecords int  // the limits of one round
	eager                bool // hand over a partial round while the input blocks
	// holdUntil is the time before which no partial round is handed over.
	holdUntil time.Time

	line uint64 // the number of the current line
	now  int64  // when the latest input arrived, in Unix milliseconds; the default timestamp
	// partitions are the topic's at that time. Asking the topic for each record would read the clock each time.
	partitions []*client.Partition

	emptyLines     int  // skipped so far
	foundSeparator bool // a line has had the --key-separator
}

// Read implements io.Reader. While the input blocks, it offers the records collected so far to the sending goroutine
// (if f.eager is set), so that a slow input does not delay them.
func (f *filler) Read(p []byte) (n int, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		n, err = f.input.Read(p)
	}()
	if hold := time.Until(f.holdUntil); hold > 0 {
		select {
		case <-time.After(hold):
		case <-done:
		}
	}
	if f.eager && !time.Now().Before(f.holdUntil) && len(f.filling.records) > 0 {
		select {
		case f.partial <- f.filling:
			f.swap()
		case <-done:
		}
	}
	<-done
	f.now = time.Now().UnixMilli()
	return n, err
}

// flush hands the collected records, if there are any, to the sending goroutine. It blocks until they are taken.
func (f *filler) flush() {
	if len(f.filling.records) > 0 {
		f.full <- f.filling
		f.swap()
	}
}

// swap exchanges the record buffers f.filling and f.sent, after the sending goroutine has taken f.filling. That
// goroutine no longer needs the old f.sent by then, so swap empties it to collect the next records.
func (f *filler) swap() {
	r := f.sent
	*r = round{records: r.records[:0], partitions: r.partitions[:0], arena: r.arena[:0]}
	f.filling, f.sent = r, f.filling
}

// add adds a record to the next request, after flushing that request if it is full. A nil partition means any.
// inputBytes is the length of the record's input line. add copies the key and the value, but not the headers.
func (f *filler) add(rec *client.Record, to *client.Partition, inputBytes int) error {
	size := recordOverhead + len(rec.Key) + len(rec.Value)
	for _, h := range rec.Headers {
		size += recordOverhead + len(h.Key) + len(h.Value)
	}
	if size > maxBatchBytes && batch.Size([]client.Record{*rec}, 0) > wire.MaxBatchBody {
		return errTooLarge
	}
	if f.filling.size+size > f.maxBytes || len(f.filling.records) == f.maxRecords {
		f.flush()
	}
	r := f.filling
	r.records = append(r.records, client.Record{
		Timestamp: rec.Timestamp,
		Key:       r.keep(rec.Key),
		Value:     r.keep(rec.Value),
		Headers:   rec.Headers,
	})
	r.partitions = append(r.partitions, to)
	r.size += size
	r.inputBytes += inputBytes
	r.lastLine = f.line
	return nil
}

// producer holds the state of a running produce command. One goroutine (the filler) parses the input into rounds of one
// request each, and another (the sender) appends them.
type producer struct {
	app            *app
	options        produceOptions
	topic          *client.Topic
	fixedPartition *client.Partition // the partition of all records, or nil
	strays         *strayKeys        // finds the partitions for tombstones, in the filler's goroutine; nil: not needed

	// Each warning is printed only once. These fields belong to the filler's goroutine.
	warnedOfMismatch bool // a line names another partition than its key would get
	warnedOfMissing  bool // a line names a partition that the topic does not have
	usesSchemas      bool // a key or value was encoded
	parsingAhead     bool // several goroutines parse lines, and may only read the producer and its schemas

	records, inputBytes atomic.Uint64 // stored so far

	// The rest belongs to the sender's goroutine.
	appender        *client.AtomicProducer
	nextKeyless     int                    // the index of the next partition for records without keys
	batchRecords    []client.Record        // scratch space for the records of one batch
	pending         []pendingAppend        // the rounds in flight, oldest first
	spareBuffers    [][]byte               // encoding buffers of completed rounds, for reuse
	recordsSent     uint64                 // number of records sent so far
	stored          map[int]*storedRecords // by the index of the partition
	storedLines     uint64                 // lines 1 to storedLines are stored
	lastUnknownLine uint64                 // the lines after storedLines and up to this one may be stored
}

// pendingAppend is an append request that produce has sent, and whose response it has not processed yet.
type pendingAppend struct {
	batches             []client.PartitionBatch
	bodies              []byte
	records, inputBytes int
	lastLine            uint64
	scheduled           []scheduledLine
}

// storedRecords summarizes the records that produce has appended to one partition, for its final report.
type storedRecords struct {
	Partition int    `json:"partition"`
	Records   uint64 `json:"records"`
	First     uint64 `json:"first_offset"`
	Last      uint64 `json:"last_offset"`
}

// run appends the input, and prints the result. If ctx ends, it stops reading, but appends the lines that it has read.
func (p *producer) run(ctx context.Context) error {
	partitions := len(p.topic.Partitions())
	p.stored = map[int]*storedRecords{}
	p.nextKeyless = rand.IntN(partitions)
	reading, stop := context.WithCancel(ctx)
	defer stop()
	f := &filler{
		input:      program.Interruptible(reading, p.app.Stdin),
		full:       make(chan *round),
		partial:    make(chan *round),
		filling:    &round{},
		sent:       &round{},
		maxBytes:   p.options.batchBytes,
		maxRecords: math.MaxInt,
		eager:      !p.options.conditional && p.options.schedule.id == "",
		now:        time.Now().UnixMilli(),
		partitions: p.topic.Partitions(),
	}
	if p.fixedPartition == nil && partitions > wire.MaxAppendBatches {
		// Each record could go to another partition, and a request can carry only this many batches.
		f.maxRecords = wire.MaxAppendBatches
	}
	// This goroutine parses the input into rounds, each with the records of one request. Another one sends them.
	sendErr := make(chan error)
	go func() {
		err := p.sendAll(context.WithoutCancel(ctx), f.full, f.partial)
		stop()
		for range f.full { // after an error, the filler may still have a round
		}
		sendErr <- err
	}()
	stopProgress := p.app.StartProgress("producing", "records", &p.records, &p.inputBytes)
	err := p.fill(reading, f)
	// With --expect-offset, --id or schemas, an input that fits into one round is stored completely or not at all.
	_, mismatch := errors.AsType[*recordtext.EncodingError](err)
	if err == nil || !p.options.conditional && !mismatch && p.options.schedule.id == "" {
		f.flush()
	}
	close(f.full)
	if err != nil && ctx.Err() != nil {
		err = errors.New("interrupted")
	}
	err = cmp.Or(<-sendErr, err)
	stopProgress()
	if f.emptyLines > 0 {
		p.app.Warn("skipped %s", units.Count(f.emptyLines, "empty line"))
	}
	if p.options.separator != nil && !f.foundSeparator && p.records.Load() > 0 {
		p.app.Warn("no line has the key separator %q", p.options.separator)
	}
	return p.report(err)
}

// sendAll sends each group of records (round) that it receives as one append request, until fullRounds is closed or a
// request fails. It then waits for the outstanding responses. It receives from partialRounds only while no request is
// in flight, so that requests grow with the load.
func (p *producer) sendAll(ctx context.Context, fullRounds, partialRounds <-chan *round) (err error) {
	for fullRounds != nil && err == nil {
		takeFull, takePartial := fullRounds, partialRounds
		if len(p.pending) > 0 {
			takePartial = nil
		}
		if len(p.pending) == client.MaxAtomicAppends {
			takeFull = nil
		}
		select {
		case r, open := <-takeFull:
			if open {
				err = p.submit(ctx, r)
			} else {
				fullRounds = nil
			}
		case r := <-takePartial:
			err = p.submit(ctx, r)
		case <-p.appender.Ready():
			err = p.complete(ctx)
		}
	}
	for len(p.pending) > 0 {
		failed := p.complete(ctx)
		// An unknown outcome takes precedence over an earlier error, because it determines the exit code.
		if err == nil || errors.Is(failed, client.ErrMaybeApplied) && !errors.Is(err, client.ErrMaybeApplied) {
			err = failed
		}
	}
	return err
}

// submit sends the records of r as one atomic append request, without waiting for the response.
func (p *producer) submit(ctx context.Context, r *round) error {
	ctx, cancel := context.WithTimeout(ctx, p.app.Timeout)
	defer cancel()
	request := pendingAppend{records: len(r.records), inputBytes: r.inputBytes, lastLine: r.lastLine, scheduled: r.scheduled}
	if err := p.encode(r, &request); err != nil {
		return err
	}
	if err := p.appender.Submit(ctx, request.batches...); err != nil {
		return err
	}
	p.pending = append(p.pending, request)
	p.recordsSent += uint64(request.records)
	return nil
}

// complete waits for the response to the oldest request in flight, and records which lines and offsets were stored.
func (p *producer) complete(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, p.app.Timeout)
	defer cancel()
	request := p.pending[0]
	p.pending = slices.Delete(p.pending, 0, 1)
	receipts, err := p.appender.Complete(ctx)
	if errors.Is(err, client.ErrMaybeApplied) {
		p.lastUnknownLine = request.lastLine // the lines up to this one may or may not be stored
	}
	if err != nil {
		return err
	}
	for i, receipt := range receipts {
		index := request.batches[i].Partition.Index()
		if p.stored[index] == nil {
			p.stored[index] = &storedRecords{Partition: index, First: receipt.First}
		}
		p.stored[index].Records += uint64(receipt.Count)
		p.stored[index].Last = receipt.First + uint64(receipt.Count) - 1
	}
	p.storedLines = request.lastLine
	p.spareBuffers = append(p.spareBuffers, request.bodies)
	p.records.Add(uint64(request.records))
	p.inputBytes.Add(uint64(request.inputBytes))
	return printIDs(p.app.App, request.scheduled)
}

// encode encodes the records of r into the request, as one batch for each partition.
func (p *producer) encode(r *round, request *pendingAppend) (err error) {
	p.spreadKeyless(r)
	partitions, recordIndexes := r.groupByPartition()
	if n := len(p.spareBuffers); n > 0 {
		request.bodies = p.spareBuffers[n-1][:0]
		p.spareBuffers = p.spareBuffers[:n-1]
	}
	for _, partition := range partitions {
		p.batchRecords = p.batchRecords[:0]
		for _, i := range recordIndexes[partition] {
			p.batchRecords = append(p.batchRecords, r.records[i])
		}
		const defaultTimestamp = 0 // so that a record with the timestamp 0 keeps it
		start := len(request.bodies)
		request.bodies, err = batch.AppendCompressed(request.bodies, p.batchRecords, defaultTimestamp, p.options.codec)
		if err != nil {
			return err
		}
		encoded := client.PartitionBatch{
			Partition:   partition,
			Conditional: p.options.conditional,
			End:         p.options.expectedOffset + p.recordsSent, // only checked with --expect-offset
		}
		encoded.Batch.Body = request.bodies[start:]
		request.batches = append(request.batches, encoded)
	}
	return nil
}

// groupByPartition returns the partitions of the records in the order of their first appearance, and the indexes of
// each partition's records. For records that go to B, B, A, B, it returns [B, A] and {A: [2], B: [0, 1, 3]}.
func (r *round) groupByPartition() (partitions []*client.Partition, recordIndexes map[*client.Partition][]int32) {
	recordIndexes = map[*client.Partition][]int32{}
	for i := 0; i < len(r.partitions); {
		partition := r.partitions[i]
		indexes := recordIndexes[partition]
		if indexes == nil {
			partitions = append(partitions, partition)
		}
		// Consecutive records of the same partition share one map lookup.
		for ; i < len(r.partitions) && r.partitions[i] == partition; i++ {
			indexes = append(indexes, int32(i))
		}
		recordIndexes[partition] = indexes
	}
	return partitions, recordIndexes
}

// spreadKeyless assigns partitions to the keyless records of one request. It gives consecutive records to the same
// partition, so that the log stores them in input order. For example, 6 records over 3 partitions go to 0, 0, 1, 1, 2,
// 2.
func (p *producer) spreadKeyless(r *round) {
	keyless := 0
	for _, to := range r.partitions {
		if to == nil {
			keyless++
		}
	}
	all := p.topic.Partitions()
	partitionsUsed := min(keyless, len(all), maxSpread)
	assigned := 0
	for i, to := range r.partitions {
		if to == nil {
			step := assigned * partitionsUsed / keyless // from 0 to partitionsUsed-1
			r.partitions[i] = all[(p.nextKeyless+step)%len(all)]
			assigned++
		}
	}
	p.nextKeyless += partitionsUsed
	if partitionsUsed == maxSpread {
		// Start the next request with this one's last partition, because only requests that share one can be pipelined.
		p.nextKeyless--
	}
}

// report prints the result of produce if failure is nil. Otherwise it returns failure, together with a report of which
// input lines were stored.
func (p *producer) report(failure error) error {
	result := struct {
		Topic      string           `json:"topic"`
		Records    uint64           `json:"records"`
		Partitions []*storedRecords `json:"partitions"`
		Lines      uint64           `json:"stored_lines"`
		Unknown    uint64           `json:"unknown_lines"`
	}{
		Topic:      p.topic.Name(),
		Records:    p.records.Load(),
		Partitions: []*storedRecords{},
		Lines:      p.storedLines,
		Unknown:    max(p.lastUnknownLine, p.storedLines) - p.storedLines,
	}
	for _, index := range slices.Sorted(maps.Keys(p.stored)) {
		result.Partitions = append(result.Partitions, p.stored[index])
	}
	where := " in " + result.Topic
	if n := len(result.Partitions); n == 1 {
		s := result.Partitions[0]
		where = fmt.Sprintf(" in %s/%d, at %s", result.Topic, s.Partition, cli.Span("offset", s.First, s.Last))
	} else if n > 1 {
		where = fmt.Sprintf(" in %s of %s", units.Count(n, "partition"), result.Topic)
	}
	text := "stored " + units.Count(result.Records, "record") + where
	isScheduled := p.options.schedule.enabled // standard output then has only the ids
	if isScheduled {
		where = " in " + p.options.schedule.topic.Name()
	}
	if failure == nil && p.options.schedule.id != "" && result.Records == 0 {
		return errors.New("--id: the input has no record, so nothing was scheduled or replaced")
	}
	if failure == nil && isScheduled {
		p.app.Warn("%s", p.options.schedule.summary(result.Topic, result.Records))
		return nil
	}
	if failure == nil {
		if err := p.app.Print(text+"\n", result); err != nil {
			return fmt.Errorf("%s, but: %v", text, err) // not wrapped: a closed output must not hide this message
		}
		return nil
	}
	if p.options.json && !isScheduled {
		_ = p.app.Print("", result) // standard error has the same facts
	}
	if p.options.tombstone || p.options.file != "" {
		return failure
	}
	report := "stored: nothing"
	if p.storedLines > 0 {
		report = "stored: " + cli.Span("line", 1, p.storedLines) + where
	}
	if result.Unknown > 0 {
		report += "\nunknown: " + cli.Span("line", p.storedLines+1, p.lastUnknownLine)
	}
	return &cli.PartialError{Err: failure, Report: fmt.Sprintf("%s\nnot stored: line %d and later",
		report, p.storedLines+result.Unknown+1)}
}
