// Package storage is a durable, append-only log of records in a directory. Records are read by offset from
// memory-mapped files and verified by checksums. After a crash, the log recovers by itself. Start with [Open],
// [Log.Append] and [Log.Read]:
//
//	log, err := storage.Open("data", storage.Options{})
//	first, err := log.Append(storage.Record{Key: []byte("k"), Value: []byte("v")})
//	record, lease, err := log.Read(first)
//	use(record.Value) // points into the mapped file
//	lease.Release()
//	err = log.Close()
//
// # Concepts
//
// The log is a sequence of entries. An [Entry] is the unit of checksums and of replication: like a Raft entry it has an
// index and a term, and it holds either Kafka record batches or a control message. Its chain hash covers the entry and
// all earlier ones, so equal chain hashes mean equal logs. A log position ([Position]) is a point between two entries,
// whereas a file position is a number of bytes.
//
// Entries are stored in segment files. The active segment receives appends. When it is full, it is sealed: synced and
// closed with a footer. A cleaned segment is one that [Log.Clean] has rewritten without some of its records, and the
// cleaned end is the log position after the newest cleaned segment. No entry is missing after the cleaned end.
//
// Three kinds of caches locate data, and all can be rebuilt from the segments. A segment's sparse index has a point
// every few KiB, which maps an offset, an entry index and a timestamp to a file position. Its partition index has a row
// for each batch, sorted by partition and offset. A summary covers many segments, and has a posting for each pair of a
// partition and a segment that holds batches of that partition.
//
// The state file records where the log begins, the caller's [State], and the durable index: an entry index up to which
// the log is known to have been synced. Recovery uses the durable index to tell damage from a torn write.
//
// # Appending
//
// [Log.Append] returns when its records are durable, all or none. Concurrent calls share an fdatasync. A [SyncPolicy]
// trades durability for speed. [Log.AppendAsync] does not wait, so that one goroutine can have thousands of appends in
// flight. [Log.AppendBatch] takes an encoded batch. [Log.AppendEntries] takes entries that already have an index and a
// term, from a replication protocol.
//
// If the disk is full, an append fails and leaves the log unchanged ([IsFull]). After any other failed write or sync,
// all appends fail until the log is opened again, because the state of the disk is unknown ([ErrFailed]).
//
// # Reading
//
// [Log.Read] returns a record in mapped memory, which stays valid until its lease is released. [Log.ReadInto] copies
// it. [Log.Iterate] reads from an offset on and can wait for new records. [Log.OffsetForTime] finds an offset by
// timestamp. [Log.ReadEntries] returns whole entries. Readers take no lock and never wait for an append.
//
// A server can store the records of many partitions in one log. [Log.ReadPartition] reads one of them. All other
// methods read the whole log, and their offsets are global: they number the records of all partitions together.
//
// All returned bytes have been verified; FORMAT.md says when, and what it costs. Damage is reported as a
// [*CorruptionError]. If the disk fails while this package accesses a mapping, that is reported as a [*FaultError].
//
// # Removing
//
// A log consists of segment files. [Log.TruncatePrefix], [Options.RetentionBytes] and [Options.RetentionAge] remove the
// oldest segments. [Log.Clean] removes single batches and records from old segments. [Log.TruncateSuffix] removes the
// newest entries, and [Log.Reset] all entries. Leases stay valid.
//
// # Checking and repairing
//
// After a clean close, [Open] checks no entries; after a crash, it checks the last ones, which may be incomplete.
// [Log.Verify] checks the whole log while it is in use. Package inspect checks the files of a log that is not open, and
// explains the damage.
//
// A replica can repair its log with entries of another replica: [Log.Damaged] returns which entries it needs, and
// [Log.Repair] replaces the damaged ones. [Log.ReadStored] and [Log.Extend] copy a log from which records were removed.
// FORMAT.md describes the files byte by byte, and how recovery distinguishes damage from a torn write.
package storage
