package rebuild

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// Losses describes what could not be salvaged from a damaged log.
type Losses struct {
	// Lost are the ranges of global offsets in damaged entries. They may include records that had already been removed.
	Lost []Range
	// LostEnd is the global offset after which records are lost at the end of the log. Their number is unknown. It is
	// nil if there are none.
	LostEnd *uint64
	// Holes are the lost ranges of partitions, as far as they are known. A partition whose last records are lost has
	// none. They include tiered records whose objects are unknown, and these are not in Lost.
	Holes []catalog.Hole
	// Unnamed are new topics with the records of partitions whose topics are unknown.
	Unnamed []string
	// UnknownOutcomes says that transactions may have been aborted in cleaned segments, and no checkpoint says which.
	UnknownOutcomes bool
	// UnknownChanges says that lost entries may have created, deleted, trimmed or configured topics, and no checkpoint
	// has the result.
	UnknownChanges bool
	// UnknownObjects says that lost entries may have recorded objects, and no checkpoint repeats them. Holes may then
	// be incomplete.
	UnknownObjects bool
	// Mixed says that the files may have been copied at different moments, so that records may be missing, and removed
	// ones may be back.
	Mixed bool
	// CatchingUp says that the node had copied compacted segments from other nodes, but not yet the later entries that
	// overwrite the removed values. Keys may therefore be missing altogether.
	CatchingUp bool
}

// Range is the half-open range of offsets [First, End).
type Range struct{ First, End uint64 }

// salvage is the state of reading a damaged log. It tracks the metadata twice. Source.catalog is exact: it is reset
// whenever entries are lost, and becomes complete again at the next checkpoint. guess is a best-effort reconstruction,
// which is used if no checkpoint follows the damage.
type salvage struct {
	guess        *catalog.Catalog
	salvager     *catalog.Salvager
	pending      bool   // there is damage after the last entry
	bytes        int64  // of this damage
	durableIndex uint64 // entries up to this index were durable

	entry    *storage.Entry        // the entry in the last damaged range, or nil
	torn     []catalog.Transaction // transactions that may have lost entries
	outcomes bool                  // the exact catalog was complete at some loss, so earlier aborts are known

	lostControl bool // guess may have missed a control entry
	// lostBatch has the index of the last lost entry that is known to have had a batch of each partition. lostAnyBatch
	// is that of the last lost entry with records of unknown partitions.
	lostBatch    map[uint32]uint64
	lostAnyBatch uint64
}

// Bounds for estimating how many entries and records the damaged end of a log can have held. The salvaged log skips
// that many indexes and offsets, so that none is used twice.
const (
	minEntryBytes   = 104                              // headers of the entry and of its batch
	maxEntryRecords = storage.MaxDecompressedBytes / 7 // of at least 7 bytes each, after decompression
	maxLostEntries  = uint64(1 << 40)                  // so that a wrong durable index cannot use up all indexes
)

// PartitionName describes a log-wide partition id for messages, for example as "topic orders, partition 3".
func (s *Source) PartitionName(partition uint32) string {
	if t, exists := s.catalog.Reader().TopicOf(partition); exists {
		return fmt.Sprintf("topic %s, partition %d", t.Name, slices.Index(t.Partitions, partition))
	}
	return fmt.Sprintf("a deleted topic, partition number %d in the log", partition)
}

// startSalvage restarts the best-effort catalog of a salvage at position p.
func (s *Source) startSalvage(p storage.Position) {
	s.salvage.guess = newCatalog()
	s.salvage.guess.Reset(p)
	s.salvage.salvager, s.salvage.outcomes = catalog.NewSalvager(s.salvage.guess), false
	s.salvage.lostControl = false
}

// endDamage is called whenever reading arrives at a known position: after entry index, with offset as the next global
// offset. If a damaged range precedes that position, it records the entries and records in that range as lost.
func (s *Source) endDamage(index, offset uint64) {
	if !s.salvage.pending {
		return
	}
	s.salvage.pending, s.salvage.bytes = false, 0
	if !s.o.Salvage || index == s.End.Index {
		return
	}
	if offset > s.End.Offset {
		s.Lost = append(s.Lost, Range{s.End.Offset, offset})
	}
	onlyRecords := index == s.End.Index+1 && offset > s.End.Offset // a control entry has no records
	s.salvage.lostControl = s.salvage.lostControl || !onlyRecords
	s.lose(index, offset-s.End.Offset)
}

