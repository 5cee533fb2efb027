package auth

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"sync"
	"time"

	"github.com/zue-log/zue/net/scram"
)

const (
	// rejectionLifetime is how long the fast digest of a wrong password is kept. Such a password may be valid
	// elsewhere, and the digest is cheap to crack with a dump of the process, so it must not outlive the password's
	// request by much.
	rejectionLifetime = time.Second
	// maxRejections limits the number of wrong passwords whose digests are cached.
	maxRejections = 1024
)

// GuessHash identifies a wrong password for one credential. It is derived with PBKDF2, so it is as hard to crack as a
// stored credential. The zero value stands for a password that the server has not seen.
type GuessHash [sha256.Size]byte

// CheckPassword verifies a password against the credential of id, which comes from [Store.Claim]. For a wrong password,
// it returns a hash by which repeats can be recognized. The caller must limit the rate of wrong passwords.
//
// A password that was correct before, or wrong within the last second, takes about a microsecond. All others take
// milliseconds, whether or not the user exists.
func (s *Store) CheckPassword(id *Identity, password string) (wrong GuessHash, ok bool) {
	return s.passwords.check(id, password)
}

// passwordCache avoids running PBKDF2 for each authentication. It keeps keyed hashes of the last correct password of
// each user and admin key, and of recent wrong passwords. Its methods may be called concurrently.
type passwordCache struct {
	key []byte // random, and never leaves the process

	mu             sync.Mutex
	correctDigests map[string][]byte    // the hash of the last correct password, by user name
	rejections     map[string]GuessHash // by the hash of a wrong password: the value that identifies repeats of it
}

func newPasswordCache() *passwordCache {
	return &passwordCache{
		key:            []byte(rand.Text()),
		correctDigests: map[string][]byte{},
		rejections:     map[string]GuessHash{},
	}
}

// check verifies a password against the credential of id. For a wrong password, it returns a hash by which
// repeats can be recognized. It runs the slow PBKDF2 only if the password is not cached as correct or as wrong.
func (p *passwordCache) check(id *Identity, password string) (wrong GuessHash, ok bool) {
	digest := p.digest(&id.Credential, password)
	p.mu.Lock()
	known := p.correctDigests[id.Name]
	wrong, rejected := p.rejections[string(digest)]
	p.mu.Unlock()
	if hmac.Equal(digest, known) {
		return GuessHash{}, true
	}
	if rejected {
		return wrong, false
	}
	storedKey := id.Credential.StoredKeyOf(password)
	if !hmac.Equal(storedKey, id.Credential.StoredKey) {
		// Derive the hash from the PBKDF2 result, so that it is slow to crack. It also covers the credential, so
		// the same wrong password counts as a new guess after the user's password has changed.
		wrong = GuessHash(p.digest(&id.Credential, string(storedKey)))
		p.reject(string(digest), wrong)
		return wrong, false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.correctDigests[id.Name] = digest
	return GuessHash{}, true
}

// reject remembers a wrong password for rejectionLifetime, so that a flood of repeats does not run PBKDF2 for each one.
// digest is a fast hash of the password. wrong is its slow hash, which a repeat then gets from the cache.
func (p *passwordCache) reject(digest string, wrong GuessHash) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.rejections) >= maxRejections {
		return
	}
	p.rejections[digest] = wrong
	time.AfterFunc(rejectionLifetime, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.rejections, digest)
	})
}

// digest returns a fast keyed hash of a password together with the credential, so that changing the credential
// invalidates the cached digest.
func (p *passwordCache) digest(c *scram.Credential, password string) []byte {
	b := binary.LittleEndian.AppendUint32([]byte{byte(c.Mechanism)}, c.Iterations)
	b = binary.LittleEndian.AppendUint32(b, uint32(len(c.Salt)))
	h := hmac.New(sha256.New, p.key)
	// StoredKey needs no length prefix, because the mechanism determines its length.
	for _, part := range [][]byte{b, c.Salt, c.StoredKey, []byte(password)} {
		h.Write(part)
	}
	return h.Sum(nil)
}

// prune drops the cached passwords of all names that are not users in t. This includes admin keys, which then need one
// more slow check.
func (p *passwordCache) prune(t *Table) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.correctDigests, func(name string, _ []byte) bool { return t.users[name] == nil })
}
