package auth

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	mathrand "math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/replication/catalog"
)

const (
	// AdminKeyFile is a file in the data directory with a random key that authenticates its holder as an administrator,
	// on this server only. The server writes a new key each time it starts.
	AdminKeyFile = "admin.key"
	// minSecretBytes is the minimum length, in bytes, of the cluster secret once a cluster has users. The secret must
	// be long because an attacker can test guesses offline.
	minSecretBytes = 32
)

// Keyring holds a server's TLS certificates, the cluster secrets with which nodes authenticate each other, and its
// admin key. Its methods may be called concurrently, except Reload.
type Keyring struct {
	// Routes has addresses that DialNode uses in place of the addresses of other nodes. It must not change after the
	// first call.
	Routes map[string]string

	files      TLSOptions
	secretFile string
	adminKey   string

	tls       atomic.Pointer[certificates] // nil: TLS is off
	secrets   atomic.Pointer[secrets]
	reloadErr atomic.Pointer[string] // why the last reload has failed; nil: it has not
	// olderPeers says that the cluster may have nodes that take a byte order mark for a part of the first secret.
	olderPeers atomic.Bool
	isNew      atomic.Bool // the node had no log when it started, so it cannot tell an old cluster from a new one
}

// secrets is one version of the file with the cluster's secrets.
type secrets struct {
	all    []string
	marked string // the first secret with its byte order mark, or "" if the file has none
	strong bool   // there are secrets, and all have minSecretBytes
	// keys has the secrets that also work as an administrator's password, by the user name under which clients present
	// them. Each function derives the SCRAM credentials on first use, because that is slow.
	keys map[string]func() *User
}

// NewKeyring loads the TLS files and the cluster secrets, both of which are optional, and generates an admin key.
func NewKeyring(files TLSOptions, secretFile string) (*Keyring, error) {
	k := &Keyring{files: files, secretFile: secretFile, adminKey: rand.Text() + rand.Text()}
	return k, errors.Join(k.loadCertificates(), k.loadSecrets())
}

// ReadSecrets returns the secrets in a file, as [usertext.Secrets] does. It fails if there are none.
func ReadSecrets(path string) (all []string, marked string, err error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, "", err
	}
	all, marked = usertext.Secrets(b)
	isCommentOrHeader := func(s string) bool { return strings.HasPrefix(s, "#") || strings.HasPrefix(s, "-----") }
	switch {
	case len(all) == 0:
		return nil, "", errors.New("the file is empty: write a secret to it, " +
			"such as the output of \"openssl rand -hex 32\", and copy it to all nodes")
	case len(all) > 1 && slices.ContainsFunc(all, isCommentOrHeader):
		return nil, "", errors.New("each line of the file is a secret: remove comments and headers")
	}
	return all, marked, nil
}

// loadSecrets reads or rereads the cluster secrets. It refuses to replace strong secrets with ones that are too short.
func (k *Keyring) loadSecrets() (err error) {
	s := &secrets{keys: map[string]func() *User{}}
	if k.secretFile != "" {
		if s.all, s.marked, err = ReadSecrets(k.secretFile); err != nil {
			return fmt.Errorf("read the cluster's secret: %w", err)
		}
		s.strong = !slices.ContainsFunc(s.all, func(secret string) bool { return len(secret) < minSecretBytes })
	}
	switch old := k.secrets.Load(); {
	case old == nil:
	case slices.Equal(old.all, s.all) && old.marked == s.marked:
		return nil
	case old.strong && !s.strong:
		return fmt.Errorf("%s: each secret must have at least %d characters", k.secretFile, minSecretBytes)
	}
	// The admin key and each long enough secret also work as an administrator's password. Deriving their SCRAM
	// credentials is slow, so it happens on first use.
	keys := append([]string{k.adminKey}, s.all...)
	if s.strong {
		keys = append(keys, s.marked) // as an older zue-client reads it
	}
	for _, key := range keys {
		if len(key) >= minSecretBytes {
			s.keys[api.KeyUser(key)] = sync.OnceValue(func() *User {
				return &User{Credentials: scram.NewCredentials(key)}
			})
		}
	}
	k.secrets.Store(s)
	return nil
}

// lookupAdminKey finds the secret (admin.key or a cluster secret) that clients present under a user name, or returns
// nil. The result is a function because the secret's SCRAM credentials are slow to derive, and often not needed.
func (k *Keyring) lookupAdminKey(name string) func() *User { return k.secrets.Load().keys[name] }

// Reload rereads the certificates and secrets, and keeps the old contents of invalid files. distrust reports that the
// CAs have changed or a secret was removed, so that connected nodes should authenticate again.
func (k *Keyring) Reload(logger *slog.Logger) (distrust bool) {
	oldCertificates, oldSecrets := k.tls.Load(), k.secrets.Load()
	if err := errors.Join(k.loadCertificates(), k.loadSecrets()); err == nil {
		k.reloadErr.Store(nil)
	} else if lastErr := k.reloadErr.Swap(new(err.Error())); lastErr == nil || *lastErr != err.Error() {
		logger.Warn("a changed file is invalid: the server keeps using its old contents", "err", err)
	}
	if current := k.tls.Load(); current != oldCertificates {
		logger.Info("certificates reloaded", "expires", current.own.Leaf.NotAfter)
		distrust = !current.trustedCAs.Equal(oldCertificates.trustedCAs)
	}
	if current := k.secrets.Load(); current != oldSecrets {
		logger.Info("cluster secrets reloaded", "count", len(current.all))
		removed := func(s string) bool { return !slices.Contains(current.all, s) }
		distrust = distrust || slices.ContainsFunc(oldSecrets.all, removed)
	}
	return distrust
}

