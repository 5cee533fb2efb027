package conn

import (
	"sync"

	"github.com/zue-log/zue/server/internal/auth"
)

// maxGuesses limits how many wrong passwords a server remembers in order to recognize repeats. A forgotten password is
// throttled like a new guess.
const maxGuesses = 4096

// passwordCheck reports whether a client knows its password. If not, it returns the fingerprint of the client's
// password, or zero.
type passwordCheck func() (wrong auth.Fingerprint, ok bool)

// guess is a wrong password that a client has tried. client consists of the source address and the user name, so that a
// client at another address cannot learn what this one has tried.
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
