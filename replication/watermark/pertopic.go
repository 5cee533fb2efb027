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

// MaxExceptions is the number of topics that can have a value of their own in a [PerTopic]. With that many, its
// encoding is still shorter than 1 KiB, and fits into a node's state file.
const MaxExceptions = 64

// PerTopic holds an entry index for each topic: one that most topics share, and lower ones for a few exceptions. A
// topic is identified by the number of its first partition. PerTopic is immutable, and its zero value is 0 for all
// topics.
type PerTopic struct {
	shared uint64
	// exceptions has exceptionBytes for each one, sorted by topic. It is a string so that states can be copied and
	// compared.
	exceptions string
}

// Exception is a topic whose entry index in a [PerTopic] is lower than the one that most topics share.
type Exception struct {
	Topic uint32
	Index uint64
}

// exceptionBytes is the size of a packed [Exception]: 4 bytes for the topic, and 8 for the entry index.
const exceptionBytes = 4 + 8

// NewPerTopic returns a PerTopic in which all topics have the index shared, apart from the exceptions, which must name
// distinct topics. It ignores exceptions that are not below shared. If more than MaxExceptions remain, it keeps the
// lowest ones, and lowers the shared index to the lowest of the rest.
func NewPerTopic(shared uint64, exceptions ...Exception) PerTopic {
	list := slices.Clone(exceptions)
	if len(list) > MaxExceptions {
		slices.SortFunc(list, func(a, b Exception) int { return cmp.Compare(a.Index, b.Index) })
		shared = min(shared, list[MaxExceptions].Index)
	}
	list = slices.DeleteFunc(list, func(e Exception) bool { return e.Index >= shared })
	slices.SortFunc(list, func(a, b Exception) int { return cmp.Compare(a.Topic, b.Topic) })
	var packed []byte
	for _, e := range list {
		packed = binary.LittleEndian.AppendUint32(packed, e.Topic)
		packed = binary.LittleEndian.AppendUint64(packed, e.Index)
	}
	return PerTopic{shared, string(packed)}
}

// Len returns the number of topics whose index is lower than the shared one.
func (p PerTopic) Len() int { return len(p.exceptions) / exceptionBytes }

func (p PerTopic) at(i int) Exception {
	b := []byte(p.exceptions[i*exceptionBytes:][:exceptionBytes])
	return Exception{binary.LittleEndian.Uint32(b), binary.LittleEndian.Uint64(b[4:])}
}

// Of returns the index of a topic.
func (p PerTopic) Of(topic uint32) uint64 {
	if i, found := sort.Find(p.Len(), func(i int) int { return cmp.Compare(topic, p.at(i).Topic) }); found {
		return p.at(i).Index
	}
	return p.shared
}

// Highest returns the index that most topics share. No topic has a higher one.
func (p PerTopic) Highest() uint64 { return p.shared }

// Covers reports whether p is at least q for each topic.
func (p PerTopic) Covers(q PerTopic) bool {
	for i := range p.Len() {
		if e := p.at(i); e.Index < q.Of(e.Topic) {
			return false
		}
	}
	return p.shared >= q.shared
}

// Min returns the lower of p and q for each topic. If more than [MaxExceptions] topics would need their own value, the
// result is lower still for some topics: see [NewPerTopic].
func (p PerTopic) Min(q PerTopic) PerTopic {
	return p.combine(q, func(a, b uint64) uint64 { return min(a, b) })
}

// Max returns the higher value for each topic. That is always exact, because it needs only exceptions of the operand
// with the higher shared value.
func (p PerTopic) Max(q PerTopic) PerTopic {
	return p.combine(q, func(a, b uint64) uint64 { return max(a, b) })
}

// combine returns the result of choose, which must be min or max, for each topic's indexes in p and q.
func (p PerTopic) combine(q PerTopic, choose func(a, b uint64) uint64) PerTopic {
	if p.exceptions == q.exceptions {
		return PerTopic{choose(p.shared, q.shared), p.exceptions}
	}
	var list []Exception
	for i := range p.Len() {
		e := p.at(i)
		list = append(list, Exception{e.Topic, choose(e.Index, q.Of(e.Topic))})
	}
	for i := range q.Len() {
		if e := q.at(i); p.Of(e.Topic) == p.shared {
			list = append(list, Exception{e.Topic, choose(e.Index, p.shared)})
		}
	}
	return NewPerTopic(choose(p.shared, q.shared), list...)
}

// String returns a text such as "90, 7:40", in which topic 7 is an exception.
func (p PerTopic) String() string {
	text := fmt.Append(nil, p.shared)
	for i := range p.Len() {
		text = fmt.Appendf(text, ", %d:%d", p.at(i).Topic, p.at(i).Index)
	}
	return string(text)
}

// AppendTo appends the encoding that FORMAT.md in package replication describes.
func (p PerTopic) AppendTo(dst []byte) []byte {
	dst = field.AppendUvarints(dst, p.shared, uint64(p.Len()))
	for i := range p.Len() {
		e := p.at(i)
		dst = field.AppendUvarints(dst, uint64(e.Topic), p.shared-e.Index)
	}
	return dst
}

// ReadPerTopic decodes what [PerTopic.AppendTo] has appended. The reader fails for any other bytes.
func ReadPerTopic(d *field.Reader) PerTopic {
	shared := d.Uvarint()
	list := make([]Exception, d.UvarintUpTo(MaxExceptions))
	for i := range list {
		list[i] = Exception{Topic: uint32(d.UvarintUpTo(math.MaxUint32)), Index: shared - d.UvarintUpTo(shared)}
		if list[i].Index == shared || i > 0 && list[i].Topic <= list[i-1].Topic {
			d.Fail("invalid exception of a watermark")
		}
	}
	return NewPerTopic(shared, list...)
}
