package cleaner

import (
	"maps"
	"math"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Retention normally counts from the time of the append. Records imported from Kafka were already old by then, so they
// also expire by their timestamps, as they would have in Kafka.

// maxImportedCheckInterval is the longest time, in milliseconds, between two retention checks of a partition's records
// that were imported from Kafka. It equals Kafka's default log.retention.check.interval.ms.
const maxImportedCheckInterval = 5 * 60_000

// unlessImporting returns a retention limit, or -1 for no limit while the topic is being imported from Kafka. Until the
// import is finished, the source cluster decides which records expire.
func unlessImporting(p *catalog.Policy, limit int64) int64 {
	if planted.Bug("retention while importing") {
		return limit
	}
	if p.Importing {
		return -1
	}
	return limit
}

// tombstoneMillis returns the effective delete.retention.ms of a topic. While the topic is being imported from Kafka,
// all tombstones stay, because no consumer group reads them here yet.
func tombstoneMillis(p *catalog.Policy) int64 {
	if planted.Bug("tombstone goes while importing") {
		return p.DeleteRetentionMillis
	}
	if p.Importing {
		return math.MaxInt64
	}
	return p.DeleteRetentionMillis
}

// importedExpired reports whether a tiered object holds only records that were imported from Kafka, and whose
// timestamps are older than retentionMillis. A negative retention means no limit, and a negative o.MaxTime means no
// timestamps.
func importedExpired(o *catalog.Object, p *catalog.Policy, now, retentionMillis int64) bool {
	// Both ends are offsets counted across all partitions. p.ImportEnd is 0 unless an import was finished.
	imported := p.ImportEnd > 0 && o.GlobalEnd <= p.ImportEnd
	return imported && retentionMillis >= 0 && o.MaxTime >= 0 && o.MaxTime < now-retentionMillis
}

// expireImported applies time-based retention to the local records that were imported from Kafka, going by their
// timestamps. It stores each partition's new log start offset in e.newStarts.
func (e *expiry) expireImported(now int64) error {
	if planted.Bug("timestamps ignored") { // true only in tests that inject this bug
		return nil
	}
	maps.DeleteFunc(e.nextImportedCheck, func(number uint32, _ int64) bool { return isDeleted(e.catalog, number) })
	for _, number := range e.catalog.Imported() {
		if now < e.nextImportedCheck[number] {
			continue
		}
		p, _, _ := e.catalog.Policy(number)
		age := e.millis(&p)
		u, err := e.catalog.Usage(number)
		if age < 0 || err != nil {
			continue // there is no age limit, or the partition is gone
		}
		local := localUsage(e.catalog, number, u)
		if e.includesTiered && local.Start > u.Start { // older records are in tiered storage, and must expire first
			continue
		}
		start, importedRemain, err := e.startForImported(number, local, &p, now-age)
		if err != nil {
			return err
		}
		e.newStarts[number] = max(e.newStarts[number], start)
		// Check again after about 3% of the retention time.
		e.nextImportedCheck[number] = now + min(age/32, maxImportedCheckInterval)
		if !importedRemain && !p.Importing { // no imported record is left, and none will come
			e.nextImportedCheck[number] = never
		}
	}
	return nil
}

// startForImported applies retention by timestamp to the batches that a partition has imported from Kafka. It returns a
// new start offset, before which all batches are older than cutoffMillis, and whether imported batches remain after it.
// u holds the offsets of the partition's local records.
func (e *expiry) startForImported(
	number uint32, u catalog.Usage, p *catalog.Policy, cutoffMillis int64,
) (start uint64, importedRemain bool, err error) {
	importEnd := u.End
	if !p.Importing {
		// Ordinary batches may follow the finished import. Translate its end in the log to an offset in this partition.
		reader := partition.Reader{Log: e.log, Catalog: e.catalog}
		if importEnd, err = reader.OffsetAt(number, p.ImportEnd, u.Start, u.End); err != nil {
			return 0, false, err
		}
	}
	if planted.Bug("import end ignored") { // a deliberate bug, only in test builds
		importEnd = u.End
	}
	firstUnexpired, found, err := e.log.FindTimeInPartition(number, u.Start, cutoffMillis)
	if err != nil {
		return 0, false, err
	}
	start = importEnd
	if found {
		start = min(firstUnexpired, importEnd)
	}
	// A batch without a timestamp expires only together with a later batch that has one.
	start, err = e.endOfTimestamped(number, u.Start, start)
	return start, start < importEnd, err
}

// endOfTimestamped finds a partition's last batch with a timestamp among the offsets [low, high), and returns the
// offset after that batch. It returns low if no batch has a timestamp.
func (e *expiry) endOfTimestamped(number uint32, low, high uint64) (uint64, error) {
	end := high
	// This binary search probes the last offset first, because that batch usually has a timestamp.
	for probe := high - 1; low < high; probe = low + (high-low)/2 {
		stamped, err := e.hasTimestamped(number, probe, end)
		switch {
		case err != nil:
			return 0, err
		case stamped:
			low = probe + 1
		default:
			high = probe
		}
	}
	return low, nil
}

// hasTimestamped reports whether a partition has a batch with a timestamp among the offsets [from, end). If it runs
// into a damaged batch, it reports false.
func (e *expiry) hasTimestamped(number uint32, from, end uint64) (bool, error) {
	const anyTimestamp = 0 // a batch without one has a negative value
	at, found, err := e.log.FindTimeInPartition(number, from, anyTimestamp)
	if err != nil || !found || at >= end {
		return false, err
	}
	// The search also finds a damaged batch, which may have no timestamp, so only the batch itself is proof.
	batches, lease, err := e.log.ReadPartition(nil, number, at, at+1, storage.Limit{})
	defer lease.Release()
	if storage.DamageIn(err) != nil {
		return false, nil // an error would stop the retention of all other partitions, too
	}
	if err != nil || len(batches) == 0 {
		return false, err
	}
	// The batch is in a memory-mapped file. lease.Append copies it, and returns an error if the disk read fails.
	header, err := lease.Append(nil, batches[0].Body[:batch.HeaderSize])
	if err != nil {
		return false, err
	}
	return batch.MaxTimestamp(header) >= 0, nil
}
