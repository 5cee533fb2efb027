// Package history checks whether the operations that clients of a log have seen are linearizable. The clients may be
// simulated or real.
package history

import (
	"errors"
	"fmt"
	"time"

	"github.com/anishathalye/porcupine"
)

// Kind is the kind of an [Operation].
type Kind int

// Kinds of operations.
const (
	// Append appends Values. The first one gets offset Offset.
	Append Kind = iota
	// Read reads the record at Offset. The caller must check its value.
	Read
	// ReadIndex returns Offset as the end of the log. The log must have ended there at some time between call and
	// return.
	ReadIndex
)

// Operation is one call of a client. A client makes one call at a time.
type Operation struct {
	Client int
	Kind   Kind
	// Values are the appended values. Each value must be unique among all operations.
	Values []string
	// Called and Returned are times since the start of the test. Returned is 0 if the client got no response, or if the
	// response left open whether the append was applied.
	Called, Returned time.Duration
	// Offset is the offset in the response. Check sets it for appends without a response.
	Offset uint64
	// Rejected is true if the response says that the append was surely not applied.
	Rejected bool
}

// model is the sequential specification of a log for the porcupine linearizability checker. Its state is just the
// number of records, because the final log already shows which record is at each offset.
var model = porcupine.Model{
	Init: func() any { return uint64(0) },
	Step: func(state, input, output any) (bool, any) {
		length, o := state.(uint64), input.(*Operation)
		switch o.Kind {
		case Append:
			return length == o.Offset, length + uint64(len(o.Values))
		case Read:
			return length > o.Offset, length
		}
		// A ReadIndex must return exactly the end of the log.
		return length == o.Offset, length
	},
}

// maxConfirmed is the largest number of operations that the porcupine linearizability checker is given, because its
// memory use is quadratic.
const maxConfirmed = 50_000

// Check returns an error if the operations are not linearizable. offsets maps each value to its offset in the final
// log. Check sets the Offset of each append that is in the log.
//
// Check decides with a fast algorithm: see order. If there are few enough operations, it also runs [porcupine], for
// at most timeout; confirmed is true if porcupine has reached a result.
//
// [porcupine]: https://github.com/anishathalye/porcupine
func Check(operations []*Operation, offsets map[string]uint64, timeout time.Duration) (confirmed bool, err error) {
	seen, err := effective(operations, offsets)
	if err == nil {
		err = order(seen)
	}
	if err != nil {
		return false, fmt.Errorf("the operations are not linearizable: %w", err)
	}
	if len(seen) > maxConfirmed {
		return false, nil
	}
	ops := make([]porcupine.Operation, len(seen))
	for i, o := range seen {
		ops[i] = porcupine.Operation{ClientId: o.Client, Input: o, Call: int64(o.Called), Return: int64(o.Returned)}
		if o.Returned == 0 {
			ops[i].Return = int64(never) // it may have taken effect at any time
		}
	}
	result := porcupine.CheckOperationsTimeout(model, ops, timeout)
	if result == porcupine.Illegal {
		return true, errors.New("the operations are not linearizable, according to porcupine")
	}
	return result == porcupine.Ok, nil
}

// effective returns the operations that have taken effect: the appends that are in the final log, and the other
// operations that got a response. It sets the Offset of the appends, and returns an error if a response contradicts the
// log.
func effective(operations []*Operation, offsets map[string]uint64) (seen []*Operation, err error) {
	for _, o := range operations {
		if o.Kind == Append {
			at, ok := offsets[o.Values[0]]
			switch {
			case o.Rejected && ok:
				return nil, fmt.Errorf("%q was rejected, but is at offset %d", o.Values[0], at)
			case !ok && o.Returned > 0 && !o.Rejected:
				return nil, fmt.Errorf("%q was acknowledged, but is not in the log", o.Values[0])
			case !ok:
				continue // it never took effect
			case o.Returned > 0 && o.Offset != at:
				return nil, fmt.Errorf("%q was acknowledged at offset %d, but is at offset %d",
					o.Values[0], o.Offset, at)
			}
			o.Offset = at
		} else if o.Returned == 0 {
			continue // there is nothing to check
		}
		seen = append(seen, o)
	}
	return seen, nil
}
