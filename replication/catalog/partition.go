package catalog

import "slices"

// Usage says which records a partition has.
type Usage struct {
	Start uint64 // offset from which on readers may read; at most End
	End   uint64 // offset of the next record
	Bytes uint64 // length of all batches that were ever appended
}

// appended counts all records and bytes that were ever appended to a partition: see [Usage].
type appended struct{ end, bytes uint64 }

// partition has 32 bytes, so that it is in a single line of the processor's cache.
type partition struct {
	applied appended // for readers
	end     uint64   // offset of the next record after all added entries
	// bytes is the length of the added batches that are not committed yet, modulo 2^32: there can be more only while a
	// node reads its log.
	bytes  uint32
	period uint16 // the last period with a batch, modulo 2^16: see load
	exists views
}

// views is a set of views of the catalog.
type views uint8

const (
	applied views = 1 << iota // what readers see
	pending                   // what entries create that are not committed yet
	added                     // what exists after all added entries, and the change in flight
)

// Partitions with consecutive numbers are in pages, and those in blocks. Numbers are never used again, so pages and
// blocks disappear with their last partition.
const (
	pagePartitions  = 16
	blockPages      = 256
	blockPartitions = blockPages * pagePartitions
)

type (
	// page has the starts separately, because appends do not use them. Readers do not see uncommitted ones.
	page struct {
		partitions [pagePartitions]partition
		starts     [pagePartitions]uint64
		names      [pagePartitions]uint32 // see namePosition
		firsts     [pagePartitions]uint32 // see firstOfTopic
	}
	block [blockPages]*page
)

// partitions has the partitions by number.
type partitions []*block

// get returns a partition if it exists in one of the views. Otherwise it returns nil.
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

// start returns the start of an existing partition.
func (s partitions) start(number uint32) *uint64 {
	return &s[number/blockPartitions][number/pagePartitions%blockPages].starts[number%pagePartitions]
}

// namePosition returns the position in topicIndex.names of the topic of an existing partition, or 0 until the topic was inserted.
func (s partitions) namePosition(number uint32) *uint32 {
	return &s[number/blockPartitions][number/pagePartitions%blockPages].names[number%pagePartitions]
}

// firstOfTopic returns where the first partition of a partition's topic is stored. The partition must exist.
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

// publish shows a partition to readers.
func (s partitions) publish(number uint32) {
	p := s.get(number, pending)
	p.exists = p.exists&^pending | applied
}

// setAdded changes whether an existing partition exists after all added entries.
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
