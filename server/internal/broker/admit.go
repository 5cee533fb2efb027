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
	// maxListedRecords limits how many invalid records the errors of one append list individually. Beyond the limit,
	// the error of a batch still lists one record.
	maxListedRecords = 1000
	// listedMemory is the memory, in bytes, needed to report one invalid record in an error and in the response.
	listedMemory = 300
)

// batchChecks is the state that validation carries from one batch of an append to the next.
type batchChecks struct {
	// seen holds the partitions of the earlier batches, to detect a second batch for the same partition.
	seen map[uint32]bool
	// listed is the number of invalid records that the errors of the earlier batches list.
	listed int
}

// admit validates one batch of a produce request, and sets b.Err if the batch is invalid. In an atomic request, an
// invalid batch also fails the whole request, through a.Err. If a.Independent is set, the other batches continue.
func (c *Caller) admit(a *Append, b *Batch, earlier *batchChecks) {
	if b.Err == nil {
		// The errors of a request may list only maxListedRecords invalid records in total.
		b.Err = c.checkBatch(a, b, maxListedRecords-earlier.listed)
	}
	if b.Err != nil && a.Imported {
		b.Err = c.describeImported(b)
	}
	if b.Err == nil && a.Independent && a.stubs == nil { // stubs can come from several requests
		if earlier.seen[b.To.number] {
			b.Err = errTwoBatches
		}
		earlier.seen[b.To.number] = true
	}
	if b.Err == nil {
		b.Err = c.broker.holdBatchStorage(a, b)
	}
	if b.Err != nil {
		c.refuseBatch(a, b, earlier)
	}
}

// refuseBatch reports a batch that has failed validation with b.Err. It fails the whole produce request if the request
// is atomic, and otherwise drops only this batch.
func (c *Caller) refuseBatch(a *Append, b *Batch, earlier *batchChecks) {
	c.broker.noteRefusal(c.Meter.Owner(), &b.To, b.Err)
	if !a.Independent {
		a.Err = b.Err
		return
	}
	// The error, with the invalid records that it lists, needs memory until the response is sent.
	b.Body = nil
	a.ResponseBytes += AppendOverhead + errcode.MaxMessage
	if invalid, ok := errors.AsType[*batch.RecordsError](b.Err); ok {
		earlier.listed += len(invalid.Records)
		a.ResponseBytes += len(invalid.Records) * listedMemory
	}
}

var errTwoBatches = errcode.New(errcode.InvalidRequest, "the request has two batches for this partition")

// checkBatch checks that the caller may write a batch, and validates it against the settings of its topic. The error
// lists at most maxInvalid invalid records. checkBatch also fills in the fields of b that the response needs.
func (c *Caller) checkBatch(a *Append, b *Batch, maxInvalid int) error {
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
		// A batch that is imported from Kafka may predate the topic's settings, so it gets more lenient ones.
		policy = importPolicy
	case policy.Importing:
		return errImporting
	case a.stubs != nil:
		return nil
	}
	if err := c.checkBatchBody(a, b, &policy, maxInvalid); err != nil {
		return err
	}
	if schemas := c.newSchemaValidator(number, &policy); schemas != nil {
		err = schemas.checkBatch(b.Body)
		c.caughtUp = schemas.caughtUp
	}
	return err
}

// checkBatchBody validates the size, the checksum and the records of a produced batch against its topic's settings, and
// stores the batch's greatest timestamp in b. The error lists at most maxInvalid invalid records.
func (c *Caller) checkBatchBody(a *Append, b *Batch, policy *catalog.Policy, maxInvalid int) (err error) {
	if err := checkMessageSize(len(b.Body), min(policy.MaxMessageBytes, LargestBatch)); err != nil {
		return err
	}
	if got := batch.Checksum(b.Body); got != b.Checksum {
		return errcode.New(errcode.Checksum, "append batch: checksum is %#x, not %#x", got, b.Checksum)
	}
	// Validation decompresses the batch, so reserve the memory for that first.
	if err := c.Meter.ReserveBatch(batch.DecompressedSize(b.Body, storage.MaxDecompressedBytes)); err != nil {
		return err
	}
	rules := rulesOf(policy, c.broker.Scheduler.Now().UnixMilli())
	rules.Lenient = a.Lenient || a.Imported
	rules.Imported = a.Imported
	rules.Transactional = a.transactional
	rules.MaxListed = maxInvalid
	// Admit validates the records. It may rewrite the batch's header, and then updates the checksum.
	f := batch.Framed{Body: b.Body, Checksum: b.Checksum}
	if b.MaxTimestamp, err = f.Admit(rules); err != nil {
		return c.broker.Error(fmt.Errorf("append batch: %w", err))
	}
	b.Checksum = f.Checksum
	b.LogAppendTime = policy.LogAppendTime
	return nil
}

