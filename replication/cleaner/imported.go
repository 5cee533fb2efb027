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

// Imported records were old when they were appended. So they also expire by their timestamps, as in Kafka.

// maxImportedPause is the longest time, in milliseconds, between two looks at a partition's imported records. It is Kafka's
// log.retention.check.interval.ms.
const maxImportedPause = 5 * 60_000

// unlessImporting suspends a limit until the import is finished. Until then, the source decides which records expire.
func unlessImporting(p *catalog.Policy, limit int64) int64 {
	if planted.Bug("retention while importing") {
		return limit
	}
	if p.Importing {
		return -1
	}
	return limit
}

// tombstoneMillis returns the delete.retention.ms of a partition. Until its import is finished, all tombstones stay, because no group reads
// them here yet.
func tombstoneMillis(p *catalog.Policy) int64 {
	if planted.Bug("tombstone goes while importing") {
		return p.DeleteRetentionMillis
	}
	if p.Importing {
		return math.MaxInt64
	}
	return p.DeleteRetentionMillis
}

// importedExpired reports whether an object has only imported records, whose timestamps are older than age.
func importedExpired(o *catalog.Object, p *catalog.Policy, now, age int64) bool {
	imported := p.ImportEnd > 0 && o.GlobalEnd <= p.ImportEnd
	return imported && age >= 0 && o.MaxTime >= 0 && o.MaxTime < now-age
}

// expireImported finds the new starts of partitions whose imported records in the log are too old.
func (e *expiry) expireImported(now int64) error {
	if planted.Bug("timestamps ignored") {
		return nil
	}
	maps.DeleteFunc(e.imported, func(number uint32, _ int64) bool { return isDeleted(e.catalog, number) })
	for _, number := range e.catalog.Imported() {
		if now < e.imported[number] {
			continue
		}
		p, _, _ := e.catalog.Policy(number)
		age := e.millis(&p)
		u, err := e.catalog.Usage(number)
		if age < 0 || err != nil {
			continue
		}
		local := localUsage(e.catalog, number, u)
		if e.whole && local.Start > u.Start { // the objects expire first
			continue
		}
		start, rest, err := e.startForImported(number, local, &p, now-age)
		if err != nil {
			return err
		}
		e.starts[number], e.imported[number] = max(e.starts[number], start), now+min(age/32, maxImportedPause)
		if !rest && !p.Importing {
			e.imported[number] = math.MaxInt64
		}
	}
	return nil
}

// startForImported returns the offset after the first imported batches of a partition whose timestamps are less than oldest. u has
// the local records. rest reports that imported batches remain. A batch without a timestamp expires only with a later one.
func (e *expiry) startForImported(number uint32, u catalog.Usage, p *catalog.Policy, oldest int64) (start uint64, rest bool, err error) {
	reader, end := partition.Reader{Log: e.log, Catalog: e.catalog}, u.End
	if !p.Importing {
		if end, err = reader.OffsetAt(number, p.ImportEnd, u.Start, u.End); err != nil {
			return 0, false, err
		}
	}
	if planted.Bug("import end ignored") {
		end = u.End
	}
	young, found, err := e.log.FindTimeInPartition(number, u.Start, oldest)
	if err != nil {
		return 0, false, err
	}
	start = end
	if found {
		start = min(young, end)
	}
	start, err = e.endOfStamped(number, u.Start, start)
	return start, start < end, err
}

// endOfStamped returns the offset after a partition's last batch with a timestamp, from offset low to high, or else low.
func (e *expiry) endOfStamped(number uint32, low, high uint64) (uint64, error) {
	end := high
	for probe := high - 1; low < high; probe = low + (high-low)/2 { // mostly, the last batch has one
		stamped, err := e.hasStamped(number, probe, end)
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

// hasStamped reports whether a partition is known to have a batch with a timestamp between two offsets.
func (e *expiry) hasStamped(number uint32, from, end uint64) (bool, error) {
	at, found, err := e.log.FindTimeInPartition(number, from, 0)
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
	header, err := lease.Append(nil, batches[0].Body[:batch.HeaderSize]) // a copy, because reading the mapped file can fail
	if err != nil {
		return false, err
	}
	return batch.MaxTimestamp(header) >= 0, nil
}
