package watermark

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/internal/field"
)

// MaxExceptions limits how many topics a [PerTopic] can list with their own entry index; all other topics share one
// index. With that many, its encoding is still shorter than 1 KiB, and fits into a node's state file.
const MaxExceptions = 64

// PerTopic holds an entry index for each topic: one that most topics share, and lower ones for a few exceptions. A
// topic is identified by the number of its first partition. PerTopic is immutable, and its zero value is 0 for all
// topics.
type PerTopic struct {
	sharedIndex uint64
	// exceptions holds packed pairs of a topic and its index, sorted by topic. It is a string rather than a slice, so
	// that a PerTopic can be copied, and compared with ==.
	exceptions string
}

// Exception is a topic whose entry index in a [PerTopic] is lower than the one that most topics share.
type Exception struct {
	Topic uint32
	Index uint64
}

// exceptionBytes is the size of a packed [Exception]: 4 bytes for the topic, and 8 for the entry index.
const exceptionBytes = 4 + 8

// NewPerTopic assigns sharedIndex to every topic, except for the listed topics, which get their own lower indexes. Each
// topic may be listed only once. An exception that is not below sharedIndex is ignored.
//
// Only the MaxExceptions lowest exceptions fit. If there are more, sharedIndex is lowered to the lowest one that does
// not fit, so that no topic gets a higher index than requested.
func NewPerTopic(sharedIndex uint64, exceptions ...Exception) PerTopic {
	list := slices.Clone(exceptions)
	if len(list) > MaxExceptions {
		slices.SortFunc(list, func(a, b Exception) int { return cmp.Compare(a.Index, b.Index) })
		sharedIndex = min(sharedIndex, list[MaxExceptions].Index)
	}
	list = slices.DeleteFunc(list, func(e Exception) bool { return e.Index >= sharedIndex })
	slices.SortFunc(list, func(a, b Exception) int { return cmp.Compare(a.Topic, b.Topic) })
	var packed []byte
	for _, e := range list {
		packed = binary.LittleEndian.AppendUint32(packed, e.Topic)
		packed = binary.LittleEndian.AppendUint64(packed, e.Index)
	}
	return PerTopic{sharedIndex, string(packed)}
}

// NumExceptions returns the number of topics whose index is lower than the shared one.
func (p PerTopic) NumExceptions() int { return len(p.exceptions) / exceptionBytes }

// exceptionAt decodes element i of p.exceptions: a topic (4 bytes) that lags behind the others, and its entry index (8
// bytes).
func (p PerTopic) exceptionAt(i int) Exception {
	b := []byte(p.exceptions[i*exceptionBytes:][:exceptionBytes])
	return Exception{binary.LittleEndian.Uint32(b), binary.LittleEndian.Uint64(b[4:])}
}

// Of returns the entry index that p holds for a topic: its own one, or else the one that all other topics share.
func (p PerTopic) Of(topic uint32) uint64 {
	i, found := sort.Find(p.NumExceptions(), func(i int) int { return cmp.Compare(topic, p.exceptionAt(i).Topic) })
	if found {
		return p.exceptionAt(i).Index
	}
	return p.sharedIndex
}

// Highest returns the index that most topics share. No topic has a higher one.
func (p PerTopic) Highest() uint64 { return p.sharedIndex }

// AllAtLeast reports whether each topic's entry index in p is at least its index in q.
func (p PerTopic) AllAtLeast(q PerTopic) bool {
	// Most topics have the index p.sharedIndex. The loop checks the exceptions, whose indexes are lower. The exceptions
	// of q need no check, because they are below q.sharedIndex.
	for i := range p.NumExceptions() {
		if e := p.exceptionAt(i); e.Index < q.Of(e.Topic) {
			return false
		}
	}
	return p.sharedIndex >= q.sharedIndex
}

// Min returns the lower of p and q for each topic. A PerTopic stores one shared index, and at most [MaxExceptions]
// topics with a lower one. If the result needs more exceptions, the shared index is lowered until the rest fit. So a
// topic may get less than its true minimum, but never more.
func (p PerTopic) Min(q PerTopic) PerTopic {
	return p.combine(q, func(a, b uint64) uint64 { return min(a, b) })
}

// Max returns, for each topic, the higher of its entry indexes in p and q. The result is always exact. A PerTopic can
// list only a limited number of topics that lag behind the rest, but the maximum never lists more than p or q does.
func (p PerTopic) Max(q PerTopic) PerTopic {
	return p.combine(q, func(a, b uint64) uint64 { return max(a, b) })
}

// combine applies choose, which must be min or max, to each topic's entry indexes in p and q. A PerTopic stores one
// shared index for most topics and a list of exceptions, so only the topics in either list need their own result.
func (p PerTopic) combine(q PerTopic, choose func(a, b uint64) uint64) PerTopic {
	if p.exceptions == q.exceptions {
		return PerTopic{choose(p.sharedIndex, q.sharedIndex), p.exceptions}
	}
	var list []Exception
	for i := range p.NumExceptions() {
		e := p.exceptionAt(i)
		list = append(list, Exception{e.Topic, choose(e.Index, q.Of(e.Topic))})
	}
	for i := range q.NumExceptions() {
		if e := q.exceptionAt(i); p.Of(e.Topic) == p.sharedIndex { // otherwise the first loop has handled the topic
			list = append(list, Exception{e.Topic, choose(e.Index, p.sharedIndex)})
		}
	}
	return NewPerTopic(choose(p.sharedIndex, q.sharedIndex), list...)
}

// String returns a text such as "90, 7:40", which means index 40 for topic 7, and index 90 for all other topics.
func (p PerTopic) String() string {
	text := fmt.Append(nil, p.sharedIndex)
	for i := range p.NumExceptions() {
		text = fmt.Appendf(text, ", %d:%d", p.exceptionAt(i).Topic, p.exceptionAt(i).Index)
	}
	return string(text)
}

// AppendTo appends the encoding that FORMAT.md in package replication describes.
func (p PerTopic) AppendTo(dst []byte) []byte {
	dst = field.AppendUvarints(dst, p.sharedIndex, uint64(p.NumExceptions()))
	for i := range p.NumExceptions() {
		e := p.exceptionAt(i)
		dst = field.AppendUvarints(dst, uint64(e.Topic), p.sharedIndex-e.Index)
	}
	return dst
}

// ReadPerTopic decodes what [PerTopic.AppendTo] has appended: an entry index that most topics share, and then the
// exceptions, which are topics with a lower index, sorted by topic. Invalid input puts d into its failed state.
func ReadPerTopic(d *field.Reader) PerTopic {
	shared := d.Uvarint()
	list := make([]Exception, d.UvarintUpTo(MaxExceptions))
	for i := range list {
		// A topic's own index is stored as its distance below the shared index.
		list[i] = Exception{Topic: uint32(d.UvarintUpTo(math.MaxUint32)), Index: shared - d.UvarintUpTo(shared)}
		unsorted := i > 0 && list[i].Topic <= list[i-1].Topic
		if list[i].Index == shared || unsorted {
			d.Fail("invalid exception of a watermark")
		}
	}
	return NewPerTopic(shared, list...)
}