// WriteAdminKey writes AdminKeyFile. Only the server's own user can read it.
func (k *Keyring) WriteAdminKey(dir string) error {
	path := filepath.Join(dir, AdminKeyFile)
	// Overwrite the old file in place, because a full disk may have no block for a new one. But replace the file if
	// another user could have opened it, because that user could then read the new key.
	flags := os.O_WRONLY | syscall.O_NOFOLLOW
	if !isPrivateFile(path) {
		_ = os.Remove(path) // if it stays, OpenFile fails
		flags |= os.O_CREATE | os.O_EXCL
	}
	f, err := os.OpenFile(path, flags, 0o600)
	if err != nil {
		return err
	}
	written, writeErr := f.WriteString(k.adminKey + "\n")
	truncateErr := f.Truncate(int64(written)) // the old contents may be longer
	return errors.Join(writeErr, truncateErr, f.Close())
}

// isPrivateFile reports whether path is a regular file that only this process's user can read and write.
func isPrivateFile(path string) bool {
	info, err := os.Lstat(path)
	return err == nil && info.Mode() == 0o600 && int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid()
}

// Describe adds the TLS mode, certificate expiry and identifiers of the cluster secrets to a status.
func (k *Keyring) Describe(st *api.Status) {
	st.Security.TLS = "off"
	if c := k.tls.Load(); c != nil {
		st.Security.TLS = "required"
		st.Security.CertificateExpires = c.own.Leaf.NotAfter
		if k.files.Optional {
			st.Security.TLS = "optional"
			st.Warnings = append(st.Warnings,
				"this server also accepts connections without TLS: "+
					"remove --tls=optional when all nodes and clients use TLS")
		}
		c.describeExpiry(st)
	}
	if s := k.secrets.Load(); s.strong {
		for _, secret := range s.all {
			st.Security.Secrets = append(st.Security.Secrets, api.KeyUser(secret))
		}
	}
	if reloadErr := k.reloadErr.Load(); reloadErr != nil {
		st.Warnings = append(st.Warnings,
			"a changed file is invalid, and the server keeps using its old contents: "+*reloadErr+
				"; correct the file before the next restart")
	}
}

// Secrets returns the cluster's secrets, which the caller must not modify. A node presents the first, and accepts all.
// If the file has a byte order mark, they include the first secret with that mark, which older nodes present and
// demand. So an upgrade does not split the cluster.
func (k *Keyring) Secrets() []string {
	switch s := k.secrets.Load(); {
	case s.marked == "":
		return s.all
	// A new node cannot know which form its peers demand, so it chooses at random for each connection attempt.
	case k.olderPeers.Load() && (!k.isNew.Load() || mathrand.IntN(2) == 0):
		return append([]string{s.marked}, s.all...)
	default:
		return append(slices.Clone(s.all), s.marked)
	}
}

// SetLevel tells the keyring the format level of this node's log, and whether the node has started without a log.
func (k *Keyring) SetLevel(level catalog.Level, isNew bool) {
	k.olderPeers.Store(level < catalog.SafeDefaultsLevel)
	k.isNew.Store(isNew)
}

// CheckStrong returns an error unless there is a cluster secret, and each secret has at least minSecretBytes.
func (k *Keyring) CheckStrong() error {
	if !k.secrets.Load().strong {
		return errNoSecret
	}
	return nil
}

// anyStrong reports whether one of the secrets is long enough that a cluster with users may accept it.
func (k *Keyring) anyStrong() bool {
	return slices.ContainsFunc(k.secrets.Load().all, func(secret string) bool { return len(secret) >= minSecretBytes })
}

// NodeToken returns the HTTP Authorization header with which one node requests the status of another, or "" if the
// cluster secret is missing or too short. The token allows nothing else, because without TLS it can be overheard.
func (k *Keyring) NodeToken() string {
	if k.secrets.Load().strong {
		return nodeToken(k.Secrets()[0])
	}
	return ""
}

// IsNodeToken reports whether a header is the NodeToken of any of the secrets.
func (k *Keyring) IsNodeToken(header string) bool {
	matches := func(secret string) bool { return hmac.Equal([]byte(header), []byte(nodeToken(secret))) }
	return k.secrets.Load().strong && slices.ContainsFunc(k.Secrets(), matches)
}

// nodeToken derives from a cluster secret the HTTP Authorization header with which nodes request each other's status.
// The token is the HMAC of a fixed label, so it does not reveal the secret.
func nodeToken(secret string) string {
	h := hmac.New(sha256.New, []byte(secret))
	h.Write([]byte("zue page"))
	return fmt.Sprintf("Bearer %x", h.Sum(nil))
}
