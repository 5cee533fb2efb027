package catalog

import "slices"

// Usage holds the offsets and the cumulative size of a partition.
type Usage struct {
	Start uint64 // log start offset; at most End
	End   uint64 // offset of the next record
	Bytes uint64 // length of all batches that were ever appended; a stub counts as its batch
}

// appended counts all records and bytes that were ever appended to a partition: see [Usage].
type appended struct{ endOffset, bytes uint64 }

// partition holds the end offset and size of one partition, both committed and uncommitted. It takes 32 bytes, so that
// it fits in one CPU cache line.
type partition struct {
	committed       appended // the committed end offset and size, which readers see
	latestEndOffset uint64   // offset of the next record, counting uncommitted batches
	// uncommittedBytes is the size of the uncommitted batches, modulo 2^32. It can wrap only while a node replays its
	// log.
	uncommittedBytes uint32
	// Throughput is measured in numbered periods. period is the last one in which a batch arrived, modulo 2^16.
	period uint16
	exists views // flags: whether the partition exists as of the committed entries, and as of all entries
	hidden views // flags: in which of these states its topic is hidden
}

// existsIn reports whether the partition exists in the given state of the catalog, such as the committed one.
func (p *partition) existsIn(view views) bool { return p.exists&view != 0 }

// views is a bit set that says in which states of the catalog a partition exists: the committed state that readers see,
// or the state that includes uncommitted log entries. Lookups take it as a filter.
type views uint8

// The states of the catalog in which a partition can exist.
const (
	inCommitted views = 1 << iota // the partition exists in the committed state, which readers see
	inPending                     // it was created by an entry that is not committed yet
	inLatest                      // it exists after all uncommitted entries and the leader's proposed change

	inAnyView = inCommitted | inPending // it has been created, and no deletion is committed
)

// Partitions are stored in a sparse array: consecutive numbers share a page, and consecutive pages share a block.
// Numbers are never reused, so a page or block is freed with its last partition.
const (
	pagePartitions  = 16
	blockPages      = 256
	blockPartitions = blockPages * pagePartitions
)

type (
	// page holds partitions with consecutive numbers. Their committed log start offsets are in a separate array,
	// because appends do not use them.
	page struct {
		partitions      [pagePartitions]partition
		starts          [pagePartitions]uint64
		namePositions   [pagePartitions]uint32 // position of the topic's name in topicIndex.names
		firstPartitions [pagePartitions]uint32 // number of the topic's first partition
	}
	block [blockPages]*page
)

// partitions is a sparse array of all partitions, indexed by their cluster-wide numbers.
type partitions []*block

// get looks up a partition in the sparse array, which consists of blocks of pages. It returns nil unless the partition
// exists in the given view, such as the committed state or the latest one.
func (s partitions) get(number uint32, view views) *partition {
	at := int(number / blockPartitions)
	if at >= len(s) || s[at] == nil {
		return nil
	}
	page := s[at][number/pagePartitions%blockPages]
	if page == nil || page.partitions[number%pagePartitions].exists&view == 0 {
		return nil
	}
	return &page.partitions[number%pagePartitions]
}

// pageOf returns the page of the sparse array that holds an existing partition. Pages are grouped into blocks.
func (s partitions) pageOf(number uint32) *page {
	return s[number/blockPartitions][number/pagePartitions%blockPages]
}

// logStartOffset returns a pointer to the committed log start offset of an existing partition.
func (s partitions) logStartOffset(number uint32) *uint64 {
	return &s.pageOf(number).starts[number%pagePartitions]
}

// namePosition returns a pointer to the field that says where the partition's topic name is in topicIndex.names. The
// partition must exist. The field is 0 until the topic is inserted.
func (s partitions) namePosition(number uint32) *uint32 {
	return &s.pageOf(number).namePositions[number%pagePartitions]
}

// firstOfTopic returns a pointer to the field that identifies the topic of an existing partition. A topic is identified
// by the number of its first partition.
func (s partitions) firstOfTopic(number uint32) *uint32 {
	return &s.pageOf(number).firstPartitions[number%pagePartitions]
}

// visit calls f for each existing partition.
func (s partitions) visit(f func(number uint32, p *partition)) {
	// s is a sparse array with three levels: blocks hold pages, and pages hold partitions. Unused ones are nil.
	for b, block := range s {
		if block == nil {
			continue
		}
		for i, page := range block {
			for k := 0; page != nil && k < pagePartitions; k++ {
				if p := &page.partitions[k]; p.exists != 0 {
					f(uint32(b*blockPartitions+i*pagePartitions+k), p)
				}
			}
		}
	}
}

// create adds a partition with the offsets and size in u. Readers do not see it until its creation is committed.
func (s *partitions) create(number uint32, u Usage) {
	page := s.ensurePage(number)
	slot := number % pagePartitions
	page.partitions[slot] = partition{
		committed:       appended{u.End, u.Bytes},
		latestEndOffset: u.End,
		exists:          inPending | inLatest,
	}
	page.starts[slot] = u.Start
	page.namePositions[slot] = 0 // it has no topic yet
}

// ensurePage returns the page of the sparse array in which a partition belongs. It allocates the page, and the block of
// pages around it, if necessary.
func (s *partitions) ensurePage(number uint32) *page {
	blockIndex, pageIndex := int(number/blockPartitions), number/pagePartitions%blockPages
	if blockIndex >= len(*s) {
		*s = append(*s, make([]*block, blockIndex+1-len(*s))...)
	}
	if (*s)[blockIndex] == nil {
		(*s)[blockIndex] = &block{}
	}
	pages := (*s)[blockIndex]
	if pages[pageIndex] == nil {
		pages[pageIndex] = &page{}
	}
	return pages[pageIndex]
}

// publish makes a partition visible to readers when its creation is committed.
func (s partitions) publish(number uint32) {
	p := s.get(number, inPending)
	// exists is a set of flags. Replace "created, but not committed yet" with "committed".
	p.exists = p.exists&^inPending | inCommitted
}

// unmarkDeleted undoes an uncommitted deletion of partitions, so that they exist in the latest state again.
func (s partitions) unmarkDeleted(numbers []uint32) {
	for _, n := range numbers {
		s.get(n, inAnyView).exists |= inLatest
	}
}

// remove removes a partition from s, a sparse array with three levels: s points to blocks, a block points to pages, and
// a page holds partitions. If the partition's page or block becomes empty, remove frees it.
func (s partitions) remove(number uint32) {
	page := s.pageOf(number)
	page.partitions[number%pagePartitions].exists = 0
	if slices.ContainsFunc(page.partitions[:], func(p partition) bool { return p.exists != 0 }) {
		return
	}
	blockIndex, pageIndex := number/blockPartitions, number/pagePartitions%blockPages
	s[blockIndex][pageIndex] = nil
	if *s[blockIndex] == (block{}) {
		s[blockIndex] = nil
	}
}
