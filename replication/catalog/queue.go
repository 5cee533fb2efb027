package catalog

// maxIdleQueue is the capacity that an empty queue keeps.
const maxIdleQueue = 1 << 14

// queue is a FIFO queue for the effects of uncommitted log entries: a commit pops items from the front, and a
// truncation pops them from the back. Items are numbered consecutively from 1, and keep their numbers when others are
// popped.
type queue[T any] struct {
	items  []T
	head   int    // position of the first item in items
	popped uint64 // number of items that were removed from the front
}

func (q *queue[T]) len() int { return len(q.items) - q.head }

// first and last return the number of the first and the last item.
func (q *queue[T]) first() uint64 { return q.popped + 1 }
func (q *queue[T]) last() uint64  { return q.popped + uint64(q.len()) }

// wasPopped reports whether this item number comes before the first one that is still queued. That is also true of 0.
func (q *queue[T]) wasPopped(number uint64) bool { return number < q.first() }

// at returns the item with this number.
func (q *queue[T]) at(number uint64) *T { return &q.items[q.head+int(number-q.first())] }

// front and back return the first and the last item. The queue must not be empty.
func (q *queue[T]) front() *T { return &q.items[q.head] }
func (q *queue[T]) back() *T  { return &q.items[len(q.items)-1] }

// push appends an item.
func (q *queue[T]) push(item T) {
	// If the buffer is full but more than half of it was popped, move the items to the front instead of growing it.
	if len(q.items) == cap(q.items) && q.head > len(q.items)/2 {
		n := copy(q.items, q.items[q.head:])
		clear(q.items[n:])
		q.items, q.head = q.items[:n], 0
	}
	q.items = append(q.items, item)
}

// popFirst removes the first item.
func (q *queue[T]) popFirst() {
	clear(q.items[q.head:][:1])
	q.head++
	q.popped++
	q.trim()
}

// popLast removes the last item.
func (q *queue[T]) popLast() {
	clear(q.items[len(q.items)-1:])
	q.items = q.items[:len(q.items)-1]
	q.trim()
}

// trim rewinds an empty queue to the start of its buffer, and frees the buffer if it is large.
func (q *queue[T]) trim() {
	if q.head < len(q.items) {
		return
	}
	q.items, q.head = q.items[:0], 0
	if cap(q.items) > maxIdleQueue {
		q.items = nil
	}
}
