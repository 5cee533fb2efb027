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
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// produce appends its input in rounds. A round is one atomic request, with a batch for each of its partitions. Some rounds are in
// flight while the next is filled. The lines before a round that fails are stored, and the lines after it are not.

const (
	// recordOverhead is an upper limit for the bytes that a record or a header needs besides its key and value.
	recordOverhead = 32
	// maxSpread is the number of partitions over which a round spreads its records without keys. More would make the batches small.
	maxSpread = 64
)

// round has the records of consecutive lines.
type round struct {
	records    []client.Record     // their keys and values are parts of arena
	partitions []*client.Partition // of each record; nil: any
	arena      []byte
	size       int    // an upper limit for the encoded records, in bytes
	lastLine   uint64 // the number of the line with the last record
	inputBytes int
}

// keep returns a copy of b. nil stays nil.
func (r *round) keep(b []byte) []byte {
	if len(b) == 0 {
		return b[:0:0]
	}
	r.arena = append(r.arena, b...)
	return r.arena[len(r.arena)-len(b):]
}

// filler fills rounds, and passes them to the sender. It is the reader of the input, so that it knows when it waits for input.
type filler struct {
	input io.Reader
	// When the sender takes a round, it has encoded the one before. It takes a partial round only if none is in flight.
	full, partial        chan *round
	filling, sent        *round
	maxBytes, maxRecords int
	eager                bool // do not wait for a full round

	line uint64 // the number of the current line
	now  int64  // when the input has arrived, in ms
}

// Read reads the input. While it waits, an idle sender gets the records so far.
func (f *filler) Read(p []byte) (n int, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		n, err = f.input.Read(p)
	}()
	if f.eager && len(f.filling.records) > 0 {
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

// flush waits until the sender takes the round, unless that is empty.
func (f *filler) flush() {
	if len(f.filling.records) > 0 {
		f.full <- f.filling
		f.swap()
	}
}

func (f *filler) swap() {
	r := f.sent
	*r = round{records: r.records[:0], partitions: r.partitions[:0], arena: r.arena[:0]}
	f.filling, f.sent = r, f.filling
}

// add adds the record of the current line, which has inputBytes. It copies the key and the value, but not the headers.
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
	r.records = append(r.records, client.Record{Timestamp: rec.Timestamp, Key: r.keep(rec.Key), Value: r.keep(rec.Value), Headers: rec.Headers})
	r.partitions = append(r.partitions, to)
	r.size, r.inputBytes, r.lastLine = r.size+size, r.inputBytes+inputBytes, f.line
	return nil
}

// producer is one run of produce.
type producer struct {
	app     *app
	options produceOptions
	topic   *client.Topic
	only    *client.Partition // the partition of all records, or nil
	warned  bool              // of a key that is not in its partition; belongs to the filler's goroutine

	warnedOfMissing bool // of a partition that the topic does not have; belongs to the filler's goroutine

	records, inputBytes atomic.Uint64 // that are stored

	// The rest belongs to the sender's goroutine.
	appender    *client.AtomicProducer
	turn        int // the index of the next partition for records without keys
	sorted      []client.Record
	flights     []flight               // the rounds that are not complete, the oldest first
	spare       [][]byte               // the bodies of complete rounds
	submitted   uint64                 // records
	stored      map[int]*storedRecords // by the index of the partition
	storedLines uint64                 // lines 1 to storedLines are stored
	unknownLine uint64                 // the lines after storedLines and up to this one may be stored
}

// flight is a round that was submitted.
type flight struct {
	batches             []client.PartitionBatch
	bodies              []byte
	records, inputBytes int
	lastLine            uint64
}

// storedRecords describes the new records of a partition.
type storedRecords struct {
	Partition int    `json:"partition"`
	Records   uint64 `json:"records"`
	First     uint64 `json:"first_offset"`
	Last      uint64 `json:"last_offset"`
}

// run appends the input, and prints the result. If ctx ends, it stops reading, but appends the lines that it has read.
func (p *producer) run(ctx context.Context) error {
	partitions := len(p.topic.Partitions())
	p.stored, p.turn = map[int]*storedRecords{}, rand.IntN(partitions)
	reading, stop := context.WithCancel(ctx)
	defer stop()
	f := &filler{
		input: program.Interruptible(reading, p.app.Stdin), full: make(chan *round), partial: make(chan *round), filling: &round{}, sent: &round{},
		maxBytes: p.options.batchBytes, maxRecords: math.MaxInt, eager: !p.options.conditional, now: time.Now().UnixMilli(),
	}
	if p.only == nil && partitions > wire.MaxAppendBatches {
		f.maxRecords = wire.MaxAppendBatches
	}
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
	if err == nil || !p.options.conditional { // a conditional input that fits into a round is stored completely or not at all
		f.flush()
	}
	close(f.full)
	if err != nil && ctx.Err() != nil {
		err = errors.New("interrupted")
	}
	err = cmp.Or(<-sendErr, err)
	stopProgress()
	return p.report(err)
}

