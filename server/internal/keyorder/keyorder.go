// Package keyorder decides which jobs of a partition may run, if the jobs of each key must run one after the other. It
// knows jobs only by their offsets, and keys only by their hashes. docs/internals/order-by-key.md has the design.
package keyorder

import (
	"iter"

	"github.com/cespare/xxhash/v2"

	"github.com/zue-log/zue/replication/planted"
)

// The memory, in bytes, for an offset in a line or in the ready list, and for a line itself.
const offsetMemory, lineMemory = 16, 130

// Key is the hash of a job's key.
type Key uint64

// NoKey is the Key of the jobs that are not ordered.
const NoKey Key = 0

// Of returns the hash of a key, or [NoKey] if it is null or empty. Kafka's console producer, for example, sends an empty
// key if a line has none.
func Of(key []byte) Key {
	if len(key) == 0 {
		return NoKey
	}
	return Key(xxhash.Sum64(key) | 1)
}

// Lines has a line of unfinished jobs for each key. Only the first job of a line, its head, may run. The zero value is
// empty.
type Lines struct {
	byKey  map[Key][]uint64
	heads  map[uint64]Key
	inLine int      // number of offsets in all lines
	ready  []uint64 // the jobs that may run and have not been taken, in the order in which they became ready
}

// Join puts a job at the end of its key's line, and reports whether it may run: it is the head, or has no key.
func (l *Lines) Join(offset uint64, key Key) (mayRun bool) {
	if key == NoKey {
		return true
	}
	if l.byKey == nil {
		l.byKey, l.heads = map[Key][]uint64{}, map[uint64]Key{}
	}
	line := append(l.byKey[key], offset)
	l.byKey[key] = line
	l.inLine++
	if len(line) == 1 {
		l.heads[offset] = key
	}
	return len(line) == 1
}

// Leave removes a job if it is a head, and reports whether it was. The next job of its key then becomes ready.
func (l *Lines) Leave(offset uint64) (wasHead bool) {
	key, wasHead := l.heads[offset]
	if !wasHead {
		return false
	}
	delete(l.heads, offset)
	l.inLine--
	rest := l.byKey[key][1:]
	if len(rest) == 0 {
		delete(l.byKey, key)
		if len(l.byKey) == 0 {
			l.byKey, l.heads = nil, nil // a map never shrinks
		}
		return true
	}
	if planted.Bug("line in the wrong order") {
		rest[0], rest[len(rest)-1] = rest[len(rest)-1], rest[0]
	}
	l.byKey[key], l.heads[rest[0]] = rest, key
	l.AddReady(rest[0])
	return true
}

// Behind returns how many jobs wait behind a job, and whether that is a head.
func (l *Lines) Behind(offset uint64) (waiting int, isHead bool) {
	key, isHead := l.heads[offset]
	return max(len(l.byKey[key])-1, 0), isHead
}

// Heads returns each head with the number of jobs behind it, in no order.
func (l *Lines) Heads() iter.Seq2[uint64, int] {
	return func(yield func(uint64, int) bool) {
		for _, line := range l.byKey {
			if !yield(line[0], len(line)-1) {
				return
			}
		}
	}
}

// AddReady puts a job that may run at the end of the ready list.
func (l *Lines) AddReady(offset uint64) { l.ready = append(l.ready, offset) }

// Ready returns the length of the ready list.
func (l *Lines) Ready() int { return len(l.ready) }

// TakeReady removes the first job from the ready list, which must not be empty.
func (l *Lines) TakeReady() (offset uint64) {
	offset, l.ready = l.ready[0], l.ready[1:]
	return offset
}

// Len returns the number of jobs in all lines.
func (l *Lines) Len() int { return l.inLine }

// Memory returns the bytes that the lines and the ready list take.
func (l *Lines) Memory() int64 {
	return int64(l.inLine+len(l.ready))*offsetMemory + int64(len(l.byKey))*lineMemory
}
