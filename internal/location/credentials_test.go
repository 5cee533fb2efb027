package location_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
)

// startRotatingProvider starts a provider that accepts only one access key, which is "key-1" at first.
func startRotatingProvider(t *testing.T) (address string, validKey *atomic.Value) {
	validKey = new(atomic.Value)
	validKey.Store("key-1")
	expired := func(r *http.Request) bool { return !header("Authorization", validKey.Load().(string))(r) }
	address = startProvider(t, refuses(expired, 403, "InvalidAccessKeyId"))
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	return address, validKey
}

func TestRotatedCredentialsFile(t *testing.T) {
	const format = "[default]\naws_access_key_id = %s\naws_secret_access_key = secret\n"
	for _, variable := range []string{"AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"} {
		t.Run(variable, func(t *testing.T) {
			address, validKey := startRotatingProvider(t)
			file := filepath.Join(t.TempDir(), "file")
			t.Setenv(variable, file)
			b := openProvider(t, address)
			require.ErrorContains(t, put(t, b, "a/1", []byte{1}), "no credentials")
			for _, key := range []string{"key-1", "key-2", "key-3"} {
				writeFile(t, file, fmt.Sprintf(format, key))
				validKey.Store(key)
				require.NoError(t, put(t, b, "a/1", []byte{1}))
			}
			for _, halfWritten := range []string{"", "[default]\naws_access_key_id = key-4\n"} {
				writeFile(t, file, halfWritten)
				require.Equal(t, []byte{1}, get(t, b, "a/1", 0, -1))
			}
			require.NoError(t, os.Remove(file))
			require.Equal(t, []byte{1}, get(t, b, "a/1", 0, -1))
		})
	}
}

func TestRefusalRunsCredentialProcessAgain(t *testing.T) {
	const format = `{"Version": 1, "AccessKeyId": %q, "SecretAccessKey": "secret"}`
	address, validKey := startRotatingProvider(t)
	config, output := filepath.Join(t.TempDir(), "config"), filepath.Join(t.TempDir(), "output")
	writeFile(t, config, "[default]\ncredential_process = cat "+output+"\n")
	t.Setenv("AWS_CONFIG_FILE", config)
	b := openProvider(t, address)
	for _, key := range []string{"key-1", "key-2"} {
		writeFile(t, output, fmt.Sprintf(format, key))
		validKey.Store(key)
		require.NoError(t, put(t, b, "a/1", []byte{1}))
	}
}

func TestRotatedAzureConnectionString(t *testing.T) {
	var valid atomic.Value
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if signature := r.URL.Query().Get("sig"); signature != valid.Load() {
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprintf(w, "<Error><Code>AuthenticationFailed</Code><Message>%s has expired</Message></Error>", signature)
		}
	}))
	defer server.Close()
	file := filepath.Join(t.TempDir(), "file")
	rotate := func(account, signature string) {
		writeFile(t, file,
			fmt.Sprintf("BlobEndpoint=%s/%s;SharedAccessSignature=sp=r&sig=%s%%3D\n", server.URL, account, signature))
		valid.Store(signature + "=")
	}
	clearEnvironment(t)
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING_FILE", file)
	rotate("account", "first")
	b, err := location.Open(t.Context(), "azblob://tests/zue", false)
	require.NoError(t, err)
	get(t, b, "a/1", 0, -1)
	rotate("account", "second")
	get(t, b, "a/1", 0, -1)
	writeFile(t, file, "BlobEnd")
	get(t, b, "a/1", 0, -1)
	_, err = b.List(t.Context(), "a", "")
	require.ErrorContains(t, err, "not a listing")

	rotate("other", "third")
	_, err = b.Get(t.Context(), "a/1", 0, -1)
	require.ErrorContains(t, err, "403 AuthenticationFailed: *** has expired")
	require.ErrorContains(t, err, "names another account")
}

func TestAzureSettings(t *testing.T) {
	clearEnvironment(t)
	_, err := location.Open(t.Context(), "azblob://tests/zue", false)
	require.ErrorContains(t, err, "set AZURE_STORAGE_ACCOUNT")
	t.Setenv("AZURE_STORAGE_ACCOUNT", "account")
	b, err := location.Open(t.Context(), "azblob://tests/zue", false)
	require.NoError(t, err)
	require.Equal(t, "azblob://tests/zue", b.String())
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "hidden")
	_, err = location.Open(t.Context(), "azblob://tests/zue", false)
	require.ErrorContains(t, err, "must have AccountName")
	require.NotContains(t, err.Error(), "hidden")
}

func TestAzureManagedIdentity(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/token" {
			fmt.Fprint(w, `{"access_token": "the-token", "expires_on": "4102444800", "resource": "https://storage.azure.com", "token_type": "Bearer"}`)
			return
		}
		fmt.Fprint(w, r.Host, r.URL.Path, " ", r.Header.Get("Authorization"))
	}))
	defer server.Close()
	trusting := server.Client().Transport.(*http.Transport)
	trusting.TLSClientConfig.ServerName = "example.com" // the name in the server's certificate
	defer func(original http.RoundTripper) { http.DefaultTransport = original }(http.DefaultTransport)
	http.DefaultTransport = trusting

	clearEnvironment(t)
	t.Setenv("AZURE_STORAGE_ACCOUNT", "account")
	t.Setenv("IDENTITY_ENDPOINT", server.URL+"/token")
	t.Setenv("IDENTITY_HEADER", "header")
	b, err := location.OpenAt(t.Context(), "azblob://tests/zue", server.Listener.Addr().String())
	require.NoError(t, err)
	require.Equal(t, "account.blob.core.windows.net/tests/zue/a/1 Bearer the-token", string(get(t, b, "a/1", 0, -1)))

	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "AccountName=account;AccountKey=a2V5")
	b, err = location.OpenAt(t.Context(), "azblob://tests/zue?account=other", server.Listener.Addr().String())
	require.NoError(t, err)
	require.Equal(t, "other.blob.core.windows.net/tests/zue/a/1 Bearer the-token", string(get(t, b, "a/1", 0, -1)))
}
