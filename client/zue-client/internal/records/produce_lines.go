package records

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/wire"
)

// Parsing JSON and encoding it with a schema takes much longer than appending the result. So produce takes the lines
// that have already arrived as a block, parses them on all cores, and then adds them to requests in their order.

const (
	// maxBlockLines limits the lines of a block, and linesPerTask those that one goroutine parses.
	maxBlockLines = 2048
	linesPerTask  = 128
	// maxTaskBytes ends a task once its records have this size, because a schema's defaults can make short lines huge.
	maxTaskBytes = 256 << 10
)

// inputLine is a line of produce's input, with its record once it is parsed.
type inputLine struct {
	text []byte
	size int // including the ending

	parsed       bool
	record       recordtext.Record
	empty        bool // the line has no record
	hasSeparator bool
}

// linesAreJSON reports whether each input line has JSON, rather than the very bytes to store.
func (o *produceOptions) linesAreJSON() bool { return o.json || o.encoding.Value.Subject != "" }

// addLines adds the records of the input's lines to f, until the input ends or a line fails.
func (p *producer) addLines(ctx context.Context, f *filler) error {
	limit := wire.MaxRecord
	if p.options.linesAreJSON() {
		limit = maxJSONLine
	}
	var block []inputLine
	for lines := cli.NewLineReader(f, limit); ctx.Err() == nil; {
		var readErr error
		block, readErr = readBlock(lines, block[:0])
		f.partitions = p.topic.Partitions()
		p.parseAhead(block, f.now)
		for i := 0; i < len(block) && ctx.Err() == nil; i++ {
			f.line++
			if err := p.addLine(ctx, f, &block[i]); err != nil {
				return fmt.Errorf("line %d: %w", f.line, err)
			}
			block[i] = inputLine{} // frees the record
		}
		switch {
		case readErr == io.EOF:
			return nil
		case errors.Is(readErr, bufio.ErrTooLong):
			return fmt.Errorf("line %d: %w", f.line+1, errTooLarge)
		case readErr != nil:
			return fmt.Errorf("line %d: %w", f.line+1, readErr)
		}
	}
	return ctx.Err()
}

// readBlock appends lines to block. It waits only for the first one. An error concerns the line after the result.
func readBlock(lines *cli.LineReader, block []inputLine) ([]inputLine, error) {
	for {
		text, size, err := lines.Next()
		if err != nil {
			return block, err
		}
		block = append(block, inputLine{text: text, size: size})
		if len(block) == maxBlockLines || !lines.HasBuffered() {
			return block, nil
		}
	}
}

// parseAhead parses lines concurrently, if that is worthwhile. A task stops at a line that fails or needs a request to
// the server, and leaves the rest to addLine, so that errors and requests keep the order of the input.
func (p *producer) parseAhead(block []inputLine, now int64) {
	if len(block) < 2 || !p.options.linesAreJSON() && !p.usesSchemas {
		return
	}
	p.parsingAhead = true
	var tasks sync.WaitGroup
	for lines := range slices.Chunk(block, min(linesPerTask, (len(block)+3)/4)) {
		tasks.Go(func() {
			for i, size := 0, 0; i < len(lines) && size < maxTaskBytes; i++ {
				if p.options.parse(&lines[i], now) != nil {
					return
				}
				size += len(lines[i].record.Key) + len(lines[i].record.Value)
			}
		})
	}
	tasks.Wait()
	p.parsingAhead = false
}

// parse sets the record of a line. now is the default timestamp.
func (o *produceOptions) parse(l *inputLine, now int64) (err error) {
	r := &l.record
	r.Partition = recordtext.NoPartition
	r.Record = client.Record{Timestamp: now, Key: o.key, Value: l.text, Headers: o.headers}
	switch {
	case len(l.text) == 0, o.linesAreJSON() && len(bytes.TrimSpace(l.text)) == 0:
		l.empty = true
	case o.json:
		*r, err = o.encoding.ParseJSON(l.text, now)
		r.Headers = append(r.Headers, o.headers...)
	default:
		err = o.parseKeyAndValue(l)
	}
	l.parsed = err == nil
	return err
}

// parseKeyAndValue splits a line at the --key-separator, and encodes the parts that have a schema.
func (o *produceOptions) parseKeyAndValue(l *inputLine) (err error) {
	r := &l.record
	if o.separator != nil {
		if key, value, found := bytes.Cut(l.text, o.separator); found {
			l.hasSeparator = true
			r.Value = value
			if r.Key, err = o.encoding.EncodeKey(key); err != nil {
				return err
			}
		}
	}
	if o.encoding.Value.Subject != "" {
		r.Value, err = o.encoding.EncodeValue(r.Value)
	}
	return err
}

// addLine adds the record of a line to f, and first parses the line if necessary.
func (p *producer) addLine(ctx context.Context, f *filler, l *inputLine) (err error) {
	if !l.parsed {
		err = p.options.parse(l, f.now)
	}
	f.foundSeparator = f.foundSeparator || l.hasSeparator
	if err != nil {
		return err
	}
	if l.empty {
		f.emptyLines++
		return nil
	}
	if p.usesSchemas && f.holdUntil.IsZero() {
		f.holdUntil = time.Now().Add(schemaHoldTime)
	}
	return p.addRecord(ctx, f, &l.record, l.size)
}