// sendAll appends rounds until full is closed, or one has failed.
func (p *producer) sendAll(ctx context.Context, full, partial <-chan *round) (err error) {
	for full != nil && err == nil {
		takeFull, takePartial := full, partial
		if len(p.flights) > 0 {
			takePartial = nil
		}
		if len(p.flights) == client.MaxAtomicAppends {
			takeFull = nil
		}
		select {
		case r, open := <-takeFull:
			if open {
				err = p.submit(ctx, r)
			} else {
				full = nil
			}
		case r := <-takePartial:
			err = p.submit(ctx, r)
		case <-p.appender.Ready():
			err = p.complete(ctx)
		}
	}
	for len(p.flights) > 0 {
		if failed := p.complete(ctx); err == nil || errors.Is(failed, client.ErrMaybeApplied) && !errors.Is(err, client.ErrMaybeApplied) {
			err = failed
		}
	}
	return err
}

func (p *producer) submit(ctx context.Context, r *round) error {
	ctx, cancel := context.WithTimeout(ctx, p.app.Timeout)
	defer cancel()
	f := flight{records: len(r.records), inputBytes: r.inputBytes, lastLine: r.lastLine}
	if err := p.encode(r, &f); err != nil {
		return err
	}
	if err := p.appender.Submit(ctx, f.batches...); err != nil {
		return err
	}
	p.flights, p.submitted = append(p.flights, f), p.submitted+uint64(f.records)
	return nil
}

// complete waits for the oldest round in flight, and counts its records.
func (p *producer) complete(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, p.app.Timeout)
	defer cancel()
	f := p.flights[0]
	p.flights = slices.Delete(p.flights, 0, 1)
	receipts, err := p.appender.Complete(ctx)
	if errors.Is(err, client.ErrMaybeApplied) {
		p.unknownLine = f.lastLine
	}
	if err != nil {
		return err
	}
	for i, receipt := range receipts {
		index := f.batches[i].Partition.Index()
		if p.stored[index] == nil {
			p.stored[index] = &storedRecords{Partition: index, First: receipt.First}
		}
		p.stored[index].Records += uint64(receipt.Count)
		p.stored[index].Last = receipt.First + uint64(receipt.Count) - 1
	}
	p.storedLines, p.spare = f.lastLine, append(p.spare, f.bodies)
	p.records.Add(uint64(f.records))
	p.inputBytes.Add(uint64(f.inputBytes))
	return nil
}

// encode gives a flight a batch for each partition of a round, in the order of their first records.
func (p *producer) encode(r *round, f *flight) (err error) {
	p.spread(r)
	members := map[*client.Partition][]int32{} // the positions of each partition's records in the round
	for i := 0; i < len(r.partitions); {
		to := r.partitions[i]
		positions := members[to]
		if positions == nil {
			f.batches = append(f.batches, client.PartitionBatch{Partition: to, Conditional: p.options.conditional, End: p.options.end + p.submitted})
		}
		for ; i < len(r.partitions) && r.partitions[i] == to; i++ {
			positions = append(positions, int32(i))
		}
		members[to] = positions
	}
	if n := len(p.spare); n > 0 {
		f.bodies, p.spare = p.spare[n-1][:0], p.spare[:n-1]
	}
	for i := range f.batches {
		p.sorted = p.sorted[:0]
		for _, position := range members[f.batches[i].Partition] {
			p.sorted = append(p.sorted, r.records[position])
		}
		start := len(f.bodies)
		if f.bodies, err = batch.AppendCompressed(f.bodies, p.sorted, 0, p.options.codec); err != nil { // 0 keeps a timestamp of 0
			return err
		}
		f.batches[i].Batch.Body = f.bodies[start:]
	}
	return nil
}

// spread gives the records without a partition one, in equal and consecutive parts. So the log has them in the order of the input.
func (p *producer) spread(r *round) {
	free := 0
	for _, to := range r.partitions {
		if to == nil {
			free++
		}
	}
	all, done := p.topic.Partitions(), 0
	parts := min(free, len(all), maxSpread)
	for i, to := range r.partitions {
		if to == nil {
			r.partitions[i] = all[(p.turn+done*parts/free)%len(all)]
			done++
		}
	}
	p.turn += parts
	if parts == maxSpread {
		p.turn-- // the next round can be in flight together with this one only if they share a partition
	}
}

// report prints which records are stored. failure is nil if the whole input is.
func (p *producer) report(failure error) error {
	result := struct {
		Topic      string           `json:"topic"`
		Records    uint64           `json:"records"`
		Partitions []*storedRecords `json:"partitions"`
		Lines      uint64           `json:"stored_lines"`
		Unknown    uint64           `json:"unknown_lines"`
	}{p.topic.Name(), p.records.Load(), []*storedRecords{}, p.storedLines, max(p.unknownLine, p.storedLines) - p.storedLines}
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
	if failure == nil {
		if err := p.app.Print(text+"\n", result); err != nil {
			return fmt.Errorf("%s, but: %v", text, err) // not wrapped: a closed output must not hide this message
		}
		return nil
	}
	if p.options.json {
		_ = p.app.Print("", result) // standard error has the same facts
	}
	if p.options.tombstone || p.options.file != "" {
		return failure
	}
	report := "stored: no line"
	if p.storedLines > 0 {
		report = "stored: " + cli.Span("line", 1, p.storedLines) + where
	}
	if result.Unknown > 0 {
		report += "\nunknown: " + cli.Span("line", p.storedLines+1, p.unknownLine)
	}
	return &cli.PartialError{Err: failure, Report: fmt.Sprintf("%s\nnot stored: line %d and later", report, p.storedLines+result.Unknown+1)}
}
