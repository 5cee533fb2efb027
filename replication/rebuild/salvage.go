package rebuild

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// Losses describes what could not be salvaged from a damaged log. A global offset is a record's number across all
// partitions. A checkpoint is a copy of all metadata in the log, which makes up for lost metadata entries before it.
type Losses struct {
	// Lost are the ranges of global offsets in damaged entries. They may include records that had already been removed.
	Lost []Range
	// LostTailOffset is the global offset after which records are lost at the end of the log. Their number is unknown.
	// It is nil if there are none.
	LostTailOffset *uint64
	// Holes are the lost offset ranges of each partition, as far as they are known. A loss at the end of a partition is
	// not listed. Unlike Lost, Holes includes tiered records whose objects are no longer known.
	Holes []catalog.Hole
	// PlaceholderTopics are the topics that the salvage has created for records whose original topic is unknown.
	PlaceholderTopics []string
	// UnknownOutcomes says that the segments that the cleaner has rewritten may have batches of aborted transactions,
	// and no checkpoint says which batches those are.
	UnknownOutcomes bool
	// UnknownChanges says that lost entries may have created, deleted, trimmed or configured topics, and no checkpoint
	// has the result.
	UnknownChanges bool
	// UnknownObjects says that lost entries may have added tiered objects that no checkpoint lists. Holes may then be
	// incomplete.
	UnknownObjects bool
	// InconsistentFiles says that the files may have been copied at different moments, so that records may be missing,
	// and removed ones may be back.
	InconsistentFiles bool
	// CatchingUp says that the node had copied compacted segments from other nodes, but not yet the later entries that
	// overwrite the removed values. Keys may therefore be missing altogether.
	CatchingUp bool
}

// Range is the half-open range of offsets [First, End).
type Range struct{ First, End uint64 }

// salvage is the state of reading a damaged log. The metadata (topics, transactions and so on) is tracked twice:
//   - Source.catalog is exact. It is emptied whenever entries are lost, and becomes complete again at the next
//     checkpoint, which is a copy of all metadata in the log.
//   - The field bestEffortCatalog is a best-effort reconstruction. It is used if no checkpoint follows the damage.
type salvage struct {
	bestEffortCatalog *catalog.Catalog
	salvager          *catalog.Salvager // builds bestEffortCatalog
	inDamage          bool              // damaged bytes follow the last intact entry that was read
	damagedBytes      int64             // the number of these bytes
	durableIndex      uint64            // entries up to this index are known to have been synced

	damagedEntry     *storage.Entry        // the last damaged entry, if only its batches are damaged; otherwise nil
	tornTransactions []catalog.Transaction // transactions that may have lost entries
	knowsOutcomes    bool                  // bestEffortCatalog has taken the list of aborted transactions from the exact catalog

	lostMetadata bool // a lost entry may have changed the metadata
	// lastLostIndex maps a partition to the index of the last lost entry that is known to have had one of its batches.
	// lastUnknownLostIndex is the index of the last lost entry whose partitions are unknown.
	lastLostIndex        map[uint32]uint64
	lastUnknownLostIndex uint64
}

// Bounds for estimating how many entries and records the damaged end of a log can have held. The salvaged log skips
// that many indexes and offsets, so that none is used twice.
const (
	minEntryBytes   = 104                              // the smallest entry: its own header and a batch header
	maxEntryRecords = storage.MaxDecompressedBytes / 7 // an uncompressed record takes at least 7 bytes
	maxLostEntries  = uint64(1 << 40)                  // so that a wrong durable index cannot use up all indexes
)

// PartitionName describes a log-wide partition id for messages, for example as "topic orders, partition 3".
func (s *Source) PartitionName(partition uint32) string {
	if t, exists := s.catalog.Reader().TopicOf(partition); exists {
		return fmt.Sprintf("topic %s, partition %d", t.Name, slices.Index(t.Partitions, partition))
	}
	return fmt.Sprintf("a deleted topic, partition number %d in the log", partition)
}

