package filter

// This file bounds the time and memory of an evaluation. cel-go's own CostLimit is not enough for that. It charges an
// operation only after running it, when a regular expression may already have taken minutes. It also goes by the types
// that are known at compile time, so that concatenating two fields of 1 MiB costs 1.
//
// Instead, insertCharges rewrites the expression, so that it pays before it works: `a == b` becomes
// `charge(a) == charge(b)`, where charge returns its argument after paying for its size. Each iteration of a loop pays
// for the size of the loop's body. Costs do not depend on a clock, so a filter has the same result on a busy node.

import (
	"errors"
	"fmt"
	"strings"

	"cel.dev/cel-go/common/types"
	"cel.dev/cel-go/common/types/ref"
	"cel.dev/cel-go/common/types/traits"
)

// A unit of cost is the work for one node of an expression, about 50 ns.
const (
	maxCost      = 5_000_000 // for each record
	yieldCost    = 20_000    // after which other connections may run
	bytesPerCost = 16        // of text that is parsed, compared or copied

	elementCost   = 4    // to parse or compare one element of a list or map
	containerCost = 16   // to build a list or map
	timeZoneCost  = 4000 // to load a time zone, which reads a file
	slowFloatCost = 1000 // to parse a number such as 5e-324, for which strconv has no fast path
)

// Memory, in bytes. An evaluation adds up what it allocates, and does not know what has become garbage.
const (
	maxMemory  = 32 << 20 // for each record
	memoryStep = 4 << 10  // the smallest reservation
	// An evaluation that stays within freeMemory reserves nothing, as for its stack. That is enough for a small record.
	freeMemory = 2 << 10

	nodeMemory      = 32 // the result of one node of an expression
	itemMemory      = 96
	memberMemory    = 160
	containerMemory = 384
)

// Limits for all regular expressions of a filter together.
const (
	// maxPatternBytes is small because parsing one range such as (?i)[B-\x{1e942}] takes milliseconds.
	maxPatternBytes      = 256
	maxInstructions      = 2000
	memoryPerInstruction = 512
)

// ErrLimit says that an expression needs too much time or memory for a record.
var ErrLimit = errors.New("the filter exceeds its limit")

// Meter lets a server account for the resources of an evaluation.
type Meter interface {
	// Take reserves n bytes of memory.
	Take(n int) error
	// Yield lets other requests use the processor. An error ends the evaluation.
	Yield() error
}

// budget counts what the evaluation of one record has spent.
type budget struct {
	meter            Meter // may be nil
	cost, yieldedAt  int
	memory, reserved int
	aborted          error
}

// spend pays for work and memory before they are used, and aborts the evaluation if they are not available.
func (b *budget) spend(cost, memory int) {
	b.cost += cost
	b.memory += memory
	switch {
	case b.cost > maxCost:
		b.abort(fmt.Errorf("%w on the work for one record: simplify it, or exclude the record with a first condition "+
			"on offset", ErrLimit))
	case b.memory > maxMemory:
		b.abort(fmt.Errorf("%w of %d MiB of memory for one record: simplify it, or exclude the record with a first "+
			"condition on offset", ErrLimit, maxMemory>>20))
	case b.meter == nil:
		return
	}
	if b.memory > max(b.reserved, freeMemory) {
		step := max(b.memory-b.reserved, b.reserved/4, memoryStep)
		step = min(step, maxMemory-b.reserved)
		if err := b.meter.Take(step); err != nil {
			b.abort(err)
		}
		b.reserved += step
	}
	if b.cost-b.yieldedAt > yieldCost {
		b.yieldedAt = b.cost
		if err := b.meter.Yield(); err != nil {
			b.abort(err)
		}
	}
}

// abort ends the evaluation with a panic. An error value would not do, because in CEL `error || true` is true, and a
// loop continues after an error.
func (b *budget) abort(err error) {
	b.aborted = err
	panic(err)
}

// spendOnCopy pays for copying n bytes.
func (b *budget) spendOnCopy(n int) { b.spend(n/bytesPerCost, n) }

