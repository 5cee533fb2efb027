//go:build buckets

package location_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness/azurite"
)

func openAzure(t *testing.T, path string) bucket.Bucket {
	b, err := location.Open(t.Context(), "azblob://"+path, false)
	require.NoError(t, err)
	return b
}

func TestAzure(t *testing.T) {
	clearEnvironment(t)
	signedURL := azurite.Start(t)
	t.Run("account key", func(t *testing.T) { checkBucket(t, openAzure(t, "tests/nested/"+testPrefix)) })
	t.Run("no prefix", func(t *testing.T) { checkBucket(t, openAzure(t, "tests")) })
	t.Run("missing container", func(t *testing.T) { requireUnusable(t, openAzure(t, "missing/zue")) })
	t.Run("shared access signature, short pages and a busy server", func(t *testing.T) {
		forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: signedURL.Host})
		var requests atomic.Int64
		proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if requests.Add(1)%4 == 1 {
				refuse(w, r, 503, "ServerBusy")
				return
			}
			if isListing(r) {
				r.URL.RawQuery += "&maxresults=2"
			}
			forward.ServeHTTP(w, r)
		}))
		defer proxy.Close()
		endpoint := proxy.URL + strings.TrimSuffix(signedURL.Path, "/tests")
		t.Setenv("AZURE_STORAGE_CONNECTION_STRING",
			fmt.Sprintf("BlobEndpoint=%s;SharedAccessSignature=%s", endpoint, signedURL.RawQuery))
		require.Empty(t, failedChecks(t, openAzure(t, "tests/signed")))
	})
}