// lose tells the exact and the best-effort catalog that the entries up to index were destroyed, and how many records
// they held.
func (s *Source) lose(index, records uint64) {
	if s.catalog.Reader().Complete() {
		s.salvage.salvager.Correct(s.catalog)
		s.salvage.outcomes = true
	}
	s.salvage.salvager.Lose(records)
	if e := s.salvage.entry; e != nil && e.Index == index && uint64(e.Span) == records {
		s.salvage.salvager.Tear(e)
		for row := range e.Batches() {
			s.salvage.lostBatch[row.Partition] = index
		}
	} else if records > 0 {
		s.salvage.salvager.Tear(nil)
		s.salvage.lostAnyBatch = index
	}
	s.catalog.Reset(storage.Position{Index: index, Offset: 1}) // incomplete until the next checkpoint
}

// salvageEntry applies an intact entry of a damaged log to the exact and the best-effort catalog. An entry that the
// exact catalog rejects is treated like a lost one.
func (s *Source) salvageEntry(seg *segment, e *storage.Entry) error {
	if seg.cleaned {
		return nil
	}
	s.salvage.salvager.Add(e)
	if err := s.catalog.Add(e, e.Offset); errors.Is(err, catalog.ErrNewerFormat) {
		return err
	} else if err != nil {
		s.salvage.lostControl = true
		s.lose(e.Index, 0)
	}
	s.catalog.Commit(e.Index)
	s.Level = max(s.Level, s.catalog.Reader().Level()) // the state may be lost, and later damage empties the catalog
	return nil
}

// finishSalvage runs after a damaged log has been read. It moves s.End past anything that a damaged tail could have
// held, falls back to the best-effort catalog if the exact one is incomplete, and fills in s.Losses.
func (s *Source) finishSalvage() {
	if s.salvage.pending && (s.salvage.bytes > 0 || s.salvage.durableIndex > s.End.Index) {
		end := s.End.Offset
		entries := uint64(s.salvage.bytes)/minEntryBytes + 1
		if s.salvage.durableIndex > s.End.Index {
			entries = max(entries, min(s.salvage.durableIndex-s.End.Index, maxLostEntries))
		}
		s.LostEnd = &end
		s.salvage.lostControl = true
		s.End.Index += entries
		s.End.Offset += entries * maxEntryRecords
		s.lose(s.End.Index, entries*maxEntryRecords)
	}
	if s.isLibraryLog() {
		s.describeLibrary() // the log has no topics that could be lost
		return
	}
	unnamed, holes := s.salvage.salvager.Finish(s.End.Index+1, s.ends)
	s.UnknownObjects = s.End.Index < s.Tiered
	if !s.catalog.Reader().Complete() {
		s.catalog, s.Unnamed, s.salvage.torn = s.salvage.guess, unnamed, s.salvage.salvager.Torn()
		s.UnknownOutcomes = s.Transactional && !s.salvage.outcomes
		s.UnknownChanges = s.salvage.lostControl || len(unnamed) > 0
		s.UnknownObjects = s.UnknownObjects || s.UnknownChanges && s.mayHaveObjects()
	}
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
			local, hasBatches := s.firsts[n]
			if !hasBatches && s.LostEnd == nil { // otherwise the partition's end is far too high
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
	lostLaterEntry := max(s.salvage.lostAnyBatch, s.salvage.lostBatch[partition]) > s.lastEntries[partition]
	// A later checkpoint can prove that the partition has lost nothing.
	return lostLaterEntry && usage.End > s.ends[partition]
}

// mayHaveObjects reports whether the log shows any sign of tiered storage. It checks several signs, because damage may
// have destroyed the state file or any entry.
func (s *Source) mayHaveObjects() bool {
	return s.Tiered > 0 ||
		s.catalog.Reader().Objects().Count() > 0 ||
		s.catalog.Reader().AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Enabled })
}
