package catalog

import "iter"

// listPage is the number of topics that a listing reads each time it locks the topic metadata.
const listPage = 1000

// All returns the topics whose names sort after the given one, in order.
func (r *Reader) All(after string) iter.Seq[Topic] {
	return func(yield func(Topic) bool) {
		for page := r.List(after, listPage); len(page) > 0; page = r.List(page[len(page)-1].Name, listPage) {
			for _, t := range page {
				if !yield(t) {
					return
				}
			}
		}
	}
}

// LocalLogStart returns the offset before which a partition's records are in tiered storage. It returns 0 if there are
// none, or if the node cannot tell.
func (r *Reader) LocalLogStart(partition uint32) uint64 {
	objects, _ := r.Objects().Live(partition)
	return objects.End()
}
