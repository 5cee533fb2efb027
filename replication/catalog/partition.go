package catalog

import "slices"

// Usage holds the offsets and the cumulative size of a partition.
type Usage struct {
	Start uint64 // log start offset; at most End
	End   uint64 // offset of the next record
	Bytes uint64 // length of all batches that were ever appended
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
}

// views is a bit set that says in which states of the catalog a partition exists: the committed state that readers see,
// or the state that includes uncommitted log entries. Lookups take it as a filter.
type views uint8

// The states of the catalog in which a partition can exist.
const (
	inCommitted views = 1 << iota // the partition exists in the committed state, which readers see
	inPending                     // it was created by an entry that is not committed yet
	inLatest                      // it exists after all uncommitted entries, and after the leader's proposed topic change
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
		partitions [pagePartitions]partition
		starts     [pagePartitions]uint64
		names      [pagePartitions]uint32 // position of the topic's name in topicIndex.names
		firsts     [pagePartitions]uint32 // number of the topic's first partition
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

// start returns a pointer to the committed log start offset of an existing partition.
func (s partitions) start(number uint32) *uint64 {
	// s has three levels, like a page table: the block, the page in that block, and the slot in that page.
	return &s[number/blockPartitions][number/pagePartitions%blockPages].starts[number%pagePartitions]
}

// namePosition returns a pointer to the field that says where the partition's topic name is in topicIndex.names. The
// partition must exist. The field is 0 until the topic is inserted.
func (s partitions) namePosition(number uint32) *uint32 {
	// The array has three levels: a block has 256 pages, and a page has 16 partitions.
	return &s[number/blockPartitions][number/pagePartitions%blockPages].names[number%pagePartitions]
}

// firstOfTopic returns a pointer to the field that identifies the topic of an existing partition. A topic is identified
// by the number of its first partition.
func (s partitions) firstOfTopic(number uint32) *uint32 {
	// s has three levels, like a page table: the block, the page in that block, and the slot in that page.
	return &s[number/blockPartitions][number/pagePartitions%blockPages].firsts[number%pagePartitions]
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
// s is a sparse array with three levels: it holds blocks, which hold pages, which hold partitions. create allocates the
// block and the page if necessary.
func (s *partitions) create(number uint32, u Usage) {
	at := int(number / blockPartitions)
	if at >= len(*s) {
		*s = append(*s, make([]*block, at+1-len(*s))...)
	}
	if (*s)[at] == nil {
		(*s)[at] = &block{}
	}
	p := &(*s)[at][number/pagePartitions%blockPages]
	if *p == nil {
		*p = &page{}
	}
	at = int(number % pagePartitions)
	(*p).partitions[at] = partition{committed: appended{u.End, u.Bytes}, latestEndOffset: u.End, exists: inPending | inLatest}
	(*p).starts[at], (*p).names[at] = u.Start, 0
}

// publish makes a partition visible to readers when its creation is committed.
func (s partitions) publish(number uint32) {
	p := s.get(number, inPending)
	// exists is a set of flags. Replace "created, but not committed yet" with "committed".
	p.exists = p.exists&^inPending | inCommitted
}

// setInLatest sets or clears a known partition's flag inLatest, which says that it will exist once all pending changes
// are committed. Readers are not affected, because they check the flag inCommitted.
func (s partitions) setInLatest(number uint32, exists bool) {
	p := s.get(number, inCommitted|inPending)
	p.exists &^= inLatest
	if exists {
		p.exists |= inLatest
	}
}

// remove removes a partition from s, a sparse array with three levels: s points to blocks, a block points to pages, and
// a page holds partitions. If the partition's page or block becomes empty, remove frees it.
func (s partitions) remove(number uint32) {
	b := s[number/blockPartitions]
	p := &b[number/pagePartitions%blockPages]
	(*p).partitions[number%pagePartitions].exists = 0
	if !slices.ContainsFunc((*p).partitions[:], func(p partition) bool { return p.exists != 0 }) {
		*p = nil
		if *b == (block{}) {
			s[number/blockPartitions] = nil
		}
	}
}
