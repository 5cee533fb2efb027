package location_test

import (
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// hierarchicalAzure lists and deletes like a container with a hierarchical namespace.
type hierarchicalAzure struct {
	mu       sync.Mutex
	isFolder map[string]bool // has all blobs and folders
}

// add creates blobs, and folders if the key ends with a slash.
func (a *hierarchicalAzure) add(keys ...string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, key := range keys {
		a.isFolder[path.Clean(key)] = strings.HasSuffix(key, "/")
		for folder := path.Dir(key); folder != "."; folder = path.Dir(folder) {
			a.isFolder[folder] = true
		}
	}
}

func (a *hierarchicalAzure) below(prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(a.isFolder)), func(key string) bool { return !strings.HasPrefix(key, prefix) })
}

func (a *hierarchicalAzure) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	a.mu.Lock()
	defer a.mu.Unlock()
	key := strings.TrimPrefix(r.URL.Path, "/tests/")
	_, exists := a.isFolder[key]
	switch {
	case isListing(r):
		a.list(w, r.URL.Query().Get("prefix"), r.URL.Query().Has("delimiter"))
	case !exists:
		refuse(w, r, 404, "BlobNotFound")
	case len(a.below(key+"/")) > 0:
		refuse(w, r, 409, "DirectoryIsNotEmpty")
	default:
		delete(a.isFolder, key)
		w.WriteHeader(http.StatusAccepted)
	}
}

func (a *hierarchicalAzure) list(w http.ResponseWriter, prefix string, delimited bool) {
	fmt.Fprint(w, "<EnumerationResults><Blobs>")
	for _, key := range a.below(prefix) {
		if !delimited {
			fmt.Fprintf(w, "<Blob><Name>%s</Name><Metadata><hdi_isfolder>%t</hdi_isfolder></Metadata><Properties>"+
				"<Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified></Properties></Blob>", key, a.isFolder[key])
		} else if a.isFolder[key] && path.Dir(key)+"/" == prefix {
			fmt.Fprintf(w, "<BlobPrefix><Name>%s/</Name></BlobPrefix>", key)
		}
	}
	fmt.Fprint(w, "</Blobs></EnumerationResults>")
}

func startHierarchical(t *testing.T, keys ...string) (*hierarchicalAzure, bucket.Bucket) {
	azure := &hierarchicalAzure{isFolder: map[string]bool{}}
	azure.add(keys...)
	server := httptest.NewServer(azure)
	t.Cleanup(server.Close)
	clearEnvironment(t)
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "BlobEndpoint="+server.URL+";SharedAccessSignature=sig=signature")
	b, err := location.Open(t.Context(), "azblob://tests/my/zue", false)
	require.NoError(t, err)
	return azure, b
}

func TestAzureRemovesFoldersOfBundles(t *testing.T) {
	azure, b := startHierarchical(t,
		"my/zue/direct/1/1/a", "my/zue/direct/1/2/b", "my/zue/direct/2/1/c", "my/zue/direct/3/1/", "my/zue/direct/4/")
	folders, err := repository.ListFolders(t.Context(), b)
	require.NoError(t, err)
	for _, folder := range folders {
		if folder != (repository.Folder{Topic: 1, Generation: 2}) {
			require.NoError(t, folder.Delete(t.Context(), b))
		}
	}
	require.Equal(t, []string{"my/zue/direct/1", "my/zue/direct/1/2", "my/zue/direct/1/2/b"}, azure.below("my/zue/direct/"))
}

func TestAzureRemovesListedFoldersIfStillEmpty(t *testing.T) {
	azure, b := startHierarchical(t, "my/zue/tier/1/", "my/zue/tier/2/", "my/zue/tier/3/a", "my/zue/log/1/b")
	require.Equal(t, []string{"tier/3/a"}, keys(t, b, "tier", ""))
	require.Len(t, azure.below("my/zue/tier/"), 4, "a listing changes nothing")
	azure.add("my/zue/tier/2/new")
	require.NoError(t, b.Delete(t.Context(), []string{"log/1/b"}))
	require.Equal(t, []string{
		"my/zue/log", "my/zue/tier", "my/zue/tier/2", "my/zue/tier/2/new", "my/zue/tier/3", "my/zue/tier/3/a",
	}, azure.below("my/zue/"))
}
