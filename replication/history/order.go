package history

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"
)

// never is the return time of appends without a response.
const never = time.Duration(math.MaxInt64)

// order returns an error if the operations are not linearizable. Appends must have their Offset. Because the order of
// the appends is known, order needs no search and can check millions of operations, which porcupine cannot.
//
// Each operation takes effect at a moment between its call and its return. An append must follow the append before it
// in the log. A ReadIndex that returned offset e must follow the append that ends at e, and precede the next one. A
// read of offset o must follow the append of o. The function lets each operation take effect as early as these rules
// allow. If that is too late for an operation, the history is not linearizable, since taking effect earlier never
// delays another operation.
func order(operations []*Operation) error {
	byOffset := func(a, b *Operation) int { return cmp.Compare(a.Offset, b.Offset) }
	kinds := map[Kind][]*Operation{}
	for _, o := range operations {
		kinds[o.Kind] = append(kinds[o.Kind], o)
	}
	for _, ops := range kinds {
		slices.SortStableFunc(ops, byOffset)
	}
	readIndexRequests, reads := kinds[ReadIndex], kinds[Read]
	length, now := uint64(0), time.Duration(math.MinInt64) // the earliest time at which the log can have this length
	// checkReadIndexRequests lets all read index requests that returned the current length take effect. They do not
	// delay each other, only the next append.
	checkReadIndexRequests := func() error {
		since := now
		for len(readIndexRequests) > 0 && readIndexRequests[0].Offset <= length {
			b := readIndexRequests[0]
			readIndexRequests = readIndexRequests[1:]
			if b.Offset < length {
				return fmt.Errorf("a read index request returned %d, but no append ends there", b.Offset)
			}
			if since > b.Returned {
				return fmt.Errorf("client %d's read index request from %v to %v returned %d, "+
					"but the log ended there at %v at the earliest", b.Client, b.Called, b.Returned, b.Offset, since)
			}
			now = max(now, b.Called)
		}
		return nil
	}
	for _, a := range kinds[Append] {
		if err := checkReadIndexRequests(); err != nil {
			return err
		}
		if a.Offset != length {
			return fmt.Errorf("%q is at offset %d, but the append before it ends at %d", a.Values[0], a.Offset, length)
		}
		returned := a.Returned
		if returned == 0 {
			returned = never
		}
		if now = max(now, a.Called); now > returned {
			return fmt.Errorf("%q was appended at offset %d from %v to %v, "+
				"but an operation that must precede it took effect at %v at the earliest",
				a.Values[0], a.Offset, a.Called, returned, now)
		}
		length += uint64(len(a.Values))
		for ; len(reads) > 0 && reads[0].Offset < length; reads = reads[1:] {
			if r := reads[0]; now > r.Returned {
				return fmt.Errorf("client %d's read from %v to %v returned offset %d, "+
					"but it was appended at %v at the earliest", r.Client, r.Called, r.Returned, r.Offset, now)
			}
		}
	}
	if err := checkReadIndexRequests(); err != nil {
		return err
	}
	for _, rest := range [][]*Operation{readIndexRequests, reads} {
		if len(rest) > 0 {
			return fmt.Errorf("an operation returned offset %d, but the log ends at %d", rest[0].Offset, length)
		}
	}
	return nil
}
