package broker

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// maxListed is the number of refused records that the errors of an append name, besides one for each batch.
	maxListed = 1000
	// listedMemory is the memory, in bytes, for such a record in an error and in an answer.
	listedMemory = 300
)

// batchChecks is what admit knows about the earlier batches of an append.
type batchChecks struct {
	seen   map[uint32]bool // their partitions
	listed int             // number of records that their errors name
}

// admit checks the next batch of an append. It sets the error of an invalid one, or else of the whole append.
func (c *Caller) admit(a *Append, b *Batch, earlier *batchChecks) {
	if b.Err == nil {
		b.Err = c.checkBatch(a, b, maxListed-earlier.listed)
	}
	if b.Err != nil && a.Imported {
		b.Err = c.describeImported(b)
	}
	if b.Err == nil && a.Independent {
		if earlier.seen[b.To.number] {
			b.Err = errTwoBatches
		}
		earlier.seen[b.To.number] = true
	}
	if b.Err == nil {
		return
	}
	c.broker.noteRefusal(c.Meter.Owner(), &b.To, b.Err)
	if !a.Independent {
		a.Err = b.Err
		return
	}
	b.Body, a.ResponseBytes = nil, a.ResponseBytes+AppendOverhead+errcode.MaxMessage
	if refused, ok := errors.AsType[*batch.RecordsError](b.Err); ok {
		earlier.listed += len(refused.Records)
		a.ResponseBytes += len(refused.Records) * listedMemory
	}
}

var errTwoBatches = errcode.New(errcode.InvalidRequest, "the request has two batches for this partition")

// checkBatch checks a batch against the settings of its topic. Its error names up to listed records.
func (c *Caller) checkBatch(a *Append, b *Batch, listed int) error {
	if a.Imported && !c.Administrator() {
		return c.CheckAdministrator()
	}
	number, err := c.ResolveOnLeader(api.PermissionWrite, &b.To)
	if err != nil {
		return err
	}
	policy, start := c.broker.policy(number)
	b.Start = start
	switch {
	case b.Malformed != nil:
		return b.Malformed
	case a.Imported && b.EndOffset+b.Gap > catalog.MaxImportOffset:
		return errImportOffset
	case a.Imported:
		policy = importPolicy
	case policy.Importing:
		return errImporting
	}
	if err := checkMessage(len(b.Body), min(policy.MaxMessageBytes, LargestBatch)); err != nil {
		return err
	}
	if got := batch.Checksum(b.Body); got != b.Checksum {
		return errcode.New(errcode.Checksum, "append batch: checksum is %#x, not %#x", got, b.Checksum)
	}
	if err := c.Meter.ReserveBatch(batch.DecompressedSize(b.Body, storage.MaxDecompressedBytes)); err != nil {
		return err
	}
	rules, f := rulesOf(&policy, c.broker.Scheduler.Now().UnixMilli()), batch.Framed{Body: b.Body, Checksum: b.Checksum}
	rules.Lenient, rules.Imported, rules.Transactional, rules.MaxListed = a.Lenient || a.Imported, a.Imported, a.transactional, listed
	if b.MaxTimestamp, err = f.Admit(rules); err != nil {
		return c.broker.Error(fmt.Errorf("append batch: %w", err))
	}
	b.Checksum, b.LogAppendTime = f.Checksum, policy.LogAppendTime
	return nil
}

// policy returns the policy and the start of a partition.
func (b *Broker) policy(partition uint32) (p catalog.Policy, start uint64) {
	p, start, exists := b.catalog.Policy(partition)
	if !exists {
		return b.catalog.Defaults(), 0 // the core refuses the append
	}
	return p, start
}

// rulesOf returns the rules for batches at a time, in milliseconds since 1970.
func rulesOf(p *catalog.Policy, now int64) batch.Rules {
	rules := batch.NoRules(storage.MaxDecompressedBytes)
	rules.KeyRequired, rules.MaxCompressedRecord = p.Compact, int(p.MaxDecompressedMessageBytes)
	if p.LogAppendTime {
		rules.AppendTime = now
		return rules
	}
	rules.Earliest, rules.Latest = now-p.TimestampBeforeMillis, now+min(p.TimestampAfterMillis, math.MaxInt64-now)
	return rules
}

// checkMessage returns an error if a batch whose body has size bytes is longer than limit.
func checkMessage(size int, limit int64) error {
	length := int64(size + batch.FrameSize)
	switch {
	case length <= limit:
		return nil
	case limit == LargestBatch:
		return errcode.New(errcode.TooLarge, "record too large: its batch has %d bytes, but no topic accepts more than %d", length, limit)
	}
	return errcode.New(errcode.TooLarge, "record too large: its batch has %d bytes, but max.message.bytes of the topic is %d", length, limit)
}

// checkRecord checks a record for a run. It gets its timestamp from the server, so the bounds for timestamps do not apply.
func (r *Run) checkRecord(rec *batch.Record, size int) error {
	if r.keyRequired && rec.Key == nil {
		return errNoKey
	}
	if r.maxMessage >= LargestBatch || int64(size+maxRecordOverhead) <= r.maxMessage { // the node checks the limit for records
		return nil
	}
	return checkMessage(batch.Size([]batch.Record{*rec}, 0), r.maxMessage)
}

var errNoKey = errcode.New(errcode.NoKey, "append record: %w", batch.ErrNoKey)

// refusals counts the batches that were refused because of their contents.
type refusals struct {
	count    atomic.Uint64
	loggedAt atomic.Int64 // Unix time in seconds
}

// contentFaults are the kinds of faults that the program of a producer causes.
var contentFaults = []errcode.Kind{
	errcode.InvalidRequest, errcode.InvalidRecord, errcode.Importing, errcode.NoKey, errcode.InvalidTimestamp, errcode.Checksum, errcode.TooLarge,
	errcode.UnknownProducer, errcode.ProducerFenced, errcode.SequenceGap,
}

// noteRefusal counts a batch that has failed. If its contents are the reason, it logs that, because most of Kafka's clients do not
// show it. It logs at most one line per second.
func (b *Broker) noteRefusal(client string, to *PartitionRef, err error) {
	f, isFault := errors.AsType[*errcode.Error](err)
	if !isFault {
		return
	}
	if !slices.Contains(contentFaults, f.Kind) {
		b.noteFailure(f)
		return
	}
	count, now := b.refusals.count.Add(1), time.Now().Unix()
	if b.refusals.loggedAt.Swap(now) == now {
		return
	}
	where := slog.String("topic", to.topic)
	if !to.named { // the node's callbacks must not wait for a search of the name
		where = slog.Any("partition_number", to.number)
	}
	b.Logger.Warn("refused a batch", "client", client, where, "err", err, "refused_since_start", count)
}
