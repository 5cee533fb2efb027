package server

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// searchTimeout limits how long the server reads a partition to find a record by its timestamp. It reads searchBytes
	// at a time.
	searchTimeout = 5 * time.Second
	searchBytes   = 1 << 20
)

// extent says which records of a partition readers see.
type extent struct {
	catalog.Usage
	// plain is the end of the records whose offsets equal their global offsets. Only partition 0 has such records: they
	// are in entries with a single batch, before the first record of another partition.
	plain uint64
}

// extent returns the extent of a partition. The error wraps [catalog.ErrUnknown] or [catalog.ErrIncomplete].
func (s *service) extent(partition uint32) (extent, error) {
	topics := s.node.Catalog()
	u, err := topics.Usage(partition)
	e := extent{Usage: u}
	if err == nil && partition == 0 {
		e.plain = min(u.End, topics.PlainEnd())
	}
	return e, err
}

// record returns a record of a partition, without its headers, which could take much memory. If compaction has removed it, the error has [wire.CodeRecordNotFound].
func (s *service) record(partition uint32, offset uint64, reserve reserver) (rec storage.Record, lease storage.Lease, err error) {
	e, err := s.extent(partition)
	if err == nil {
		err = e.check(offset)
	}
	if err != nil {
		return rec, lease, err
	}
	if offset < e.plain {
		if rec, lease, err = s.log.ReadReserving(offset, reserve); errors.Is(err, storage.ErrOutOfRange) || errors.Is(err, storage.ErrNoRecord) {
			err = s.removed(partition, offset)
		}
		rec.Headers = nil
		return rec, lease, err
	}
	batches, lease, err := s.log.ReadPartition(nil, partition, offset, e.End, 1)
	if err == nil && (len(batches) == 0 || batches[0].Offset > offset) {
		err = s.removed(partition, offset)
	}
	if err == nil {
		err = reserve(decompressed(batches[0].Body))
	}
	if err == nil {
		rec, err = recordIn(&batches[0], offset)
	}
	if err != nil {
		lease.Release()
		return rec, storage.Lease{}, err
	}
	rec.Headers = nil
	return rec, lease, nil
}

// check returns an error unless readers may read the record at offset.
func (e *extent) check(offset uint64) error {
	if offset < e.Start || offset >= e.End {
		return &storage.OffsetError{Offset: offset, First: e.Start, End: e.End}
	}
	return nil
}

// removed returns the error for a record that the log does not have any more.
func (s *service) removed(partition uint32, offset uint64) error {
	e, err := s.extent(partition) // the start may have moved since the last call
	if err == nil {
		err = e.check(offset)
	}
	return cmp.Or(err, error(noRecord(offset)))
}

func noRecord(offset uint64) *wire.Error {
	return &wire.Error{Code: wire.CodeRecordNotFound, Message: fmt.Sprintf("offset %d has no record: compaction has removed it", offset)}
}

// recordIn returns a record of a batch.
func recordIn(b *storage.PartitionBatch, offset uint64) (rec storage.Record, err error) {
	records, err := batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
	for err == nil {
		at := records.Position()
		next, ok, skipErr := records.Skip()
		if err = skipErr; err == nil && (!ok || next > offset) {
			return rec, noRecord(offset)
		}
		if err == nil && next == offset {
			if err = records.Seek(at); err == nil {
				_, err = records.Next(&rec)
			}
			return rec, err
		}
	}
	return rec, err
}

// trim answers a trim request.
func (c *session) trim(m wire.TrimRequest) error {
	if err := c.permitChange(wire.RightAdmin, m.Partition); err != nil {
		return err
	}
	if err := c.permitOnFullDisk(); err != nil {
		return err
	}
	a := core.NewStarts(0, catalog.Start{Partition: m.Partition, Offset: m.Before})
	err := c.server.node.Append(c.server.aborted, a)
	if errors.Is(err, core.ErrNotLeader) { // the leader has changed since checkLeader
		return c.server.refusal(err, a.Leader)
	}
	if err != nil {
		return err
	}
	e, err := c.server.extent(m.Partition)
	if err == nil {
		c.out = wire.TrimResponse{First: e.Start}.AppendTo(c.out)
	}
	return err
}

// offsetForTime answers an offset for time request.
func (c *session) offsetForTime(m wire.OffsetForTimeRequest) error {
	if err := c.permitPartition(wire.RightDescribe, m.Partition); err != nil {
		return err
	}
	leave, err := c.enter(c.server.limits.scans)
	if err != nil {
		return err
	}
	defer leave()
	offset, err := c.server.offsetForTime(m.Partition, m.Timestamp, c.reserveBatch)
	if err != nil && c.awaitRepair(err) {
		offset, err = c.server.offsetForTime(m.Partition, m.Timestamp, c.reserveBatch)
	}
	if err == nil {
		c.out = wire.OffsetForTimeResponse{Offset: offset}.AppendTo(c.out)
	}
	return err
}

// offsetForTime returns the offset of a partition's first record with a timestamp of at least ms, or its end offset.
func (s *service) offsetForTime(partition uint32, ms int64, reserve reserver) (uint64, error) {
	global, err := s.log.OffsetForTimeReserving(ms, reserve)
	if err != nil || partition == wire.WholeLog {
		return global, err
	}
	e, err := s.extent(partition)
	if err != nil || global < e.plain {
		return max(global, e.Start), err
	}
	// All records of the partition with such a timestamp come after the global offset, or have it.
	offset, found, err := s.log.FindInPartition(partition, global)
	if !found {
		return e.End, err
	}
	offset = max(offset, e.Start)
	var batches []storage.PartitionBatch
	for end := time.Now().Add(s.searchTime); offset < e.End; {
		if s.waits.Err() != nil {
			return 0, errUnavailable
		}
		if time.Now().After(end) {
			return 0, &wire.Error{Message: fmt.Sprintf("search for the first record from %v on: it took too long, "+
				"because many records are older than those before them; it is not before offset %d", time.UnixMilli(ms).UTC(), offset)}
		}
		var lease storage.Lease
		if batches, lease, err = s.log.ReadPartition(batches[:0], partition, offset, e.End, searchBytes); err != nil {
			return 0, err
		}
		if len(batches) == 0 { // compaction has removed the last records
			break
		}
		found, offset, err = findTime(batches, offset, ms, reserve)
		lease.Release()
		if found || err != nil {
			return offset, err
		}
	}
	return e.End, nil
}

// findTime returns the offset of the first record with a timestamp of at least ms, from offset from on, or else the
// offset after the batches.
func findTime(batches []storage.PartitionBatch, from uint64, ms int64, reserve reserver) (found bool, offset uint64, err error) {
	for i := range batches {
		b := &batches[i]
		h, err := batch.ParseHeader(b.Body)
		if err != nil {
			return false, 0, err
		}
		if offset = b.Offset + uint64(h.LastOffsetDelta) + 1; h.MaxTimestamp < ms {
			continue
		}
		if err := reserve(decompressed(b.Body)); err != nil {
			return false, 0, err
		}
		records, err := batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
		for err == nil {
			at, stamp, ok, skipErr := records.SkipTime()
			if err = skipErr; !ok {
				break
			}
			if stamp >= ms && at >= from {
				return true, at, nil
			}
		}
		if err != nil {
			return false, 0, err
		}
	}
	return false, offset, nil
}
