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
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/quota"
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

// Admission validates the batches of one append. It holds neither the [Append] nor the [PartitionSet], which would then
// be allocated on the heap.
type Admission struct {
	caller *Caller
	kind   AppendKind
	// listed is the number of invalid records that the errors of the earlier batches list.
	listed int
}

// NewAdmission returns the admission for batches that are validated here, but appended elsewhere. If transactional is
// set, they may belong to a transaction.
func (b *Broker) NewAdmission(c *Caller, kind AppendKind, transactional bool) Admission {
	if transactional {
		kind = kind.transactional()
	}
	return Admission{caller: c, kind: kind}
}

// admit validates one batch of a produce request, and sets b.Err if the batch is invalid. In an atomic request, an
// invalid batch also fails the whole request. Otherwise, the other batches continue.
func (ad *Admission) admit(a *Append, b *Batch, earlier PartitionSet) {
	if b.Err == nil {
		b.Err = ad.Check(b)
	}
	if b.Err != nil && ad.kind == Import {
		b.Err = ad.describeImported(b)
	}
	if b.Err == nil && ad.kind.independent() && ad.kind != stubs { // stubs can come from several requests
		b.Err = earlier.Add(b)
	}
	if b.Err == nil {
		b.Err = ad.hold(a, b)
	}
	if b.Err != nil {
		ad.Refuse(a, b)
	}
}

// PartitionSet holds the partitions for which a request has valid batches.
type PartitionSet map[uint32]bool

// Add adds the partition of a valid batch, or returns an error if the request has another batch for it.
func (s PartitionSet) Add(b *Batch) error {
	if s[b.To.number] {
		return errTwoBatches
	}
	s[b.To.number] = true
	return nil
}

// Refuse reports a batch that has failed validation with b.Err. It fails the whole produce request if the request
// is atomic, and otherwise drops only this batch.
func (ad *Admission) Refuse(a *Append, b *Batch) {
	c := ad.caller
	c.broker.noteRefusal(c.Meter.Owner(), &b.To, b.Err)
	if !ad.kind.independent() {
		a.Err = b.Err
		return
	}
	// The error, with the invalid records that it lists, needs memory until the response is sent.
	b.Body = nil
	a.ResponseBytes += AppendOverhead + errcode.MaxMessage
	if invalid, ok := errors.AsType[*batch.RecordsError](b.Err); ok {
		ad.listed += len(invalid.Records)
		a.ResponseBytes += len(invalid.Records) * listedMemory
	}
}

var errTwoBatches = errcode.New(errcode.InvalidRequest, "the request has two batches for this partition")

// Check checks that the caller may write a batch, and validates it against the settings of its topic. It also fills in
// the fields of b that the response needs.
func (ad *Admission) Check(b *Batch) error {
	c := ad.caller
	if ad.kind == Import && !c.Administrator() {
		return c.CheckAdministrator()
	}
	number, err := c.ResolveOnLeader(api.PermissionWrite, &b.To)
	if err != nil {
		return err
	}
	policy, start := c.broker.Policy(number)
	b.Start = start
	switch {
	case b.Malformed != nil:
		return b.Malformed
	case ad.kind == Import && b.EndOffset+b.Gap > catalog.MaxImportOffset:
		return errImportOffset
	case ad.kind == Import:
		// A batch that is imported from Kafka may predate the topic's settings, so it gets more lenient ones.
		policy = importPolicy
	case policy.Importing:
		return errImporting
	case ad.kind == stubs:
		return nil
	}
	b.scheduled = isSchedule(c.broker, number, &policy)
	if err := ad.checkBody(b, &policy); err != nil {
		return err
	}
	if schemas := c.newSchemaValidator(number, &policy); schemas != nil {
		err = schemas.checkBatch(b.Body)
		c.caughtUp = schemas.caughtUp
	}
	return err
}

// checkBody validates the size, the checksum and the records of a produced batch against its topic's settings, and
// stores the batch's greatest timestamp in b.
func (ad *Admission) checkBody(b *Batch, policy *catalog.Policy) (err error) {
	c := ad.caller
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
	rules.Lenient = ad.kind.lenient()
	rules.Imported = ad.kind == Import
	rules.Transactional = ad.kind == inTransaction
	rules.MaxListed = maxListedRecords - ad.listed // the limit applies to the whole request
	// This validates the records. It may rewrite the batch's header, and then updates the checksum.
	f := batch.Framed{Body: b.Body, Checksum: b.Checksum}
	if b.MaxTimestamp, err = ad.admitRecords(b, &f, rules); err != nil {
		return c.broker.Error(fmt.Errorf("append batch: %w", err))
	}
	b.Checksum = f.Checksum
	b.LogAppendTime = policy.LogAppendTime
	return nil
}

// Policy returns the effective topic settings and the log start offset of a partition, or the default settings if the
// partition does not exist.
func (b *Broker) Policy(partition uint32) (p catalog.Policy, start uint64) {
	p, start, exists := b.Catalog.Policy(partition)
	if !exists {
		return b.Catalog.Defaults(), 0 // the core refuses the append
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
}

// RefusedBatches returns how many batches were refused because of their contents or a quota.
func (b *Broker) RefusedBatches() uint64 { return b.refusals.count.Load() }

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
		b.Outages.NoteFailure(f)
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

// holdStorage counts n more bytes for each prefix of a partition's topic, or fails if one has reached its quota. The
// caller must release holds in either case.
func (b *Broker) holdStorage(holds *quota.Holds, p *PartitionRef, n int) error {
	if len(b.Users.Quotas().Prefixes()) == 0 {
		return nil // spare the lookup of the name
	}
	return b.Error(b.Storage.Hold(holds, b.TopicName(p), p.number, n))
}

// ReleaseStorage must be called once the batches that have passed [Caller.CheckBatch] are appended or abandoned.
func (c *Caller) ReleaseStorage() { c.holds.Release() }

// holdBatchStorage is holdStorage for a valid batch. It lets an idempotent batch through even beyond the quota, in such
// a way that the batch succeeds only if it is a retry of a stored one.
func (b *Broker) holdBatchStorage(a *Append, in *Batch) error {
	err := b.holdStorage(&a.holds, &in.To, len(in.Body))
	if err == nil {
		return nil
	}
	h, _ := batch.ParseHeader(in.Body) // it was validated
	overQuota := errors.Is(err, errcode.QuotaExceeded) || errors.Is(err, errcode.Overloaded)
	if h.ProducerID < 0 || a.Kind == Import || !overQuota {
		return err
	}
	in.overQuota = err
	in.Conditional, in.EndOffset = true, quota.ImpossibleOffset
	return nil
}

// explainRefusal replaces the errors that holdBatchStorage has provoked with the real reason.
func (b *Batch) explainRefusal(err error) error {
	if b.overQuota != nil && (errors.Is(err, errcode.NotAtEnd) || errors.Is(err, errcode.SequenceGap)) {
		return b.overQuota
	}
	return err
}

// LargestBatch is the length of the longest batch that a client can append, as max.message.bytes counts it.
const LargestBatch = wire.MaxBatchBody + batch.FrameSize

// BuiltinPolicy returns the topic settings that apply if neither the topic nor a server option overrides them.
func BuiltinPolicy() catalog.Policy {
	p := catalog.DefaultPolicy
	p.MaxMessageBytes = LargestBatch
	return p
}
