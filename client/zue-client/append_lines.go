package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/net/wire"
)

// lineOptions configures append --stdin.
type lineOptions struct {
	separator  string // between the key and the value of a line; "": lines have no keys
	batchBytes int
	idempotent bool
}

// These constants apply if the keys of the lines choose among several partitions.
const (
	// maxBuffered is the size of the lines without a result, in bytes, in all partitions together.
	maxBuffered = 16 << 20
	// lineLinger is how long a line waits for others of its partition, which are rare.
	lineLinger = 20 * time.Millisecond
	// flushInterval is the number of lines after which all producers are flushed. It limits lineAppender.early.
	flushInterval = 1 << 18
)

// lineAppender sends lines and counts the results.
type lineAppender struct {
	to           *selection
	separator    []byte
	partitionFor func(key []byte) *client.Partition
	options      client.ProducerOptions
	producers    map[*client.Partition]*client.Producer
	stop         context.CancelFunc // ends sending

	mu    sync.Mutex
	tally tally
	// If the keys choose among several partitions, each has a tally for each partition, and early has the results that
	// tally cannot count yet, because an earlier line has no result.
	each  map[*client.Partition]*tally
	early map[uint64]lineResult
}

// lineResult is the result of a line, which has size bytes in the input.
type lineResult struct {
	offset uint64
	size   int
	err    error
}

// appendLines appends each line of standard input.
func (a *app) appendLines(ctx context.Context, s server, to *selection, o lineOptions) error {
	dial := a.dialLeader
	if o.idempotent {
		dial = a.dial // the server recognises batches that are sent twice
	}
	c, err := dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	l, err := newLineAppender(a.limit(ctx), c, to, o)
	if err != nil {
		return err
	}
	l.options.Timeout = a.timeout
	defer l.close()
	sending, stop := context.WithCancel(ctx)
	defer stop()
	l.stop = stop

	stopProgress := a.startProgress("appending", "records", l.snapshot)
	started := time.Now()
	err = l.send(sending, newLineReader(program.Interruptible(sending, a.stdin), wire.MaxRecord))
	l.close()
	stopProgress()

	t := l.snapshot()
	if err := cause(ctx, t, err); err != nil {
		if a.json {
			if printErr := a.printPartial(t); printErr != nil {
				err = fmt.Errorf("%w; printing the result failed: %w", err, printErr)
			}
		}
		return &partialError{err: err, tally: t}
	}
	if err := a.printSpans(l); err != nil {
		return fmt.Errorf("all %d lines are stored%s, but printing the offsets failed: %w", t.stored, t.where(), err)
	}
	if progress.IsTerminal(a.stderr) {
		took := time.Since(started)
		fmt.Fprintf(a.stderr, "%d records (%d bytes) in %v, %.0f records/s\n",
			t.stored, t.bytes, took.Round(time.Millisecond), float64(t.stored)/took.Seconds())
	}
	return nil
}

// newLineAppender finds the partitions for the lines.
func newLineAppender(ctx context.Context, c *client.Client, to *selection, o lineOptions) (*lineAppender, error) {
	topic, partitions, err := to.partitions(ctx, c)
	if err != nil {
		return nil, err
	}
	l := &lineAppender{
		to: to, separator: []byte(o.separator), producers: map[*client.Partition]*client.Producer{},
		options: client.ProducerOptions{MaxBytes: o.batchBytes, StopOnError: true, Idempotent: o.idempotent},
	}
	keyless := partitions[0]
	if len(partitions) > 1 {
		keyless = topic.PartitionFor(nil)
	}
	l.partitionFor = func(key []byte) *client.Partition {
		if l.each == nil || key == nil {
			return keyless
		}
		return topic.PartitionFor(key)
	}
	l.tally.at = to.placeOf(keyless, len(partitions) > 1)
	if len(partitions) > 1 && o.separator != "" {
		l.options.MaxBuffered = max(1, maxBuffered/len(partitions))
		l.options.Linger = lineLinger
		l.each, l.early = map[*client.Partition]*tally{}, map[uint64]lineResult{}
		l.tally.several, l.tally.at = true, place{json: string(appendJSONField(nil, "topic", []byte(topic.Name()))) + ","}
	}
	return l, nil
}

// partialError is the error if not all lines of the input are stored.
type partialError struct {
	err   error
	tally tally
}

func (e *partialError) Error() string { return e.err.Error() }
func (e *partialError) Unwrap() error { return e.err }

// cause returns why not all lines are stored, or nil if they are. err is the error that ended the sending.
func cause(ctx context.Context, t tally, err error) error {
	switch {
	case t.failedLine > 0:
		// The first failure caused the later ones, and err.
		return fmt.Errorf("line %d: %w", t.failedLine, t.failure)
	case ctx.Err() != nil && err != nil:
		return errors.New("interrupted")
	case errors.Is(err, bufio.ErrTooLong):
		return fmt.Errorf("line %d is too long: the largest record has %d bytes", t.answered+1, wire.MaxRecord)
	case err != nil:
		return fmt.Errorf("line %d: %w", t.answered+1, err)
	}
	return nil
}

// send sends lines until the input ends or a line fails.
func (l *lineAppender) send(ctx context.Context, r lineReader) error {
	for number := uint64(1); ; number++ {
		line, size, err := r.next()
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		rec := client.Record{Value: line}
		if len(l.separator) > 0 {
			if key, value, found := bytes.Cut(line, l.separator); found {
				rec.Key, rec.Value = key, value
			}
		}
		partition := l.partitionFor(rec.Key)
		producer := l.producers[partition]
		if producer == nil {
			if producer, err = partition.Producer(l.options); err != nil {
				return err
			}
			l.producers[partition] = producer
		}
		err = producer.Send(ctx, rec, func(offset uint64, err error) { l.done(number, partition, lineResult{offset, size, err}) })
		if err != nil {
			return err
		}
		if l.each != nil && number%flushInterval == 0 {
			for _, p := range l.producers {
				_ = p.Flush(ctx) // fails only with ctx, which the next Send reports
			}
		}
	}
}

// done counts the result of a line. The results of the lines of a partition arrive in their order.
func (l *lineAppender) done(line uint64, of *client.Partition, r lineResult) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r.err != nil {
		l.stop()
	}
	if l.each == nil {
		l.tally.add(r.offset, r.size, r.err)
		return
	}
	t := l.each[of]
	if t == nil {
		t = &tally{at: l.to.placeOf(of, true)}
		l.each[of] = t
	}
	t.add(r.offset, r.size, r.err)
	if line != l.tally.answered+1 {
		l.early[line] = r
		return
	}
	for ok := true; ok; r, ok = l.early[line] {
		l.tally.add(r.offset, r.size, r.err)
		delete(l.early, line)
		line++
	}
}

// close waits until each line has succeeded or failed, and ends the producers.
func (l *lineAppender) close() {
	for _, p := range l.producers {
		_ = p.Close() // never fails
	}
}

func (l *lineAppender) snapshot() tally {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.tally
}