// policy returns the effective topic settings and the log start offset of a partition, or the default settings if the
// partition does not exist.
func (b *Broker) policy(partition uint32) (p catalog.Policy, start uint64) {
	p, start, exists := b.catalog.Policy(partition)
	if !exists {
		return b.catalog.Defaults(), 0 // the core refuses the append
	}
	return p, start
}

// rulesOf converts a topic's settings to the rules for validating a batch that arrives at now, in Unix milliseconds.
func rulesOf(p *catalog.Policy, now int64) batch.Rules {
	rules := batch.NoRules(storage.MaxDecompressedBytes)
	rules.KeyRequired = p.Compact
	rules.MaxCompressedRecord = int(p.MaxDecompressedMessageBytes)
	if p.LogAppendTime {
		rules.AppendTime = now
		return rules
	}
	rules.Earliest = now - p.TimestampBeforeMillis
	rules.Latest = now + min(p.TimestampAfterMillis, math.MaxInt64-now) // the sum must not overflow
	return rules
}

// checkMessageSize enforces max.message.bytes: it returns an error if a batch with a body of size bytes exceeds limit.
func checkMessageSize(size int, limit int64) error {
	length := int64(size + batch.FrameSize)
	switch {
	case length <= limit:
		return nil
	case limit == LargestBatch:
		return errcode.New(errcode.TooLarge,
			"record too large: its batch has %d bytes, but no topic accepts more than %d", length, limit)
	}
	return errcode.New(errcode.TooLarge,
		"record too large: its batch has %d bytes, but max.message.bytes of the topic is %d", length, limit)
}

// checkRecord checks that a record satisfies the topic's size limit and its demands for keys and schemas. The
// server assigns the record's timestamp, so the timestamp limits do not apply.
func (r *RecordBuffer) checkRecord(rec *batch.Record, size int) error {
	if r.keyRequired && rec.Key == nil {
		return errNoKey
	}
	if r.schemas != nil {
		if err := r.schemas.checkRecord(rec.Key, rec.Value); err != nil {
			return err
		}
	}
	// Computing the exact batch size is unnecessary if the record is clearly small enough, or if the topic has the
	// largest possible limit, which the replication layer enforces anyway.
	if r.maxMessageBytes >= LargestBatch || int64(size+maxRecordOverhead) <= r.maxMessageBytes {
		return nil
	}
	return checkMessageSize(batch.Size([]batch.Record{*rec}, 0), r.maxMessageBytes)
}

var errNoKey = errcode.New(errcode.NoKey, "append record: %w", batch.ErrNoKey)

// refusals counts the batches that were refused because of their contents or a quota.
type refusals struct {
	count    atomic.Uint64
	loggedAt atomic.Int64 // Unix time in seconds
	// bucketLoggedAt is the same for the failures of the bucket.
	bucketLoggedAt atomic.Int64
}

// contentErrorKinds lists the kinds of append errors that are caused by what the producer sent, not by the server.
var contentErrorKinds = []errcode.Kind{
	errcode.InvalidRequest, errcode.InvalidRecord, errcode.Importing, errcode.NoKey, errcode.InvalidTimestamp,
	errcode.Checksum, errcode.TooLarge, errcode.QuotaExceeded, errcode.NoSchema,
	errcode.UnknownProducer, errcode.ProducerFenced, errcode.SequenceGap,
}

// noteRefusal counts a failed batch for the metrics. If the batch was refused because of its contents, noteRefusal also
// logs the reason, at most once per second, because most Kafka clients do not show it.
func (b *Broker) noteRefusal(client string, to *PartitionRef, err error) {
	f, ok := errors.AsType[*errcode.Error](err)
	if !ok {
		return
	}
	if !slices.Contains(contentErrorKinds, f.Kind) {
		b.noteFailure(f)
		return
	}
	count := b.refusals.count.Add(1)
	now := time.Now().Unix()
	if b.refusals.loggedAt.Swap(now) == now {
		return
	}
	where := slog.String("topic", to.topic)
	if !to.hasName { // looking up the topic's name could delay the replication layer, whose callbacks call this
		where = slog.Any("partition_number", to.number)
	}
	b.Logger.Warn("refused a batch", "client", client, where, "err", err, "refused_since_start", count)
}
