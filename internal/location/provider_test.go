package location_test

import (
	"bytes"
	"cmp"
	"crypto/md5"
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"encoding/pem"
	"encoding/xml"
	"fmt"
	"io"
	"log"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
)

// testPrefix has characters that change when they are URL-encoded.
const testPrefix = "zue 1+1"

// habit handles a request in the way of some provider. It can pass the request on to a well-behaved store.
type habit func(w http.ResponseWriter, r *http.Request, store *fakeS3)

func wellBehaved(w http.ResponseWriter, r *http.Request, store *fakeS3) { store.serve(w, r) }

// fakeS3 is a bucket called "tests" in memory. Its listings have two keys on a page. It does not verify signatures.
type fakeS3 struct {
	mu      sync.Mutex
	objects map[string][]byte
}

// providerTLS has the certificate that the environment trusts after startProvider.
var providerTLS *tls.Config

// startProvider starts an S3 server with a habit, points the environment at it, and returns its address. It uses TLS,
// because only then does the SDK use trailing checksums.
func startProvider(t *testing.T, h habit) string {
	store := &fakeS3{objects: map[string][]byte{}}
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { h(w, r, store) }))
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	providerTLS = server.TLS
	t.Cleanup(server.Close)
	ca := filepath.Join(t.TempDir(), "ca.pem")
	writeFile(t, ca, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
	clearEnvironment(t)
	for name, value := range map[string]string{
		"AWS_ACCESS_KEY_ID": "the-key", "AWS_SECRET_ACCESS_KEY": "the-secret", "AWS_CA_BUNDLE": ca, "AWS_EC2_METADATA_DISABLED": "true",
		"AWS_CONFIG_FILE": os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull, "AWS_ENDPOINT_URL": "https://example.com",
	} {
		t.Setenv(name, value)
	}
	return server.Listener.Addr().String()
}

// clearEnvironment hides the machine's own credentials and proxies.
func clearEnvironment(t *testing.T) {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "AWS_") || strings.HasPrefix(name, "AZURE_") || strings.HasSuffix(strings.ToUpper(name), "_PROXY") {
			t.Setenv(name, "") // restores the variable after the test
			require.NoError(t, os.Unsetenv(name))
		}
	}
}

func writeFile(t *testing.T, path, text string) {
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
}

func openProvider(t *testing.T, address string) bucket.Bucket {
	b, err := location.OpenAt(t.Context(), "s3://tests/"+testPrefix, address)
	require.NoError(t, err)
	return b
}

func refuse(w http.ResponseWriter, r *http.Request, status int, code string) {
	_, _ = io.Copy(io.Discard, r.Body)
	w.WriteHeader(status)
	fmt.Fprintf(w, "%s<Error><Code>%s</Code><Message>refused</Message></Error>", xml.Header, code)
}

func isListing(r *http.Request) bool { return r.URL.Query().Has("prefix") }

func (s *fakeS3) serve(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil || !hasRightDigests(r.Header, body) {
		refuse(w, r, 400, "BadDigest")
		return
	}
	if isListing(r) {
		s.list(r).send(w)
		return
	}
	key := strings.TrimPrefix(strings.TrimPrefix(r.URL.Path, "/tests"), "/")
	s.mu.Lock()
	defer s.mu.Unlock()
	data, exists := s.objects[key]
	switch {
	case r.Method == http.MethodPut:
		s.objects[key] = body
	case r.Method == http.MethodPost:
		s.deleteBatch(w, body)
	case r.Method == http.MethodDelete:
		delete(s.objects, key)
		w.WriteHeader(http.StatusNoContent)
	case exists:
		w.Header().Set("ETag", fmt.Sprintf(`"%x"`, md5.Sum(data)))
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(data))
	default:
		refuse(w, r, 404, "NoSuchKey")
	}
}

func hasRightDigests(h http.Header, body []byte) bool {
	sum, signed := md5.Sum(body), h.Get("X-Amz-Content-Sha256")
	rightMD5 := h.Get("Content-Md5") == "" || h.Get("Content-Md5") == base64.StdEncoding.EncodeToString(sum[:])
	return rightMD5 && (signed == "UNSIGNED-PAYLOAD" || signed == fmt.Sprintf("%x", sha256.Sum256(body)))
}

func (s *fakeS3) deleteBatch(w io.Writer, body []byte) {
	var request struct {
		Keys []string `xml:"Object>Key"`
	}
	_ = xml.Unmarshal(body, &request)
	fmt.Fprint(w, "<DeleteResult>")
	for _, key := range request.Keys {
		delete(s.objects, key)
		fmt.Fprintf(w, "<Deleted><Key>%s</Key></Deleted>", key)
	}
	fmt.Fprint(w, "</DeleteResult>")
}

type listing struct {
	XMLName               xml.Name `xml:"ListBucketResult"`
	IsTruncated           bool
	NextContinuationToken string `xml:",omitempty"`
	EncodingType          string `xml:",omitempty"`
	Contents              []listedObject
}

type listedObject struct {
	Key          string
	Size         int
	LastModified string `xml:",omitempty"`
}

func (l *listing) send(w io.Writer) { _ = xml.NewEncoder(w).Encode(l) }

func (s *fakeS3) list(r *http.Request) *listing {
	s.mu.Lock()
	defer s.mu.Unlock()
	query, l := r.URL.Query(), &listing{}
	after := cmp.Or(query.Get("continuation-token"), query.Get("start-after"), query.Get("marker"))
	for _, key := range slices.Sorted(maps.Keys(s.objects)) {
		if key > after && strings.HasPrefix(key, query.Get("prefix")) {
			l.Contents = append(l.Contents,
				listedObject{key, len(s.objects[key]), time.Now().UTC().Format(time.RFC3339)})
		}
	}
	if len(l.Contents) > 2 {
		l.Contents = l.Contents[:2]
		l.IsTruncated = true
		if query.Has("list-type") {
			l.NextContinuationToken = l.Contents[1].Key
		}
	}
	return l
}