// startSalvage starts a second, empty catalog (the cluster's metadata) at log position p. This catalog
// tolerates lost entries. It is used if damage makes it impossible to build the exact catalog.
func (s *Source) startSalvage(p storage.Position) {
	s.salvage.bestEffortCatalog = newCatalog()
	s.salvage.bestEffortCatalog.Reset(p)
	// So far, it is unknown which earlier transactions were aborted (knowsOutcomes), and no metadata entry is lost
	// (lostMetadata).
	s.salvage.salvager, s.salvage.knowsOutcomes = catalog.NewSalvager(s.salvage.bestEffortCatalog), false
	s.salvage.lostMetadata = false
}

// endDamage is called whenever the scan of the log reaches intact data. If it has just skipped damaged bytes, endDamage
// records what they held. s.End is the position before the damage. The lost entries reach from there to lastIndex, and
// the lost records to just before the log-wide offset nextOffset.
func (s *Source) endDamage(lastIndex, nextOffset uint64) {
	if !s.salvage.inDamage {
		return
	}
	s.salvage.inDamage, s.salvage.damagedBytes = false, 0
	if !s.o.Salvage || lastIndex == s.End.Index {
		return
	}
	if nextOffset > s.End.Offset {
		s.Lost = append(s.Lost, Range{s.End.Offset, nextOffset})
	}
	// An entry holds either records or a change of metadata (a control entry). So metadata may have been lost, unless
	// exactly one entry is missing and it had records.
	onlyRecords := lastIndex == s.End.Index+1 && nextOffset > s.End.Offset
	s.salvage.lostMetadata = s.salvage.lostMetadata || !onlyRecords
	s.noteLostEntries(lastIndex, nextOffset-s.End.Offset)
}

// noteLostEntries updates the metadata after damage has destroyed the entries up to lastIndex, which held recordCount
// records. The exact metadata, s.catalog, is discarded. The salvager continues with a best-effort reconstruction.
func (s *Source) noteLostEntries(lastIndex, recordCount uint64) {
	if s.catalog.Reader().FullyLoaded() {
		// Copy what the exact metadata knows, including the outcomes of transactions, before it is discarded.
		s.salvage.salvager.CopyTransactionsFrom(s.catalog)
		s.salvage.knowsOutcomes = true
	}
	s.salvage.salvager.NoteLostRecords(recordCount)
	// Tear marks the transactions that may have lost records. If a single entry is lost and its list of batches is
	// still readable, the affected partitions are known. Otherwise any partition may be affected.
	if e := s.salvage.damagedEntry; e != nil && e.Index == lastIndex && uint64(e.OffsetCount) == recordCount {
		s.salvage.salvager.MarkOpenTxnsDamaged(e)
		for row := range e.Batches() {
			s.salvage.lastLostIndex[row.Partition] = lastIndex
		}
	} else if recordCount > 0 {
		s.salvage.salvager.MarkOpenTxnsDamaged(nil)
		s.salvage.lastUnknownLostIndex = lastIndex
	}
	// Offset 1 is a dummy. With 0, the catalog would take this for the start of an empty log. Any other value makes it
	// count as incomplete until it has read the next snapshot of the metadata.
	s.catalog.Reset(storage.Position{Index: lastIndex, Offset: 1})
}

// salvageEntry applies an intact entry of a damaged log to both versions of the metadata: the exact s.catalog, and the
// salvager's best-effort reconstruction. An entry that s.catalog rejects is treated like a lost one.
func (s *Source) salvageEntry(seg *segment, e *storage.Entry) error {
	if seg.cleaned {
		// The metadata is replayed only from after the segments that the cleaner has rewritten.
		return nil
	}
	s.salvage.salvager.Add(e)
	if err := s.catalog.Add(e, e.Offset); errors.Is(err, catalog.ErrNewerFormat) {
		return err
	} else if err != nil {
		s.salvage.lostMetadata = true
		s.noteLostEntries(e.Index, 0)
	}
	s.catalog.Commit(e.Index)
	// Save the format level now, because the state file may be lost, and later damage empties the catalog.
	s.Level = max(s.Level, s.catalog.Reader().Level())
	return nil
}

