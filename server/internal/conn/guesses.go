package conn

import (
	"sync"

	"github.com/zue-log/zue/server/internal/auth"
)

// maxGuesses bounds the wrong passwords that a server remembers. One that it has forgotten counts as a guess once more.
const maxGuesses = 4096

// passwordCheck reports whether a client knows its password. If not, it returns the fingerprint of the client's password, or zero.
type passwordCheck func() (wrong auth.Fingerprint, ok bool)

// guess is a wrong password of a client, which is an origin and a name. Another origin must not learn what this one has tried.
type guess struct {
	client   string
	password auth.Fingerprint
}

// guesses remembers wrong passwords. The zero value is empty, and its methods may be called concurrently.
type guesses struct {
	mu   sync.Mutex
	seen map[guess]bool
}

// add remembers a guess, and reports whether it repeats an earlier one.
func (s *guesses) add(g guess) (repeated bool) {
	if g.password == (auth.Fingerprint{}) {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.seen[g] {
		return true
	}
	if s.seen == nil || len(s.seen) == maxGuesses {
		s.seen = map[guess]bool{}
	}
	s.seen[g] = true
	return false
}
