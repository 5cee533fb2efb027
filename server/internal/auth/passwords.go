package auth

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"sync"

	"github.com/zue-log/zue/net/scram"
)

// CheckPassword reports whether a password proves an identity from [Store.Claim]. A password that was right before takes about a
// microsecond. All others take milliseconds, whether or not the user exists. The caller must limit the rate of wrong passwords.
func (s *Store) CheckPassword(id *Identity, password string) bool {
	return s.passwords.check(id, password)
}

// passwordCache remembers the last right password of each user and key. Its methods may be called concurrently.
type passwordCache struct {
	key []byte // random, and never leaves the process

	mu      sync.Mutex
	digests map[string][]byte // by name
}

func newPasswordCache() *passwordCache {
	return &passwordCache{key: []byte(rand.Text()), digests: map[string][]byte{}}
}

func (p *passwordCache) check(id *Identity, password string) bool {
	digest := p.digest(&id.Credential, password)
	p.mu.Lock()
	known := p.digests[id.Name]
	p.mu.Unlock()
	if hmac.Equal(digest, known) {
		return true
	}
	if !id.Credential.Matches(password) {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.digests[id.Name] = digest
	return true
}

// digest covers all inputs of [scram.Credential.Matches], so a change of the credential invalidates the cached digest.
func (p *passwordCache) digest(c *scram.Credential, password string) []byte {
	b := binary.LittleEndian.AppendUint32([]byte{byte(c.Mechanism)}, c.Iterations)
	b = binary.LittleEndian.AppendUint32(b, uint32(len(c.Salt)))
	h := hmac.New(sha256.New, p.key)
	for _, part := range [][]byte{b, c.Salt, c.StoredKey, []byte(password)} { // the mechanism fixes the length of the key
		h.Write(part)
	}
	return h.Sum(nil)
}

// prune forgets the names that are not users of a table. That includes keys, which then need one more slow check.
func (p *passwordCache) prune(t *Table) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.digests, func(name string, _ []byte) bool { return t.users[name] == nil })
}
