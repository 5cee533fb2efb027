package scram

import (
	"encoding/base64"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The example of RFC 7677.
const (
	clientNonce = "rOprNGfwEbeRWgbNEkqO"
	nonce       = clientNonce + "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
	salt        = "W22ZaJ0SNY7soEsUEjb6gQ=="
	first       = "n,,n=user,r=" + clientNonce
	challenge   = "r=" + nonce + ",s=" + salt + ",i=4096"
	final       = "c=biws,r=" + nonce + ",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
	verifier    = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
)

func example(t testing.TB) Credential {
	b, err := base64.StdEncoding.DecodeString(salt)
	require.NoError(t, err)
	c := Credential{Mechanism: SHA256, Iterations: 4096, Salt: b}
	c.SetKeys(c.salted("pencil"))
	return c
}

func TestClient(t *testing.T) {
	try := func(challenge, verifier string) error {
		return authenticate("user", "pencil", clientNonce, func(m string) (string, error) {
			return map[string]string{first: challenge, final: verifier}[m], nil
		})
	}
	require.NoError(t, try(challenge, verifier))
	require.ErrorIs(t, try(challenge, strings.Replace(verifier, "6", "7", 1)), ErrProof)
	for _, change := range [][2]string{
		{"4096", "1"}, {"4096", "999999999"}, {"rOpr", "x"}, {"W22", "!"}, {",s=", ","},
	} {
		require.ErrorIs(t, try(strings.Replace(challenge, change[0], change[1], 1), verifier), ErrMalformed)
	}
}

func TestServer(t *testing.T) {
	s, err := NewServer(first)
	require.NoError(t, err)
	s.nonce = nonce
	require.Equal(t, challenge, s.Challenge(example(t), true))
	_, err = s.Verify(strings.Replace(final, "p=d", "p=e", 1))
	require.ErrorIs(t, err, ErrProof)
	got, err := s.Verify(final)
	require.NoError(t, err)
	require.Equal(t, verifier, got)

	_, err = NewServer("n,a=root,n=user,r=x")
	require.ErrorIs(t, err, ErrMalformed)
	require.Equal(t, example(t).StoredKey, example(t).StoredKeyOf("pencil"))
	require.NotEqual(t, example(t).StoredKey, example(t).StoredKeyOf("pencil "))
}

func TestServerChoosesMechanism(t *testing.T) {
	for _, c := range NewCredentials("pencil") {
		for password, want := range map[string]error{"pencil": nil, "pen": ErrProof} {
			var s *Server
			err := Authenticate("user", password, func(m string) (response string, err error) {
				if s != nil {
					return s.Verify(m)
				}
				s, err = NewServer(m)
				require.NoError(t, err)
				return s.Challenge(c, true), nil
			})
			require.ErrorIs(t, err, want, c.Mechanism)
		}
	}
}

// No fixed messages authenticate, not even those of an earlier authentication.
func FuzzServer(f *testing.F) {
	f.Add(first, final)
	c := example(f)
	f.Fuzz(func(t *testing.T, first, final string) {
		s, err := NewServer(first)
		if err == nil {
			s.Challenge(c, false)
			_, err = s.Verify(final)
		}
		require.Error(t, err)
	})
}
