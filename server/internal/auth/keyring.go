package auth

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
)

const (
	// AdminKeyFile is the file in the data directory with a key that logs in as an administrator, on this server only. The
	// server writes a new key when it starts.
	AdminKeyFile = "admin.key"
	// minSecret is the length from which on a secret can protect users. A stranger can test guesses of a secret offline.
	minSecret = 32
)

// Keyring has a server's certificate, secrets and keys. Its methods may be called concurrently, except Reload.
type Keyring struct {
	// Routes has addresses that DialNode uses in place of the addresses of other nodes. It must not change after the first call.
	Routes map[string]string

	files      TLSOptions
	secretFile string
	adminKey   string

	tls     atomic.Pointer[certificates] // nil: TLS is off
	secrets atomic.Pointer[secrets]
	trouble atomic.Pointer[string] // why the last reload has failed; nil: it has not
}

// secrets is one version of the file with the cluster's secrets.
type secrets struct {
	all    []string
	strong bool                    // there are secrets, and all have minSecret bytes
	keys   map[string]func() *User // by the names that log in with them
}

// NewKeyring reads the files, of which each may be missing from the options.
func NewKeyring(files TLSOptions, secretFile string) (*Keyring, error) {
	k := &Keyring{files: files, secretFile: secretFile, adminKey: rand.Text() + rand.Text()}
	return k, errors.Join(k.loadCertificates(), k.loadSecrets())
}

// ReadSecrets returns the secrets in a file: its lines that are not empty, without white space at their ends. It fails if
// there are none.
func ReadSecrets(path string) (all []string, err error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(string(b)) {
		if line = strings.TrimSpace(line); line != "" {
			all = append(all, line)
		}
	}
	switch {
	case len(all) == 0:
		return nil, errors.New("the file is empty: write a secret to it, such as the output of \"openssl rand -hex 32\", and copy it to all nodes")
	case len(all) > 1 && slices.ContainsFunc(all, func(s string) bool { return strings.HasPrefix(s, "#") || strings.HasPrefix(s, "-----") }):
		return nil, errors.New("each line of the file is a secret: remove comments and headers")
	}
	return all, nil
}

func (k *Keyring) loadSecrets() (err error) {
	s := &secrets{keys: map[string]func() *User{}}
	if k.secretFile != "" {
		if s.all, err = ReadSecrets(k.secretFile); err != nil {
			return fmt.Errorf("read the cluster's secret: %w", err)
		}
		s.strong = !slices.ContainsFunc(s.all, func(secret string) bool { return len(secret) < minSecret })
	}
	switch old := k.secrets.Load(); {
	case old == nil:
	case slices.Equal(old.all, s.all):
		return nil
	case old.strong && !s.strong:
		return fmt.Errorf("%s: each secret must have at least %d characters", k.secretFile, minSecret)
	}
	for _, key := range append([]string{k.adminKey}, s.all...) {
		if len(key) >= minSecret {
			s.keys[api.KeyUser(key)] = sync.OnceValue(func() *User { return &User{Credentials: scram.NewCredentials(key)} })
		}
	}
	k.secrets.Store(s)
	return nil
}

// Reload reads the files again, and keeps the old contents of invalid ones. It reports whether nodes that were trusted
// before may no longer be.
func (k *Keyring) Reload(logger *slog.Logger) (distrust bool) {
	certificates, secrets := k.tls.Load(), k.secrets.Load()
	if err := errors.Join(k.loadCertificates(), k.loadSecrets()); err == nil {
		k.trouble.Store(nil)
	} else if old := k.trouble.Swap(new(err.Error())); old == nil || *old != err.Error() {
		logger.Warn("a changed file is invalid: the server keeps using its old contents", "err", err)
	}
	if now := k.tls.Load(); now != certificates {
		logger.Info("certificates reloaded", "expires", now.own.Leaf.NotAfter)
		distrust = !now.trustedCAs.Equal(certificates.trustedCAs)
	}
	if now := k.secrets.Load(); now != secrets {
		logger.Info("cluster secrets reloaded", "count", len(now.all))
		distrust = distrust || slices.ContainsFunc(secrets.all, func(s string) bool { return !slices.Contains(now.all, s) })
	}
	return distrust
}

// WriteAdminKey writes AdminKeyFile. Only the server's own user can read it.
func (k *Keyring) WriteAdminKey(dir string) error {
	path := filepath.Join(dir, AdminKeyFile)
	_ = os.Remove(path) // an old file may have other permissions; if it stays, OpenFile fails
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = f.WriteString(k.adminKey + "\n")
	return errors.Join(err, f.Close())
}

// Describe adds the certificate and the secrets to a status.
func (k *Keyring) Describe(st *api.Status) {
	st.Security.TLS = "off"
	if c := k.tls.Load(); c != nil {
		leaf := c.own.Leaf
		st.Security.TLS, st.Security.CertificateExpires = "required", leaf.NotAfter.Unix()
		if k.files.Optional {
			st.Security.TLS = "optional"
			st.Warnings = append(st.Warnings, "this server also accepts connections without TLS: remove --tls=optional when all nodes and clients use TLS")
		}
		c.describeExpiry(st)
	}
	if s := k.secrets.Load(); s.strong {
		for _, secret := range s.all {
			st.Security.Secrets = append(st.Security.Secrets, api.KeyUser(secret))
		}
	}
	if trouble := k.trouble.Load(); trouble != nil {
		st.Warnings = append(st.Warnings, "a changed file is invalid, and the server keeps using its old contents: "+*trouble)
	}
}

// Secrets returns the cluster's secrets, which the caller must not modify.
func (k *Keyring) Secrets() []string { return k.secrets.Load().all }

// CheckStrong returns a fault unless the cluster has secrets that can protect users.
func (k *Keyring) CheckStrong() error {
	if !k.secrets.Load().strong {
		return errNoSecret
	}
	return nil
}

// anyStrong reports whether one of the secrets is long enough that a cluster with users may accept it.
func (k *Keyring) anyStrong() bool {
	return slices.ContainsFunc(k.Secrets(), func(secret string) bool { return len(secret) >= minSecret })
}

// NodeToken returns the value of the header Authorization with which one node gets the status of another one, or
// "" without a strong secret. It allows nothing else, because it can be overheard if there is no TLS.
func (k *Keyring) NodeToken() string {
	if s := k.secrets.Load(); s.strong {
		return nodeToken(s.all[0])
	}
	return ""
}

// IsNodeToken reports whether a header is the NodeToken of any of the secrets.
func (k *Keyring) IsNodeToken(header string) bool {
	s := k.secrets.Load()
	return s.strong && slices.ContainsFunc(s.all, func(secret string) bool { return hmac.Equal([]byte(header), []byte(nodeToken(secret))) })
}

func nodeToken(secret string) string {
	h := hmac.New(sha256.New, []byte(secret))
	h.Write([]byte("zue page"))
	return fmt.Sprintf("Bearer %x", h.Sum(nil))
}
