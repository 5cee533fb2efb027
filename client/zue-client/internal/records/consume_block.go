package records

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/filter"
	"github.com/zue-log/zue/internal/recordtext"
)

// Decoding and filtering a record take much longer than fetching it. So a scan takes the records that have already
// arrived as a block, examines them on several cores, and then visits them in their order.

const (
	// maxBlockRecords limits the records of a block.
	maxBlockRecords = 2048
	// maxExaminers limits the goroutines that examine a block. Each needs a filter of its own.
	maxExaminers = 8
	// maxDecodedAhead limits the bytes of JSON that one such goroutine decodes, because a short record can expand a lot.
	maxDecodedAhead = 1 << 20
)

// scanned is a record that a scan has read.
type scanned struct {
	recordtext.Record
	partition *client.Partition
	global    uint64 // its offset in the whole log

	examined bool // the following fields are set, and so are the record's decoded parts
	filtered bool // --filter has examined it
	wanted   bool
}

// compileFilters returns the filter of [consumer.examineInTurn], which counts all failures, followed by a copy for each
// goroutine of [consumer.examineAhead].
func compileFilters(text string) ([]*filter.Filter, error) {
	filters := make([]*filter.Filter, 1+examiners())
	for i := range filters {
		var err error
		if filters[i], err = filter.Compile(text); err != nil {
			return nil, err
		}
	}
	return filters, nil
}

func examiners() int { return min(runtime.GOMAXPROCS(0), maxExaminers) }

// nextBlockSize returns how many records to collect after a block of n. The size grows gradually, so that a command
// that wants only a few records examines few others.
func (c *consumer) nextBlockSize(n int) int {
	if c.options.filter == nil && len(c.decoder.schemas) == 0 {
		return 1 // there is too little work to share
	}
	return min(2*n, maxBlockRecords)
}

// examineAhead examines records concurrently. A goroutine stops at a record that fails or needs a request to the
// server, and leaves the rest to [consumer.examineInTurn], so that warnings and requests keep the order of the records.
func (c *consumer) examineAhead(ctx context.Context, block []scanned) {
	var tasks sync.WaitGroup
	spare := c.options.spareFilters
	count := examiners()
	if c.options.filter != nil {
		count = len(spare) // GOMAXPROCS may have changed since the filters were compiled
	}
	for records := range slices.Chunk(block, (len(block)+count-1)/count) {
		var f *filter.Filter
		if len(spare) > 0 {
			f, spare = spare[0], spare[1:]
			f.Failures = 0
		}
		tasks.Go(func() {
			for i, size := 0, 0; i < len(records) && size < maxDecodedAhead && ctx.Err() == nil; i++ {
				r := &records[i]
				if c.options.examine(r, c.decoder.decodeCached, f) != nil || f != nil && f.Failures > 0 {
					return
				}
				r.examined = true
				size += len(r.DecodedKey.Or(nil)) + len(r.DecodedValue.Or(nil))
			}
		})
	}
	tasks.Wait()
}

// decodeCached is a [decodeFunc] that changes nothing, and so fails for a schema that is not cached.
func (d *decoder) decodeCached(_ *scanned, _ string, id int32, payload []byte) (*recordtext.Decoded, error) {
	found, cached := d.schemas[recordtext.SchemaChoice{ID: id}]
	if !cached {
		return nil, errors.New("the schema must be looked up")
	}
	decoded := recordtext.DecodePayload(found.Schema, id, payload, maxDecodedBytes)
	return decoded, decoded.Err
}
