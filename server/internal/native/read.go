package native

import (
	"slices"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

// snapshotFileMemory is the approximate memory, in bytes, for each file in the response to a snapshot request.
const snapshotFileMemory = 150

// read handles the protocol's original single-record read request, which always reads partition 0.
func (s *session) read(r wire.ReadRequest) error {
	return s.readPartition(wire.PartitionReadRequest{Offset: r.Offset})
}

// readPartition serves a request for a record. The read response cannot express a null value, so it returns an empty
// one instead.
func (s *session) readPartition(r wire.PartitionReadRequest) error {
	rec, lease, err := s.caller.Record(broker.Numbered(r.Partition), r.Offset)
	if err != nil {
		return err
	}
	defer lease.Release()
	m := wire.ReadResponse{Key: rec.Key, Value: rec.Value}
	// The key is always copied into the output buffer, so reserve memory for a long one. A long value is not copied.
	if len(m.Key) > limit.MaxCopy {
		if err := s.Meter.Take(len(m.Key)); err != nil {
			return err
		}
	}
	if s.Out, err = m.AppendHeaderTo(s.Out); err != nil {
		return err
	}
	return s.Send(m.Value)
}

// fetch serves a fetch request when there are enough records, or its time is up.
func (s *session) fetch(m wire.FetchRequest) error {
	f := s.caller.NewFetch(len(m.Partitions), broker.FetchOptions{
		MaxBytes: int(min(m.MaxBytes, wire.MaxFetchData)),
		MinBytes: int(m.MinBytes),
		Wait:     time.Duration(m.WaitMillis) * time.Millisecond,
		InOrder:  m.InOrder,
	})
	defer f.Release()
	for _, p := range m.Partitions {
		f.Partitions = append(f.Partitions, broker.FetchPartition{Ref: broker.Numbered(p.Partition), Offset: p.Offset})
	}
	if err := f.Read(); err != nil {
		return err
	}
	if f.Waits() {
		// Free the request's buffer before the long poll.
		if err := s.releaseInput(); err != nil {
			return err
		}
	}
	if err := f.Finish(); err != nil {
		return err
	}
	return s.sendFetched(f)
}

// sendFetched writes the response to a fetch. It copies short batches into the output buffer, and sends long ones
// straight from the memory-mapped segment.
func (s *session) sendFetched(f *broker.Fetch) error {
	size := 0
	for i := range f.Response {
		header := s.headerOf(&f.Response[i])
		size += header.Size() + f.Response[i].Bytes
	}
	s.TakeBuffer()
	s.Out = wire.AppendFetchHeader(s.Out, len(f.Response), size)
	for i := range f.Response {
		p := &f.Response[i]
		header := s.headerOf(p)
		s.Out = append(header.AppendHeaderTo(s.Out, p.Bytes+len(header.Data)), header.Data...)
		for _, b := range p.Batches {
			if err := s.SendBatch(b.Offset, broker.NoEpoch, b.Checksum, b.Body); err != nil {
				return err
			}
		}
	}
	// A fetch of the whole log has batches of any partition, so each is preceded by its partition and log-wide offset.
	for _, b := range f.LogBatches {
		s.TakeBuffer()
		s.Out = wire.BatchPosition{Partition: b.Partition, GlobalOffset: b.GlobalOffset}.AppendTo(s.Out)
		if err := s.SendBatch(b.Offset, broker.NoEpoch, b.Checksum, b.Body); err != nil {
			return err
		}
	}
	return s.Send(nil) // the batches must be written before the fetch is released
}

// headerOf returns the header of one partition in a fetch response.
func (s *session) headerOf(p *broker.Fetched) wire.FetchedPartition {
	header := wire.FetchedPartition{
		Partition: p.Ref.Number(),
		First:     p.Start,
		End:       p.ReadableEnd,
		Error:     toWireError(p.Err, s.External()),
	}
	// The fetch may have found only removed or hidden records, and stopped at p.Next. A client that gets no batch
	// continues at the end offset, and would miss the records in between. An empty batch makes it continue at p.Next.
	if p.OnlyGap() && p.Next < header.End {
		header.Data = emptyBatchAt(header.Partition, p.Next-1)
	}
	return header
}

// emptyBatchAt encodes a batch without records for a fetch response, which makes the client continue after offset.
func emptyBatchAt(partition uint32, offset uint64) (out []byte) {
	if partition == wire.WholeLog {
		// In a fetch across all partitions, each batch is preceded by its position.
		out = wire.BatchPosition{Partition: wire.WholeLog, GlobalOffset: offset}.AppendTo(nil)
	}
	body := batch.Empty()
	out = batch.AppendFrame(out, offset, batch.Checksum(body), len(body))
	return append(out, body...)
}

func offsetForTime(c *broker.Caller, m wire.OffsetForTimeRequest) (wire.OffsetForTimeResponse, error) {
	offset, _, err := c.OffsetForTime(broker.Numbered(m.Partition), m.Timestamp)
	return wire.OffsetForTimeResponse{Offset: offset}, err
}

// readIndex waits until this node has caught up with the leader, and returns the last stable offset of a partition or
// of the whole log.
func readIndex(c *broker.Caller, m wire.ReadIndexRequest) (wire.ReadIndexResponse, error) {
	const noTimeout = 0
	end, err := c.ReadIndex(noTimeout)
	if err != nil || m.Partition == wire.WholeLog {
		return wire.ReadIndexResponse{End: min(end, c.LastStableOffset())}, err
	}
	bounds, err := c.Bounds(broker.Numbered(m.Partition))
	return wire.ReadIndexResponse{End: bounds.LastStableOffset}, err
}

// snapshot starts a backup, and responds with the list of files that the client can then download. It ends the
// connection's previous backup, if any.
func (s *session) snapshot(wire.SnapshotRequest) (err error) {
	s.endBackup()
	if s.backup, err = s.backups.Start(&s.caller); err != nil {
		return err
	}
	files := s.backup.Files
	if err := s.Meter.Take(len(files) * snapshotFileMemory); err != nil {
		return err
	}
	for part := range slices.Chunk(files, wire.MaxSnapshotFiles) {
		m := wire.SnapshotResponse{End: s.backup.EndOffset(), Files: make([]wire.SnapshotFile, len(part))}
		for i, f := range part {
			m.Files[i] = wire.SnapshotFile{Name: f.Name, Size: uint64(f.Size), ID: f.ID}
		}
		s.Out = m.AppendTo(s.Out)
	}
	return nil
}

// endBackup closes the snapshot of the log's files that this connection's client was downloading as a backup. It does
// nothing if there is none.
func (s *session) endBackup() {
	if s.backup != nil {
		s.backup.Close()
		s.backup = nil
	}
}

// readSnapshot sends a range of a file of the session's backup.
func (s *session) readSnapshot(m wire.SnapshotReadRequest) error {
	p, err := s.backups.Read(&s.caller, s.backup, int(m.File), int64(m.Offset), int64(m.Length))
	if err != nil {
		return err
	}
	defer p.Release()
	s.Out = wire.AppendSnapshotReadHeader(s.Out, int(m.Length))
	if p.File != nil {
		unreadable, err := s.SendFile(p.File, int64(m.Length))
		if unreadable {
			// The disk could not read the file, so request a repair.
			p.Unreadable()
		}
		return err
	}
	// The range is not available as a file. It consists of memory-mapped bytes, followed by p.Rest.
	for part := range slices.Chunk(p.Mapped, limit.MaxCopy) {
		s.Out = p.AppendMapped(s.Out, part)
		if err := s.FlushIfFull(); err != nil {
			return err
		}
	}
	s.Out = append(s.Out, p.Rest...)
	return nil
}
