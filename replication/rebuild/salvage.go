package rebuild

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// Losses are records that a damaged log has lost.
type Losses struct {
	// Lost are the ranges of global offsets. Records of them that had been removed before are not lost.
	Lost []Range
	// LostEnd is the global offset after which records are lost at the end of the log. Their number is unknown. It is nil if
	// there are none.
	LostEnd *uint64
	// Holes are the lost ranges of partitions, as far as they are known. A partition whose last records are lost has none.
	// They include tiered records whose objects are unknown, and these are not in Lost.
	Holes []catalog.Hole
	// Unnamed are new topics with the records of partitions whose topics are unknown.
	Unnamed []string
	// UnknownOutcomes says that transactions may have been aborted in cleaned segments, and no checkpoint says which.
	UnknownOutcomes bool
	// UnknownChanges says that lost entries may have created, deleted, trimmed or configured topics, and no checkpoint has the result.
	UnknownChanges bool
	// UnknownObjects says that lost entries may have recorded objects, and no checkpoint repeats them. Holes may then be incomplete.
	UnknownObjects bool
	// Mixed says that the files may have been copied at different moments, so that records may be missing, and removed ones may be back.
	Mixed bool
}

// Range is a range of offsets. End comes after the last one.
type Range struct{ First, End uint64 }

// salvage is the state of reading a damaged log. There are two catalogs. That of Source forgets everything when entries are
// lost, and is complete at the end if a checkpoint follows. The other one guesses.
type salvage struct {
	guess    *catalog.Catalog
	salvager *catalog.Salvager
	pending  bool   // there is damage after the last entry
	bytes    int64  // of this damage
	mark     uint64 // entries up to this index were durable

	entry    *storage.Entry // in the last damaged range, or nil
	torn     []catalog.Transaction
	outcomes bool // the catalog was complete at some loss

	lostControl bool // guess may have missed a control entry
	// lostBatch has the index of the last lost entry that is known to have had a batch of each partition. lostAnyBatch is that of the last
	// lost entry with records of unknown partitions.
	lostBatch    map[uint32]uint64
	lostAnyBatch uint64
}

// Bounds of what the damaged end of a log can have had.
const (
	minEntryBytes   = 104                              // headers of the entry and of its batch
	maxEntryRecords = storage.MaxDecompressedBytes / 7 // of at least 7 bytes each, after decompression
	maxLostEntries  = uint64(1 << 40)                  // so that a wrong mark does not use up all indexes
)

// PartitionName returns the topic and the number of a partition in it, as text.
func (s *Source) PartitionName(partition uint32) string {
	if t, exists := s.catalog.Reader().TopicOf(partition); exists {
		return fmt.Sprintf("topic %s, partition %d", t.Name, slices.Index(t.Partitions, partition))
	}
	return fmt.Sprintf("a deleted topic, partition number %d in the log", partition)
}

func (s *Source) startSalvage(p storage.Position) {
	s.salvage.guess = newCatalog()
	s.salvage.guess.Reset(p)
	s.salvage.salvager, s.salvage.outcomes = catalog.NewSalvager(s.salvage.guess), false
	s.salvage.lostControl = false
}

// reach is called when the log has reached the place after entry index, where the next record has this offset. If there was
// damage before, the records in between are lost.
func (s *Source) reach(index, offset uint64) {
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

// lose tells the catalogs that entries up to this index are lost, with this many records.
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

// salvageEntry adds an entry to the catalogs.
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

// finishSalvage decides where the log ends, and which catalog it has.
func (s *Source) finishSalvage() {
	if s.salvage.pending && (s.salvage.bytes > 0 || s.salvage.mark > s.End.Index) {
		end := s.End.Offset
		entries := uint64(s.salvage.bytes)/minEntryBytes + 1
		if s.salvage.mark > s.End.Index {
			entries = max(entries, min(s.salvage.mark-s.End.Index, maxLostEntries))
		}
		s.LostEnd = &end
		s.salvage.lostControl = true
		s.End.Index += entries
		s.End.Offset += entries * maxEntryRecords
		s.lose(s.End.Index, entries*maxEntryRecords)
	}
	if s.library() {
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

// holesAfterObjects returns the offsets of tiered partitions between the last known object and the first batch in the log.
func (s *Source) holesAfterObjects() (holes []catalog.Hole) {
	for _, t := range s.catalog.Reader().List("", math.MaxInt) {
		for _, n := range t.Partitions {
			policy, start, _ := s.catalog.Reader().Policy(n)
			objects, _ := s.catalog.Reader().Objects().Live(n) // this catalog has no SetDurable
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
	return lostLaterEntry && usage.End > s.ends[partition] // a later checkpoint can prove that the partition has lost nothing
}

// mayHaveObjects reports whether the log shows any sign of tiering. The damage may have hit the state, or any entry.
func (s *Source) mayHaveObjects() bool {
	return s.Tiered > 0 || s.catalog.Reader().Objects().Count() > 0 || s.catalog.Reader().AnyPolicy(func(p catalog.Policy) bool { return p.Tiering.Enabled })
}
