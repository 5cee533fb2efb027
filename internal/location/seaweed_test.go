//go:build buckets

package location_test

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/tests/harness/seaweed"
)

func TestS3(t *testing.T) {
	s := seaweed.Start(t, t.TempDir())
	t.Run("plain", func(t *testing.T) { checkBucket(t, s.Open("plain/nested")) })
	t.Run("no prefix", func(t *testing.T) { checkBucket(t, s.Open("")) })
	for name, fault := range map[string]seaweed.Fault{
		"503": {Status: 503}, "stored although it fails": {Status: 500, Stored: true}, "cut": {Cut: true},
	} {
		t.Run(name, func(t *testing.T) {
			var requests atomic.Int64
			s.SetFaults(func(*http.Request) seaweed.Fault {
				if requests.Add(1)%3 == 0 {
					return seaweed.Fault{}
				}
				return fault
			})
			defer s.SetFaults(nil)
			checkBucket(t, s.Open(rand.Text()))
		})
	}
	t.Run("several pages", func(t *testing.T) {
		b, many := s.Open("pages"), make([]string, 1005)
		var writers errgroup.Group
		writers.SetLimit(8)
		for i := range many {
			many[i] = fmt.Sprintf("d/%04d", i)
			writers.Go(func() error { return put(t, b, many[i], []byte{1}) })
		}
		require.NoError(t, writers.Wait())
		require.Equal(t, many[2:], keys(t, b, "d", many[1]))
		require.NoError(t, b.Delete(t.Context(), many))
		require.Empty(t, keys(t, b, "d", ""))
	})
	t.Run("errors have no credentials", func(t *testing.T) { checkErrors(t, s) })
	s.UseTLS()
	t.Run("TLS", func(t *testing.T) { checkBucket(t, s.Open("tls")) })
}

func checkErrors(t *testing.T, s *seaweed.Server) {
	for _, status := range []int{403, 503} {
		s.SetFaults(func(*http.Request) seaweed.Fault { return seaweed.Fault{Status: status} })
		err := put(t, s.Open("errors"), "a/b", []byte{1})
		require.ErrorContains(t, err, "write s3://tests/errors/a/b: ")
		require.ErrorContains(t, err, "not now, *** with ***")
	}
	s.SetFaults(nil)
	t.Setenv("AWS_SECRET_ACCESS_KEY", "wrong")
	require.ErrorContains(t, put(t, s.Open("errors"), "a/b", []byte{1}), "403 SignatureDoesNotMatch")

	config := filepath.Join(t.TempDir(), "config")
	require.NoError(t, os.WriteFile(config, []byte("[default]\ncredential_process = echo "+seaweed.SecretKey+"\n"), 0o600))
	t.Setenv("AWS_CONFIG_FILE", config)
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	err := put(t, s.Open("errors"), "a/b", []byte{1})
	require.ErrorContains(t, err, "credential_process has failed")
	require.NotContains(t, err.Error(), seaweed.SecretKey)
}
