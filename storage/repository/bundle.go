package repository

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"slices"
	"strconv"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

// A bundle holds batches of one direct topic, one after the other. Only the stubs in the log say where each one is.
// docs/internals/direct-topics.md has the design.

// Folder is the set of bundles that share a topic and a generation. They are deleted together.
type Folder struct {
	Topic      uint32
	Generation uint64
}

func topicDir(topic uint32) string { return fmt.Sprintf("%s/%d", directDir, topic) }

// String returns the beginning that the keys of the folder's bundles share.
func (f Folder) String() string { return fmt.Sprintf("%s/%d", topicDir(f.Topic), f.Generation) }

// BundleKey returns the key of a bundle.
func BundleKey(id batch.BundleID) string {
	return fmt.Sprintf("%s/%x", Folder{id.Topic, id.Generation}, id.Name)
}

// WriteBundle uploads a bundle with the given batches.
func WriteBundle(ctx context.Context, b bucket.Bucket, id batch.BundleID, batches [][]byte) error {
	size := 0
	for _, body := range batches {
		size += len(body)
	}
	return Transfer{}.put(ctx, b, BundleKey(id), int64(size), func(w io.Writer) error {
		for _, body := range batches {
			if _, err := w.Write(body); err != nil {
				return err
			}
		}
		return nil
	})
}

// ReadBundle returns the verified contents of the bundle that a stub names. The error may wrap [ErrMissing] or
// [ErrDamaged].
func ReadBundle(ctx context.Context, b bucket.Bucket, s batch.Stub) ([]byte, error) {
	return Transfer{}.load(ctx, b, BundleKey(s.Bundle), int64(s.BundleSize))
}

// ReadBatches downloads the batches of stubs that are adjacent in one bundle, with one request. It passes each batch to
// deliver as soon as it is verified. The error may wrap [ErrMissing] or [ErrDamaged].
func ReadBatches(ctx context.Context, b bucket.Bucket, stubs []batch.Stub, deliver func(body []byte)) error {
	first, last := stubs[0], stubs[len(stubs)-1]
	key := BundleKey(first.Bundle)
	r, err := b.Get(ctx, key, int64(first.Position), int64(last.Position+last.Length-first.Position))
	if errors.Is(err, fs.ErrNotExist) {
		return missingError(key)
	}
	if err != nil {
		return err
	}
	defer r.Close() // only read
	for _, s := range stubs {
		body, err := io.ReadAll(io.LimitReader(r, int64(s.Length)))
		if err != nil {
			return err
		}
		if _, err := BatchAt(body, s, s.Position); err != nil {
			return err
		}
		deliver(body)
	}
	return nil
}

// BatchAt returns the verified batch of a stub, as a slice of data, which holds the bundle from position start on. The
// error wraps [ErrDamaged].
func BatchAt(data []byte, s batch.Stub, start uint32) ([]byte, error) {
	from, to := int64(s.Position)-int64(start), int64(s.Position+s.Length)-int64(start)
	if from < 0 || to > int64(len(data)) || batch.Checksum(data[from:to]) != s.Checksum {
		return nil, damagedError(BundleKey(s.Bundle),
			fmt.Sprintf("the batch at byte %d is not the one in the log", s.Position))
	}
	return data[from:to:to], nil
}

// CheckBundle returns an error that wraps [ErrMissing] if the bucket does not have a bundle.
func CheckBundle(ctx context.Context, b bucket.Bucket, id batch.BundleID) error {
	found, err := Exists(ctx, b, BundleKey(id))
	if err == nil && !found {
		return missingError(BundleKey(id))
	}
	return err
}

// VerifyBundles reads the bundles that the stubs name, each from the first bucket that has it. For each one, it returns
// the index of that bucket, and an error that wraps [ErrMissing] or [ErrDamaged], or nil.
func VerifyBundles(
	ctx context.Context, buckets []bucket.Bucket, stubs []batch.Stub, t Transfer,
) (found []int, damage []error, err error) {
	found, damage = make([]int, len(stubs)), make([]error, len(stubs))
	err = t.forEach(ctx, len(stubs), func(ctx context.Context, i int) error {
		for found[i] = range buckets {
			_, damage[i] = t.load(ctx, buckets[found[i]], BundleKey(stubs[i].Bundle), int64(stubs[i].BundleSize))
			if !errors.Is(damage[i], ErrMissing) {
				break
			}
		}
		if isDamage(damage[i]) {
			return nil
		}
		return damage[i]
	})
	return found, damage, err
}

