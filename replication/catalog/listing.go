package catalog

import "iter"

// listPage is the number of topics that a listing reads each time it locks the topic metadata.
const listPage = 1000

// AllTopics returns the topics whose names sort after the given one, in order.
func AllTopics(r *Reader, after string) iter.Seq[Topic] {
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
