package rebuild

import (
	"errors"
	"fmt"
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
	knowsOutcomes     bool              // bestEffortCatalog knows which transactions were aborted

	// The damage that the scan is passing through:
	inDamage     bool           // damaged bytes follow the last intact entry that was read
	damagedBytes int64          // the number of these bytes
	durableIndex uint64         // entries up to this index are known to have been synced
	damagedEntry *storage.Entry // the last damaged entry, if only its batches are damaged; otherwise nil

	// What has been lost so far:
	lostMetadata         bool                  // a lost entry may have changed the metadata
	tornTransactions     []catalog.Transaction // transactions that may have lost entries
	lastLostIndex        map[uint32]uint64     // by partition: the last lost entry with one of its batches
	lastUnknownLostIndex uint64                // the last lost entry whose partitions are unknown
}

// lostTailEntries returns an upper bound for the number of entries that damage has destroyed at the end of the log,
// after the last intact one. It returns 0 if the end is intact.
func (s *salvage) lostTailEntries(lastIntactIndex uint64) uint64 {
	if !s.inDamage {
		return 0
	}
	var fitInDamage, knownSynced uint64
	if s.damagedBytes > 0 {
		fitInDamage = uint64(s.damagedBytes)/minEntryBytes + 1
	}
	if s.durableIndex > lastIntactIndex {
		knownSynced = min(s.durableIndex-lastIntactIndex, maxLostEntries)
	}
	return max(fitInDamage, knownSynced)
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
	if t, exists := s.catalog.Reader().Visible().TopicOf(partition); exists {
		return fmt.Sprintf("topic %s, partition %d", t.Name, slices.Index(t.Partitions, partition))
	}
	return fmt.Sprintf("a deleted topic, partition number %d in the log", partition)
}

// restartCatalog begins an empty reconstruction of the cluster's metadata at log position p. The reconstruction
// tolerates lost entries, and is used if damage makes it impossible to build the exact metadata.
func (s *salvage) restartCatalog(p storage.Position) {
	s.bestEffortCatalog = newCatalog()
	s.bestEffortCatalog.Reset(p)
	s.salvager = catalog.NewSalvager(s.bestEffortCatalog)
	s.knowsOutcomes = false
	s.lostMetadata = false
}

// endDamage is called whenever the scan of the log reaches intact data. If it has just skipped damaged bytes, endDamage
// records what they held. s.End is the position before the damage. The lost entries reach from there to lastIndex, and
// the lost records to just before the log-wide offset nextOffset.
func (s *Source) endDamage(lastIndex, nextOffset uint64) {
	if !s.salvage.inDamage {
		return
	}
	s.salvage.inDamage = false
	s.salvage.damagedBytes = 0
	lostEntries := lastIndex - s.End.Index
	if !s.opts.Salvage || lostEntries == 0 {
		return
	}
	lostRecords := nextOffset > s.End.Offset
	if lostRecords {
		s.Lost = append(s.Lost, Range{s.End.Offset, nextOffset})
	}
	// An entry holds either records or a change of metadata, so a single lost entry with records had no metadata.
	if lostEntries > 1 || !lostRecords {
		s.salvage.lostMetadata = true
	}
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
	// Mark the transactions that may have lost records. If all lost records are in one entry whose list of batches is
	// still readable, the affected partitions are known. Otherwise any partition may be affected.
	e := s.salvage.damagedEntry
	partitionsKnown := e != nil && e.Index == lastIndex && uint64(e.OffsetCount) == recordCount
	if partitionsKnown {
		s.salvage.salvager.MarkOpenTxnsDamaged(e)
		for row := range e.Batches() {
			s.salvage.lastLostIndex[row.Partition] = lastIndex
		}
	} else if recordCount > 0 {
		s.salvage.salvager.MarkOpenTxnsDamaged(nil)
		s.salvage.lastUnknownLostIndex = lastIndex
	}
	// A catalog that starts in the middle of the log counts as incomplete until it reads a snapshot of the metadata.
	const anyNonzeroOffset = 1
	s.catalog.Reset(storage.Position{Index: lastIndex, Offset: anyNonzeroOffset})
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
	if entries := s.salvage.lostTailEntries(s.End.Index); entries > 0 {
		// The end of the log is lost. Skip as many indexes and offsets as it can have held, so that none is used twice.
		s.LostTailOffset = new(s.End.Offset)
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
		s.catalog = s.salvage.bestEffortCatalog
		s.PlaceholderTopics = unnamed
		s.salvage.tornTransactions = s.salvage.salvager.DamagedTransactions()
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
	for _, t := range allTopics(s.catalog) {
		for _, partition := range t.Partitions {
			policy, start, _ := s.catalog.Reader().Policy(partition)
			objects, _ := s.catalog.Reader().Objects().Live(partition) // fails only in a running node's catalog
			localStart, hasBatches := s.firstOffsets[partition]
			// Without local batches, the hole extends to the partition's end offset. But if the end of the log is lost,
			// that offset is useless: the salvage has raised it far enough that no lost offset is used again.
			if !hasBatches && s.LostTailOffset == nil {
				usage, _ := s.catalog.Reader().Usage(partition) // the partition exists
				localStart = usage.End
			}
			if first := max(start, objects.End()); policy.Tiering.Enabled && first < localStart {
				holes = append(holes, catalog.Hole{Partition: partition, First: first, End: localStart})
			}
		}
	}
	return holes
}

// mayHaveLostEnd reports whether damage may have destroyed the last record of a partition that exists.
func (s *Source) mayHaveLostEnd(partition uint32) bool {
	usage, _ := s.catalog.Reader().Usage(partition)
	// Was an entry lost that comes after the partition's last intact batch, and that may have had one of its batches?
	lastLostIndex := max(s.salvage.lastUnknownLostIndex, s.salvage.lastLostIndex[partition])
	lostLaterEntry := lastLostIndex > s.lastEntryIndexes[partition]
	// Even then, nothing is lost if the metadata says that the partition ends with that intact batch.
	return lostLaterEntry && usage.End > s.endOffsets[partition]
}

// mayHaveTieredObjects reports whether the log shows any sign of tiered storage or direct topics. It checks several
// signs, because damage may have destroyed the state file or any entry.
func (s *Source) mayHaveTieredObjects() bool {
	return s.TieredUpTo > 0 || len(s.bundles.last) > 0 ||
		s.catalog.Reader().Objects().Count() > 0 ||
		s.catalog.Reader().AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Enabled })
}