// finishSalvage runs after a damaged log has been read. It decides where the new log ends and which metadata it gets,
// and fills in s.Losses.
func (s *Source) finishSalvage() {
	if s.salvage.inDamage && (s.salvage.damagedBytes > 0 || s.salvage.durableIndex > s.End.Index) {
		// The end of the log is lost. Skip as many indexes and offsets as it can have held, so that none is used twice.
		end := s.End.Offset
		entries := uint64(s.salvage.damagedBytes)/minEntryBytes + 1
		if s.salvage.durableIndex > s.End.Index {
			entries = max(entries, min(s.salvage.durableIndex-s.End.Index, maxLostEntries))
		}
		s.LostTailOffset = &end
		s.salvage.lostMetadata = true
		s.End.Index += entries
		s.End.Offset += entries * maxEntryRecords
		s.noteLostEntries(s.End.Index, entries*maxEntryRecords)
	}
	if s.isLibraryLog() {
		s.useSingleTopicCatalog() // the log has no topics that could be lost
		return
	}
	unnamed, holes := s.salvage.salvager.Finish(s.End.Index+1, s.endOffsets)
	// The node had moved records to tiered storage, as announced in the entries up to s.TieredUpTo. If the log now ends
	// before that index, some tiered objects may be unknown.
	s.UnknownObjects = s.End.Index < s.TieredUpTo
	if !s.catalog.Reader().FullyLoaded() {
		// Damage has destroyed the exact metadata, so use the best-effort reconstruction. Report what it may lack:
		// which transactions were aborted (Outcomes), changes of topics (Changes), and tiered objects (Objects).
		s.catalog, s.PlaceholderTopics, s.salvage.tornTransactions = s.salvage.bestEffortCatalog, unnamed, s.salvage.salvager.DamagedTransactions()
		s.UnknownOutcomes = s.Transactional && !s.salvage.knowsOutcomes
		s.UnknownChanges = s.salvage.lostMetadata || len(unnamed) > 0
		s.UnknownObjects = s.UnknownObjects || s.UnknownChanges && s.mayHaveTieredObjects()
	}
	// Collect the ranges of offsets whose records are lost.
	s.Holes = append(holes, s.catalog.Reader().Objects().Holes()...)
	if s.UnknownObjects {
		s.Holes = append(s.Holes, s.holesAfterObjects()...)
	}
}

// holesAfterObjects returns, for each tiered partition, the offsets between its last known tiered object and its first
// local batch. Damage may have destroyed the entries that recorded the objects with these offsets.
func (s *Source) holesAfterObjects() (holes []catalog.Hole) {
	for _, t := range s.catalog.Reader().List("", math.MaxInt) {
		for _, n := range t.Partitions {
			policy, start, _ := s.catalog.Reader().Policy(n)
			objects, _ := s.catalog.Reader().Objects().Live(n) // fails only in a running node's catalog
			local, hasBatches := s.firstOffsets[n]
			// Without local batches, the hole extends to the partition's end offset. But if the end of the log is lost,
			// that offset is useless: the salvage has raised it far enough that no lost offset is used again.
			if !hasBatches && s.LostTailOffset == nil {
				usage, _ := s.catalog.Reader().Usage(n) // the partition exists
				local = usage.End
			}
			if first := max(start, objects.End()); policy.Tiering.Enabled && first < local {
				holes = append(holes, catalog.Hole{Partition: n, First: first, End: local})
			}
		}
	}
	return holes
}

// mayHaveLostEnd reports whether damage may have destroyed the last record of a partition that exists.
func (s *Source) mayHaveLostEnd(partition uint32) bool {
	usage, _ := s.catalog.Reader().Usage(partition)
	// Was an entry lost that comes after the partition's last intact batch, and that may have had one of its batches?
	lostLaterEntry := max(s.salvage.lastUnknownLostIndex, s.salvage.lastLostIndex[partition]) > s.lastEntryIndexes[partition]
	// Even then, nothing is lost if the metadata says that the partition ends with that intact batch.
	return lostLaterEntry && usage.End > s.endOffsets[partition]
}

// mayHaveTieredObjects reports whether the log shows any sign of tiered storage. It checks several signs, because
// damage may have destroyed the state file or any entry.
func (s *Source) mayHaveTieredObjects() bool {
	return s.TieredUpTo > 0 ||
		s.catalog.Reader().Objects().Count() > 0 ||
		s.catalog.Reader().AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Enabled })
}
