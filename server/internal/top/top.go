// Package top finds the first elements of a sorted list without sorting or even storing the whole list. For a page of 50
// out of 30,000 elements, it needs about one comparison for each element, and memory for 100.
package top

import "slices"

// List keeps the first n of the elements that are added to it.
type List[T any] struct {
	n       int
	compare func(a, b T) int
	kept    []T  // at most 2n
	cut     bool // elements were dropped, and kept[n-1] comes before all of them
}

// New returns an empty list. If compare reports distinct elements as equal, any of them may be kept.
func New[T any](n int, compare func(a, b T) int) *List[T] { return &List[T]{n: n, compare: compare} }

// Wants reports whether an element can still be among the first n. A caller can thus skip the work of completing one
// that cannot.
func (l *List[T]) Wants(element T) bool {
	return l.n > 0 && (!l.cut || l.compare(element, l.kept[l.n-1]) < 0)
}

// Add adds an element.
func (l *List[T]) Add(element T) {
	if !l.Wants(element) {
		return
	}
	l.kept = append(l.kept, element)
	if len(l.kept)/2 == l.n {
		l.kept = l.Sorted()
		l.cut = true
	}
}

// Sorted returns the first n elements in order. The result is valid until the next call of Add.
func (l *List[T]) Sorted() []T {
	slices.SortFunc(l.kept, l.compare)
	return l.kept[:min(len(l.kept), l.n)]
}

// Of returns the first n of all in order.
func Of[T any](all []T, n int, compare func(a, b T) int) []T {
	l := New(n, compare)
	for _, element := range all {
		l.Add(element)
	}
	return l.Sorted()
}
