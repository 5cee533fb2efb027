package main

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
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// produce appends its input in rounds. A round is one atomic request, with a batch for each of its partitions. One round is in
// flight while the next is filled. So after a failure, the lines before the round are stored, and those after it are not.

const (
	// recordOverhead is at least the size of a record in a batch besides its key and value, and the same for a header.
	recordOverhead = 32
	// maxSpread is the number of partitions over which a round spreads its records without keys. More would make the batches small.
	maxSpread = 64
)

// round has the records of consecutive lines.
type round struct {
	records    []client.Record     // their keys and values are parts of arena
	partitions []*client.Partition // of each record; nil: any
	arena      []byte
	size       int    // at least that of the encoded records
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
	input                io.Reader
	rounds               chan<- *round // unbuffered: when the sender takes a round, it has finished the one before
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
		case f.rounds <- f.filling:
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
		f.rounds <- f.filling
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

	records, inputBytes atomic.Uint64 // that are stored

	// The rest belongs to the sender's goroutine.
	appender    *client.AtomicProducer
	turn        int // the index of the next partition for records without keys
	sorted      []client.Record
	bodies      []byte
	stored      map[int]*storedRecords // by the index of the partition
	storedLines uint64                 // lines 1 to storedLines are stored
	unknownLine uint64                 // the lines after storedLines and up to this one may be stored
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
	rounds, sendErr := make(chan *round), make(chan error)
	go func() {
		var err error
		for r := range rounds {
			if err == nil {
				err = p.send(context.WithoutCancel(ctx), r)
			}
			if err != nil {
				stop()
			}
		}
		sendErr <- err
	}()
	f := &filler{
		input: program.Interruptible(reading, p.app.stdin), rounds: rounds, filling: &round{}, sent: &round{},
		maxBytes: p.options.batchBytes, maxRecords: math.MaxInt, eager: !p.options.conditional, now: time.Now().UnixMilli(),
	}
	if p.only == nil && partitions > wire.MaxAppendBatches {
		f.maxRecords = wire.MaxAppendBatches
	}
	stopProgress := p.app.startProgress("producing", "records", &p.records, &p.inputBytes)
	err := p.fill(reading, f)
	if err == nil || !p.options.conditional { // a conditional input that fits into a round is stored completely or not at all
		f.flush()
	}
	close(rounds)
	if err != nil && ctx.Err() != nil {
		err = errors.New("interrupted")
	}
	err = cmp.Or(<-sendErr, err)
	stopProgress()
	return p.report(err)
}

// send appends a round.
func (p *producer) send(ctx context.Context, r *round) error {
	ctx, cancel := context.WithTimeout(ctx, p.app.timeout)
	defer cancel()
	batches, err := p.encode(r)
	if err != nil {
		return err
	}
	receipts, err := p.appender.Append(ctx, batches...)
	if errors.Is(err, client.ErrMaybeApplied) {
		p.unknownLine = r.lastLine
	}
	if err != nil {
		return err
	}
	for i, receipt := range receipts {
		index := batches[i].Partition.Index()
		if p.stored[index] == nil {
			p.stored[index] = &storedRecords{Partition: index, First: receipt.First}
		}
		p.stored[index].Records += uint64(receipt.Count)
		p.stored[index].Last = receipt.First + uint64(receipt.Count) - 1
	}
	p.storedLines = r.lastLine
	p.records.Add(uint64(len(r.records)))
	p.inputBytes.Add(uint64(r.inputBytes))
	return nil
}

// encode returns a batch for each partition of a round, in the order of their first records.
func (p *producer) encode(r *round) (batches []client.PartitionBatch, err error) {
	p.spread(r)
	members := map[*client.Partition][]int32{} // the positions of each partition's records in the round
	for i := 0; i < len(r.partitions); {
		to := r.partitions[i]
		positions := members[to]
		if positions == nil {
			batches = append(batches, client.PartitionBatch{Partition: to, Conditional: p.options.conditional, End: p.options.end + p.records.Load()})
		}
		for ; i < len(r.partitions) && r.partitions[i] == to; i++ {
			positions = append(positions, int32(i))
		}
		members[to] = positions
	}
	p.bodies = p.bodies[:0]
	for i := range batches {
		p.sorted = p.sorted[:0]
		for _, position := range members[batches[i].Partition] {
			p.sorted = append(p.sorted, r.records[position])
		}
		start := len(p.bodies)
		if p.bodies, err = batch.AppendCompressed(p.bodies, p.sorted, 0, p.options.codec); err != nil { // 0 keeps a timestamp of 0
			return nil, err
		}
		batches[i].Batch.Body = p.bodies[start:]
	}
	return batches, nil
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
}

// partialError is the error if not all lines of the input are stored.
type partialError struct {
	error
	report string // which lines are stored
}

func (e *partialError) Unwrap() error { return e.error }

// report prints what is stored. failure is why that is not the whole input, or nil.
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
		where = fmt.Sprintf(" in %s/%d, at %s", result.Topic, s.Partition, span("offset", s.First, s.Last))
	} else if n > 1 {
		where = fmt.Sprintf(" in %d partitions of %s", n, result.Topic)
	}
	text := "stored " + count(result.Records, "record") + where
	if failure == nil {
		if err := p.app.print(text+"\n", result); err != nil {
			return fmt.Errorf("%s, but: %v", text, err) // not wrapped: a closed output must not hide this message
		}
		return nil
	}
	if p.options.json {
		_ = p.app.print("", result) // standard error has the same facts
	}
	if p.options.tombstone || p.options.file != "" {
		return failure
	}
	report := "stored: no line"
	if p.storedLines > 0 {
		report = "stored: " + span("line", 1, p.storedLines) + where
	}
	if result.Unknown > 0 {
		report += "\nunknown: " + span("line", p.storedLines+1, p.unknownLine)
	}
	return &partialError{failure, fmt.Sprintf("%s\nnot stored: line %d and later", report, p.storedLines+result.Unknown+1)}
}
