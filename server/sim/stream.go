package sim

import (
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"time"
)

// stream is the sequence of random numbers of one source of faults, or of one workload. It depends only on the seed and
// on its name, so that an additional message, for example, does not move the power failures of a run.
type stream struct {
	*rand.Rand
	world *world
}

// random returns the run's random number generator with the given name, and creates it on first use.
func (w *world) random(name string) *stream {
	s := w.streams[name]
	if s == nil {
		s = &stream{rand.New(newSource(w.opts.Seed, name)), w}
		w.streams[name] = s
	}
	return s
}

// newSource returns a deterministic random source that depends only on the seed and the name.
func newSource(seed uint64, name string) *rand.ChaCha8 {
	return rand.NewChaCha8(sha256.Sum256(fmt.Appendf(nil, "%d %s", seed, name)))
}

// faultOneIn returns true with probability 1/n. It always returns false if n is 0 or the fault phase has ended.
func (s *stream) faultOneIn(n int) bool { return n > 0 && !s.world.faultsOver && s.IntN(n) == 0 }

// between returns a random duration from a to b.
func (s *stream) between(a, b time.Duration) time.Duration {
	return a + time.Duration(s.Int64N(int64(b-a+1)))
}

// pick returns one of the values at random.
func pick[T any](s *stream, values ...T) T { return values[s.IntN(len(values))] }

// node returns a random node, which may be down.
func (s *stream) node() *node { return pick(s, s.world.nodes...) }

// every calls fn at random intervals with the given mean, until fault injection ends. A mean of 0 means never. fn gets
// the random number generator with the given name.
func (w *world) every(name string, mean time.Duration, fn func(*stream)) {
	if mean == 0 {
		return
	}
	// The intervals have their own generator, so that they do not depend on how many numbers fn draws.
	pause := w.random("times of "+name).ExpFloat64() * float64(mean)
	w.after(time.Duration(pause), func() {
		if !w.faultsOver {
			fn(w.random(name))
			w.every(name, mean, fn)
		}
	})
}

// everyRandomNode calls fn with a random node, at random intervals with the given mean, until fault injection ends. It
// skips the call if the node is down. name selects the random number generator.
func (w *world) everyRandomNode(name string, mean time.Duration, fn func(*node, *stream)) {
	w.every(name, mean, func(rng *stream) {
		if n := w.random("nodes of " + name).node(); n.core != nil {
			fn(n, rng)
		}
	})
}
