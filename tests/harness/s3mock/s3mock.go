// Package s3mock is a small S3 server for tests of the commands, which keeps its objects in a directory.
package s3mock

import (
	"bytes"
	"encoding/xml"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/zue-log/zue/storage/bucket"
)

// Server serves every bucket name from one directory, in path style.
type Server struct {
	URL string
	// Overloaded makes the server respond with 503 SlowDown.
	Overloaded atomic.Bool
	// Delay, if set, returns how long a request waits before it is served. The wait ends if the client gives up.
	Delay atomic.Pointer[func(*http.Request) time.Duration]

	key     string
	objects bucket.Dir
}

// Start runs a server until the test ends. It accepts only the given access key, but does not verify signatures.
func Start(t testing.TB, key string) *Server {
	s := &Server{key: key, objects: bucket.Dir{Path: t.TempDir()}}
	server := httptest.NewServer(http.HandlerFunc(s.serve))
	t.Cleanup(server.Close)
	s.URL = server.URL
	return s
}

// SetEnvironment makes s the provider of locations without options, and hides the machine's own settings.
func (s *Server) SetEnvironment(t testing.TB) {
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": s.URL, "AWS_ENDPOINT_URL_S3": s.URL, "AWS_ACCESS_KEY_ID": s.key,
		"AWS_SECRET_ACCESS_KEY": "secret", "AWS_PROFILE": "", "AWS_EC2_METADATA_DISABLED": "true",
		"AWS_CONFIG_FILE": os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull,
	} {
		t.Setenv(name, value)
	}
}

func (s *Server) serve(w http.ResponseWriter, r *http.Request) {
	if !s.delay(r) {
		return
	}
	key := strings.TrimPrefix(r.URL.Path, "/")
	var err error
	switch {
	case s.Overloaded.Load():
		refuse(w, http.StatusServiceUnavailable, "SlowDown")
	case !strings.Contains(r.Header.Get("Authorization"), "Credential="+s.key+"/"):
		refuse(w, http.StatusForbidden, "InvalidAccessKeyId")
	case r.URL.Query().Has("prefix"):
		err = s.list(w, r, strings.TrimSuffix(key, "/")+"/")
	case r.Method == http.MethodPut:
		err = s.objects.Put(r.Context(), key, r.ContentLength, func(file io.Writer) error {
			_, err := io.Copy(file, r.Body)
			return err
		})
	case r.Method == http.MethodDelete:
		err = s.objects.Delete(r.Context(), []string{key})
	case r.Method == http.MethodGet:
		w.Header().Set("ETag", `"1"`)
		http.ServeFile(w, r, filepath.Join(s.objects.Path, key))
	default:
		refuse(w, http.StatusNotImplemented, "NotImplemented")
	}
	if err != nil {
		refuse(w, http.StatusInternalServerError, "InternalError")
	}
}

// delay waits as s.Delay says, and reports whether the client is still there.
func (s *Server) delay(r *http.Request) bool {
	delay := s.Delay.Load()
	if delay == nil {
		return true
	}
	body, err := io.ReadAll(r.Body) // the server notices a closed connection only after the body
	if err != nil {
		return false
	}
	r.Body = io.NopCloser(bytes.NewReader(body))
	select {
	case <-time.After((*delay)(r)):
		return true
	case <-r.Context().Done():
		return false
	}
}

// list sends all objects with the requested prefix on one page. root is the bucket's name and a slash.
func (s *Server) list(w io.Writer, r *http.Request, root string) error {
	type object struct {
		Key, LastModified string
		Size              int64
	}
	var listing struct {
		XMLName     xml.Name `xml:"ListBucketResult"`
		IsTruncated bool
		Contents    []object
	}
	prefix := root + r.URL.Query().Get("prefix")
	objects, err := s.objects.List(r.Context(), path.Dir(prefix), "")
	if err != nil {
		return err
	}
	for _, o := range objects {
		if strings.HasPrefix(o.Key, prefix) && !strings.Contains(o.Key, bucket.Unfinished) {
			modified := o.Modified.UTC().Format("2006-01-02T15:04:05Z")
			listing.Contents = append(listing.Contents, object{strings.TrimPrefix(o.Key, root), modified, o.Size})
		}
	}
	return xml.NewEncoder(w).Encode(listing)
}

func refuse(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	_, _ = io.WriteString(w, "<Error><Code>"+code+"</Code></Error>") // the client may be gone
}

// RecoverOnMessage overloads s until a command writes "waiting for the bucket" to the result, which passes all text on
// to stderr.
func (s *Server) RecoverOnMessage(stderr io.Writer) io.Writer {
	s.Overloaded.Store(true)
	return recovery{s, stderr}
}

type recovery struct {
	server *Server
	stderr io.Writer
}

// Write implements io.Writer.
func (r recovery) Write(p []byte) (int, error) {
	if strings.Contains(string(p), "waiting for the bucket") {
		r.server.Overloaded.Store(false)
	}
	return r.stderr.Write(p)
}
