package auth

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// SessionPrefix begins the tokens that the console keeps instead of a password.
	SessionPrefix = "zue-session:"
	// sessionFormat has the user's name and the Unix time of the expiry. The signature follows.
	sessionFormat   = SessionPrefix + "%x:%d:"
	sessionLifetime = 8 * time.Hour
)

var errSessionEnded = errcode.New(errcode.Unauthenticated, "the session has ended: log in again")

// NewSession returns a session token for a user who has authenticated with a password. Nothing is stored, so that
// people can log in to the console while the cluster has no quorum. The error is an [errcode.Error].
func (s *Store) NewSession(id *Identity) (string, error) {
	if !id.IsUser() || id.Session || id.Credential.StoredKey == nil {
		return "", errcode.New(errcode.ClusterForbidden, "a session needs the name and the password of a user")
	}
	return sessionToken(s.keys.sessionKeys()[0], id, time.Now().Add(sessionLifetime)), nil
}

// IdentifySession returns the user of a token from [Store.NewSession]. The error is an [errcode.Error].
func (s *Store) IdentifySession(ctx context.Context, token string) (Identity, error) {
	var name string
	var expires int64
	if _, err := fmt.Sscanf(token, sessionFormat, &name, &expires); err != nil {
		return Identity{}, errSessionEnded
	}
	if expires <= time.Now().Unix() {
		return Identity{}, ErrAuthExpired
	}
	t, err := s.Table(ctx, CatchUpWait)
	if err != nil {
		return Identity{}, err
	}
	const firstMechanism = 0
	id := t.claim(name, firstMechanism)
	id.Session, id.Expires = true, time.Unix(expires, 0)
	for _, key := range s.keys.sessionKeys() {
		if hmac.Equal([]byte(token), []byte(sessionToken(key, &id, id.Expires))) && id.Exists {
			return id, nil
		}
	}
	return Identity{}, errSessionEnded
}

// sessionToken signs the user's credential too, so that a new password ends all of the user's sessions.
func sessionToken(key string, id *Identity, expires time.Time) string {
	public := fmt.Sprintf(sessionFormat, id.Name, expires.Unix())
	h := hmac.New(sha256.New, []byte(key))
	h.Write(append([]byte(public), id.Credential.StoredKey...))
	return fmt.Sprintf("%s%x", public, h.Sum(nil))
}

// sessionKeys returns the keys that all nodes share or, on a single server without a secret, its admin key.
func (k *Keyring) sessionKeys() []string {
	if s := k.secrets.Load(); s.strong {
		return s.all
	}
	return []string{k.adminKey}
}
