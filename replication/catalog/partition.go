package catalog

import "slices"

// Usage holds the offsets and the cumulative size of a partition.
type Usage struct {
	Start uint64 // log start offset; at most End
	End   uint64 // offset of the next record
	Bytes uint64 // length of all batches that were ever appended
}

// appended counts all records and bytes that were ever appended to a partition: see [Usage].
type appended struct{ end, bytes uint64 }

// partition holds the end offset and size of one partition, both committed and uncommitted. It takes 32 bytes, so that
// it fits in one CPU cache line.
type partition struct {
	applied appended // for readers
	end     uint64   // offset of the next record after all added entries
	// bytes is the length of the added batches that are not committed yet, modulo 2^32: there can be more only while a
	// node reads its log.
	bytes  uint32
	period uint16 // the last period with a batch, modulo 2^16: see load
	exists views
}

// views is a bit set that says in which states of the catalog a partition exists: the committed state that readers see,
// or the state that includes uncommitted log entries. Lookups take it as a filter.
type views uint8

const (
	applied views = 1 << iota // the partition exists in the committed state, which readers see
	pending                   // it was created by an entry that is not committed yet
	added                     // it exists after all added entries, and after the topic change in flight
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
		names      [pagePartitions]uint32 // see namePosition
		firsts     [pagePartitions]uint32 // see firstOfTopic
	}
	block [blockPages]*page
)

// partitions is a sparse array of all partitions, indexed by their cluster-wide numbers.
type partitions []*block

// get returns the partition with this number, or nil unless it exists in one of the states (committed or uncommitted)
// that in selects.
func (s partitions) get(number uint32, in views) *partition {
	at := int(number / blockPartitions)
	if at >= len(s) || s[at] == nil {
		return nil
	}
	page := s[at][number/pagePartitions%blockPages]
	if page == nil || page.partitions[number%pagePartitions].exists&in == 0 {
		return nil
	}
	return &page.partitions[number%pagePartitions]
}

// start returns a pointer to the committed log start offset of an existing partition.
func (s partitions) start(number uint32) *uint64 {
	return &s[number/blockPartitions][number/pagePartitions%blockPages].starts[number%pagePartitions]
}

// namePosition returns a pointer to the position in topicIndex.names of the name of an existing partition's topic.
// The position is 0 until the topic is inserted.
func (s partitions) namePosition(number uint32) *uint32 {
	return &s[number/blockPartitions][number/pagePartitions%blockPages].names[number%pagePartitions]
}

// firstOfTopic returns a pointer to the number of the first partition of the same topic, which identifies that topic.
// The partition must exist.
func (s partitions) firstOfTopic(number uint32) *uint32 {
	return &s[number/blockPartitions][number/pagePartitions%blockPages].firsts[number%pagePartitions]
}

// visit calls f for each existing partition.
func (s partitions) visit(f func(number uint32, p *partition)) {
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

// create adds a partition that readers do not see yet.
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
	(*p).partitions[at] = partition{applied: appended{u.End, u.Bytes}, end: u.End, exists: pending | added}
	(*p).starts[at], (*p).names[at] = u.Start, 0
}

// publish makes a partition visible to readers when its creation is committed.
func (s partitions) publish(number uint32) {
	p := s.get(number, pending)
	p.exists = p.exists&^pending | applied
}

// setAdded marks a known partition as existing or deleted in the uncommitted state. Readers are not affected.
func (s partitions) setAdded(number uint32, exists bool) {
	p := s.get(number, applied|pending)
	p.exists &^= added
	if exists {
		p.exists |= added
	}
}

// remove removes a partition.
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
