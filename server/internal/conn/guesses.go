package conn

import (
	"sync"

	"github.com/zue-log/zue/server/internal/auth"
)

// maxGuesses limits how many wrong passwords a server remembers in order to recognize repeats. A forgotten password is
// throttled like a new guess.
const maxGuesses = 4096

// passwordCheck verifies a client's password. For a wrong password, it returns a hash by which repeats can be
// recognized. The hash is zero if the server never sees the password, as with SCRAM.
type passwordCheck func() (wrong auth.GuessHash, ok bool)

// guess is a wrong password that a client has tried. client consists of the source address and the user name, so that a
// client at another address cannot learn what this one has tried.
type guess struct {
	client   string
	password auth.GuessHash
}

// guesses remembers wrong passwords. The zero value is empty, and its methods may be called concurrently.
type guesses struct {
	mu   sync.Mutex
	seen map[guess]bool
}

// add remembers a wrong password, and reports whether the same client has tried it before.
func (s *guesses) add(g guess) (repeated bool) {
	if g.password == (auth.GuessHash{}) {
		// With SCRAM the server never sees the password, so it cannot recognize a repeat.
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.seen[g] {
		return true
	}
	// To bound the memory, forget all passwords when the set is full.
	if s.seen == nil || len(s.seen) == maxGuesses {
		s.seen = map[guess]bool{}
	}
	s.seen[g] = true
	return false
}