// Floors says which folders a base backup, and every point after it, can need. The zero value needs all of them.
type Floors struct {
	// Topics has the oldest generation that each direct topic needs, by the number of its first partition.
	Topics map[uint32]uint64 `json:"topics,omitempty"`
	// Topics whose first partition is NextPartition or later did not exist yet. Their floor is NewTopics.
	NextPartition uint32 `json:"next_partition"`
	NewTopics     uint64 `json:"new_topics"`
}

// Needs reports whether a folder may have bundles that are needed.
func (f *Floors) Needs(folder Folder) bool {
	floor, listed := f.Topics[folder.Topic]
	switch {
	case listed:
	case folder.Topic >= f.NextPartition:
		floor = f.NewTopics
	default:
		floor = math.MaxUint64 // the topic was deleted, and its number is never used again
	}
	return folder.Generation >= floor
}

// NeedsFolder reports whether a folder may have bundles that a restore from one of the base backups needs. It is true
// if no base backup has a readable manifest.
func (c *Contents) NeedsFolder() func(Folder) bool {
	var all []Floors
	for _, base := range c.BaseBackups {
		if base.hasManifest() {
			all = append(all, base.manifest.Floors)
		}
	}
	return func(folder Folder) bool {
		return len(all) == 0 || slices.ContainsFunc(all, func(f Floors) bool { return f.Needs(folder) })
	}
}

// ListFolders returns the folders of bundles in a bucket, without listing the bundles if the bucket can avoid that.
func ListFolders(ctx context.Context, b bucket.Bucket) (folders []Folder, err error) {
	topics, err := listNumbers(ctx, b, directDir, 32)
	if err != nil {
		return nil, err
	}
	for _, topic := range topics {
		generations, err := listNumbers(ctx, b, topicDir(uint32(topic)), 64)
		if err != nil {
			return nil, err
		}
		for _, generation := range generations {
			folders = append(folders, Folder{uint32(topic), generation})
		}
	}
	return folders, nil
}

// listNumbers returns the names of the folders in dir that are numbers of the given width, in ascending order.
func listNumbers(ctx context.Context, b bucket.Bucket, dir string, bits int) (numbers []uint64, err error) {
	names, err := bucket.ListFolders(ctx, b, dir)
	for _, name := range names {
		if n, err := strconv.ParseUint(name, 10, bits); err == nil && strconv.FormatUint(n, 10) == name {
			numbers = append(numbers, n)
		}
	}
	slices.Sort(numbers)
	return numbers, err
}

// Delete deletes the folder's bundles, and the leftovers of their interrupted uploads. It calls the bucket's Delete
// even if there are none, so that the bucket can remove the empty folder.
func (f Folder) Delete(ctx context.Context, b bucket.Bucket) error {
	objects, err := b.List(ctx, f.String(), "")
	if err != nil {
		return err
	}
	keys := make([]string, len(objects))
	for i, o := range objects {
		keys[i] = o.Key
	}
	return b.Delete(ctx, keys)
}

// Copy copies the folder's bundles that the second bucket does not have. A damaged one is copied as it is, because
// each of its batches has a checksum of its own, and may be intact.
func (f Folder) Copy(ctx context.Context, from, to bucket.Bucket, t Transfer) error {
	objects, err := from.List(ctx, f.String(), "")
	if err != nil {
		return err
	}
	present, err := to.List(ctx, f.String(), "")
	if err != nil {
		return err
	}
	sizes := map[string]int64{}
	for _, o := range present {
		sizes[o.Key] = o.Size
	}
	objects = slices.DeleteFunc(objects, func(o bucket.Object) bool {
		return sizes[o.Key] == o.Size || o.Size > batch.MaxBundleSize+trailerBytes
	})
	return t.forEach(ctx, len(objects), func(ctx context.Context, i int) error {
		data, err := Transfer{}.load(ctx, from, objects[i].Key, max(objects[i].Size-trailerBytes, 0))
		if isDamage(err) {
			return copyUnverified(ctx, from, to, objects[i].Key)
		}
		if err != nil {
			return err
		}
		return t.put(ctx, to, objects[i].Key, int64(len(data)), func(w io.Writer) error {
			_, err := w.Write(data)
			return err
		})
	})
}

// copyUnverified copies an object with its checksum, whether that fits or not. It does nothing if the object is gone.
func copyUnverified(ctx context.Context, from, to bucket.Bucket, key string) error {
	body, err := from.Get(ctx, key, 0, batch.MaxBundleSize+trailerBytes)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer body.Close() // only read
	data, err := io.ReadAll(body)
	if err != nil {
		return err
	}
	return to.Put(ctx, key, int64(len(data)), func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	})
}
