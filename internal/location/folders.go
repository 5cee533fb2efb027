package location

import (
	"context"
	"path"
	"strings"
	"sync"

	"github.com/zue-log/zue/storage/bucket"
)

// maxFoldersPerDelete limits how long one call of Delete spends on folders. Later calls remove the rest.
const maxFoldersPerDelete = 1000

// emptyFolders collects the folders of an Azure container that may be empty. With a hierarchical namespace, a folder
// remains after its last blob is deleted, and every listing returns it again. Only [remote.Delete] removes folders, so
// that a restore, which only reads, changes nothing.
//
// A wrong guess is harmless, because Azure's Delete Blob removes a folder only if it is empty at that moment, and an
// upload creates its folders again. In an account without a hierarchical namespace, the request finds nothing.
type emptyFolders struct {
	mu   sync.Mutex
	keys map[string]bool // whole keys, without a slash at the end
}

func (f *emptyFolders) add(key string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.keys[key] = true
}

// addListed adds the folders that a complete listing shows to be empty.
func (f *emptyFolders) addListed(l listing, objects []bucket.Object) {
	if folder, isFolder := strings.CutSuffix(l.prefix, "/"); isFolder && len(objects) == 0 {
		f.add(folder)
	}
	if l.foldersOnly { // it does not show what is in them
		return
	}
	inUse := map[string]bool{}
	for _, o := range objects {
		inUse[path.Dir(strings.TrimSuffix(o.Key, "/"))] = true
	}
	for _, o := range objects {
		if folder, isFolder := strings.CutSuffix(o.Key, "/"); isFolder && !inUse[folder] {
			f.add(folder)
		}
	}
}

// take returns up to maxFoldersPerDelete folders, and forgets them.
func (f *emptyFolders) take() (keys []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for key := range f.keys {
		if len(keys) == maxFoldersPerDelete {
			break
		}
		keys = append(keys, key)
		delete(f.keys, key)
	}
	return keys
}

// removeEmptyFolders removes the folders that have become empty by the deletion of the given keys, or that listings
// have found empty, and then their parents. It keeps the folders right below the prefix, of which there are only a
// few. It ignores errors, because a later listing finds the folder again.
func (b *remote) removeEmptyFolders(ctx context.Context, deletedKeys []string) {
	for _, key := range deletedKeys {
		b.emptyFolders.add(path.Dir(b.wholeKey(key)))
	}
	keptDepth := strings.Count(b.wholeKey("folder"), "/")
	_ = forEachKey(ctx, b.emptyFolders.take(), func(ctx context.Context, folder string) error {
		for ; strings.Count(folder, "/") > keptDepth; folder = path.Dir(folder) {
			err := b.service.delete(ctx, folder)
			if isTransient(err) || isTimeout(err) {
				return err // the other folders can wait, too
			}
			if err != nil {
				break
			}
		}
		return nil
	})
}
