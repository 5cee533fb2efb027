package cluster

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/pki"
)

// secured is a cluster of three running nodes with TLS, without machines.
type secured struct {
	*Cluster
	t  *testing.T
	ca pki.Pair
}

func newSecured(t *testing.T) *secured {
	text := "node 1 10.0.0.1:1\nnode 2 10.0.0.2:1\nnode 3 10.0.0.3:1\nsecret secret\ntls ."
	inv, err := ParseInventory(filepath.Join(t.TempDir(), "f"), []byte(text))
	require.NoError(t, err)
	s := &secured{Cluster: &Cluster{inv: inv}, t: t, ca: newCA(t, caLifetime)}
	for _, n := range inv.Nodes {
		s.nodes = append(s.nodes, &node{Node: n})
	}
	s.write("secret", []byte("old"))
	s.write(caName, s.ca.Cert)
	s.write(caKeyName, s.ca.Key)
	s.up()
	return s
}

func newCA(t *testing.T, life time.Duration) pki.Pair {
	ca, err := pki.NewCA(time.Now().Add(life))
	require.NoError(t, err)
	return ca
}

func (s *secured) write(name string, parts ...[]byte) {
	require.NoError(s.t, os.WriteFile(filepath.Join(s.inv.TLS, name), slices.Concat(parts...), 0o600))
}

func (s *secured) up() {
	s.t.Helper()
	require.NoError(s.t, s.planCredentials())
	for _, n := range s.nodes {
		n.installed, n.active, n.settings = n.desired, true, []byte(header)
	}
}

func (s *secured) issue(ca pki.Pair, host string, isNode bool, life time.Duration) pki.Pair {
	pair, err := pki.Issue(ca, pki.Request{Hosts: []string{host}, Node: isNode, Expires: time.Now().Add(life)})
	require.NoError(s.t, err)
	return pair
}

func TestRenewal(t *testing.T) {
	s := newSecured(t)
	const day = 24 * time.Hour
	for left, want := range map[time.Duration]time.Duration{
		-time.Minute: 365 * day, 180 * day: 365 * day, 185 * day: 185 * day,
	} {
		old := s.issue(s.ca, "10.0.0.1", true, left)
		s.nodes[0].installed.cert = slices.Concat(old.Cert, old.Key)
		s.up()
		require.WithinDuration(t, time.Now().Add(want), expiry(s.nodes[0].installed.cert), time.Hour)
	}
}

func TestOwnCertificateIsChecked(t *testing.T) {
	s := newSecured(t)
	for want, pair := range map[string]pki.Pair{
		"not 10.0.0.1":      s.issue(s.ca, "10.0.0.2", true, time.Hour),
		"URI:zue:node":      s.issue(s.ca, "10.0.0.1", false, time.Hour),
		"has expired":       s.issue(s.ca, "10.0.0.1", true, -time.Minute),
		"unknown authority": s.issue(newCA(t, time.Hour), "10.0.0.1", true, time.Hour),
		"does not match":    {Cert: s.issue(s.ca, "10.0.0.1", true, time.Hour).Cert, Key: s.ca.Key},
	} {
		s.write("node-1.pem", pair.Cert)
		s.write("node-1.key", pair.Key)
		require.ErrorContains(t, s.planCredentials(), want)
	}
}

// No step of a change of the CA can be skipped.
func TestReplaceCA(t *testing.T) {
	s, next := newSecured(t), newCA(t, time.Hour)
	s.write(caName, s.ca.Cert, s.ca.Key)
	require.ErrorContains(t, s.planCredentials(), "has a private key")
	s.write(caName, s.ca.Cert, next.Cert)
	s.write(caKeyName, next.Key)
	require.ErrorContains(t, s.planCredentials(), "a different CA")
	s.write(caKeyName, s.ca.Key)
	s.up()

	s.write(caName, next.Cert)
	require.ErrorContains(t, s.planCredentials(), "is not the key of a CA")
	s.write(caKeyName, next.Key)
	require.ErrorContains(t, s.planCredentials(), "a different CA")
	s.write(caName, s.ca.Cert, next.Cert)
	s.up()

	s.write(caName, next.Cert)
	s.up()
	require.Equal(t, expiry(slices.Concat(next.Cert, next.Key)), expiry(s.nodes[0].installed.cert))
}

func TestChangesThatSplitTheCluster(t *testing.T) {
	s := newSecured(t)
	s.nodes[0].installed = credentials{secret: []byte("older")}
	s.up() // node 1 is cut off already

	s.write("secret", []byte("new\nold"))
	require.ErrorContains(t, s.planCredentials(), "another secret")
	s.write("secret", []byte("old\nnew"))
	s.up()

	s.nodes[0].installed.tls, s.nodes[1].installed.tls, s.nodes[2].installed.tls = tlsOff, tlsOptional, tlsOptional
	require.ErrorContains(t, s.planCredentials(), "--tls=optional")
	s.nodes[0].installed.tls, s.inv.TLS = tlsRequired, ""
	require.ErrorContains(t, s.planCredentials(), "--tls=optional")
}

func TestLostTLSLine(t *testing.T) {
	s := newSecured(t)
	s.nodes, s.inv.TLS = s.nodes[:1], ""
	require.ErrorContains(t, s.planCredentials(), "--tls=off")
	s.nodes[0].Flags = map[string]string{"tls": "off"}
	require.NoError(t, s.planCredentials())
}