// chargeRead pays for reading all of v. A list that contains another list twice pays twice, as a comparison would.
func (b *budget) chargeRead(v ref.Val) ref.Val {
	b.spend(textLength(v)/bytesPerCost, 0)
	if container, ok := v.(traits.Iterable); ok {
		for it := container.Iterator(); it.HasNext() == types.True; {
			b.spend(elementCost, 0)
			next := b.chargeRead(it.Next())
			if members, ok := v.(traits.Mapper); ok {
				b.spend(elementCost, 0)
				b.chargeRead(members.Get(next))
			}
		}
	}
	return v
}

// chargeText pays for reading v if it is a string. It is for operations that need only the size of a list or map.
func (b *budget) chargeText(v ref.Val) ref.Val {
	b.spend(textLength(v)/bytesPerCost, 0)
	return v
}

// chargeSearch pays for the right side of `in`, which searches all of a list, but finds the key of a map at once.
func (b *budget) chargeSearch(v ref.Val) ref.Val {
	if _, isMap := v.(traits.Mapper); isMap {
		return v
	}
	return b.chargeRead(v)
}

// chargeCopy pays for an operand that may be copied into a result or an error message.
func (b *budget) chargeCopy(v ref.Val) ref.Val {
	b.spend(0, textLength(v))
	return b.chargeRead(v)
}

// chargeAdd pays for an operand of +. It copies a list, because cel-go only links the two lists, and each access to the
// result of a+b+c+... would follow the links without paying.
func (b *budget) chargeAdd(v ref.Val) ref.Val {
	list, ok := v.(traits.Lister)
	if !ok {
		b.spendOnCopy(textLength(v))
		return v
	}
	n := int(list.Size().(types.Int))
	b.spend(containerCost+n*elementCost, containerMemory+n*nodeMemory)
	items := make([]ref.Val, n)
	for i := range items {
		items[i] = list.Get(types.Int(i))
	}
	return types.NewRefValList(types.DefaultTypeAdapter, items)
}

// timeZoneInitials are the characters with which the name of a time zone, or an offset such as -05:00, can begin.
const timeZoneInitials = "ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789+-"

// chargeTimeZone pays for the argument of a call such as timestamp.getHours("Europe/Berlin").
func (b *budget) chargeTimeZone(v ref.Val) ref.Val {
	b.spend(timeZoneCost, 0)
	// Next to the zones are large files that take much longer to read, such as tzdata.zi. Their names are in lower case.
	if name, ok := v.(types.String); ok && name != "" && !strings.ContainsRune(timeZoneInitials, rune(name[0])) {
		return types.NewErr("unknown time zone %.50s", name)
	}
	return b.chargeCopy(v)
}

// chargeFloat pays for the argument of double().
func (b *budget) chargeFloat(v ref.Val) ref.Val {
	if text, ok := v.(types.String); ok {
		b.spendOnFloat(string(text))
	}
	return b.chargeCopy(v)
}

// spendOnFloat pays for parsing a floating-point number, which can be slow if it has many digits or a large exponent.
func (b *budget) spendOnFloat(text string) {
	const maxFastBytes = 32
	if len(text) > maxFastBytes {
		b.spend(slowFloatCost, 0)
		return
	}
	if at := exponentIndex(text); at >= 0 && len(strings.TrimLeft(text[at+1:], "+-")) > 2 {
		b.spend(slowFloatCost, 0)
	}
}

// exponentIndex returns the index of the e or E in a number, or -1.
func exponentIndex(number string) int {
	return strings.IndexFunc(number, func(r rune) bool { return r == 'e' || r == 'E' })
}

// contains replaces CEL's function of that name. In the worst case, it compares the substring at each position.
func (b *budget) contains(args ...ref.Val) ref.Val {
	text, isText := args[0].(types.String)
	part, isPart := args[1].(types.String)
	if !isText || !isPart {
		return types.NewErr("no such overload: contains")
	}
	const comparedBytesPerCost = 1024
	b.spend(len(text)/bytesPerCost+max(len(text)-len(part), 0)*len(part)/comparedBytesPerCost, 0)
	return types.Bool(strings.Contains(string(text), string(part)))
}

// textLength returns the bytes in a string or byte string, and 0 for other values.
func textLength(v ref.Val) int {
	switch v := v.(type) {
	case types.String:
		return len(v)
	case types.Bytes:
		return len(v)
	}
	return 0
}
