// Package repository reads and writes the objects that Zue keeps in a [bucket.Bucket]. A repository contains:
//
//   - base backups, which are snapshots of the whole log, each with a manifest that lists its segments;
//   - archived segments, which hold the entries appended after a base backup, like PostgreSQL's archived WAL;
//   - a head object, which reserves the repository for one cluster and records how far a restore reaches;
//   - tiered objects, which hold old batches of one partition;
//   - bundles, which hold batches of one direct topic;
//   - claims, empty objects with which copies of a cluster detect each other.
//
// FORMAT.md describes the objects, and docs/internals/continuous-backup.md the invariants. To back up and restore:
//
//	contents, err := repository.List(ctx, b, repository.Transfer{})
//	written, err := contents.WriteBaseBackup(ctx, source, repository.BaseBackupOptions{Time: time.Now()})
//	plan, err := contents.Plan(repository.Point{})
//	err = plan.Fetch(ctx, vfs.OS{}, "dir", repository.Transfer{Parallel: 8})
//
// Besides the errors that they name, all functions with a context return errors of the context and of the bucket.
package repository

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"io/fs"
	"sync"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
)

// The directories in a cluster's backup.
const (
	headDir    = "head"     // which cluster the backup belongs to, and how far it can be restored
	baseDir    = "base"     // the list of files of each base backup (a full copy of the log)
	segmentDir = "segments" // those files
	logDir     = "log"      // the entries that were appended after a base backup
	tierDir    = "tier"     // records in tiered storage
	directDir  = "direct"   // bundles of direct topics
	checkDir   = "check"    // temporary objects that test access to the bucket
	writerDir  = "writer"   // markers with which leaders declare that they write here
	damagedDir = "damaged"  // markers for objects that were found damaged
)

const (
	// version is the format version of manifests and heads, and tieredVersion is that of tiered objects.
	version       = 2
	tieredVersion = 1
	// trailerBytes is the length of the checksum at the end of each object: 8 hexadecimal digits and a newline.
	trailerBytes = 9
	// maxDocumentBytes bounds a manifest. It suffices for a million segments.
	maxDocumentBytes = 256 << 20
)

var (
	// ErrEmpty means that a repository has no base backup, or not the requested one.
	ErrEmpty = errors.New("there is no backup")
	// ErrMissing says that an object was deleted by another program.
	ErrMissing = errors.New("an object is missing")
	// ErrDamaged says that an object does not have the contents with which it was written.
	ErrDamaged = errors.New("an object is damaged")
)

// Transfer configures the concurrency and the progress reporting of uploads and downloads.
type Transfer struct {
	// Parallel is the number of concurrent requests. Below 2, the caller's goroutine makes them, in order.
	Parallel int
	// Progress, if set, is called with the bytes that were transferred since its last call. Calls may be concurrent.
	Progress func(bytes int)
}

// forEach calls do for the numbers from 0 to n-1. After the first error, it cancels the other calls.
func (t Transfer) forEach(ctx context.Context, n int, do func(ctx context.Context, i int) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var running sync.WaitGroup
	slots := make(chan struct{}, max(t.Parallel, 1))
	for i := 0; i < n && ctx.Err() == nil; i++ {
		slots <- struct{}{}
		call := func() {
			if err := do(ctx, i); err != nil {
				cancel(err)
			}
			<-slots
		}
		if t.Parallel > 1 {
			running.Go(call)
		} else {
			call()
		}
	}
	running.Wait()
	return context.Cause(ctx)
}

// checksum is an io.Writer that computes the CRC with which each object ends. It also counts the bytes, and reports
// them as progress.
type checksum struct {
	crc      hash.Hash32
	bytes    int64
	progress func(int) // may be nil
}

// newChecksum starts the checksum of an object. It includes the key, so that contents under the wrong key count as
// damaged.
func (t Transfer) newChecksum(key string) *checksum {
	c := &checksum{crc: crc32.New(castagnoli), progress: t.Progress}
	c.crc.Write([]byte(key))
	return c
}

// Write implements io.Writer.
func (c *checksum) Write(p []byte) (int, error) {
	c.bytes += int64(len(p))
	if c.progress != nil {
		c.progress(len(p))
	}
	return c.crc.Write(p)
}

// trailer returns the checksum in the form in which it ends an object.
func (c *checksum) trailer() []byte { return fmt.Appendf(nil, "%08x\n", c.crc.Sum32()) }

// put uploads an object, and appends a checksum. The write callback must produce exactly size bytes of contents.
func (t Transfer) put(ctx context.Context, b bucket.Bucket, key string, size int64, write func(io.Writer) error) error {
	return b.Put(ctx, key, size+trailerBytes, func(w io.Writer) error {
		sum := t.newChecksum(key)
		if err := write(io.MultiWriter(sum, w)); err != nil {
			return err
		}
		if sum.bytes != size {
			return fmt.Errorf("write %s: it has %d bytes instead of %d", key, sum.bytes, size)
		}
		_, err := w.Write(sum.trailer())
		return err
	})
}

// get downloads an object with size bytes of contents, and streams them to the read callback, which must consume them
// all. It then verifies the checksum at the object's end. The error wraps ErrMissing or ErrDamaged if the object is
// missing or damaged.
func (t Transfer) get(ctx context.Context, b bucket.Bucket, key string, size int64, read func(io.Reader) error) error {
	body, err := b.Get(ctx, key, 0, size+trailerBytes)
	if errors.Is(err, fs.ErrNotExist) {
		return missingError(key)
	}
	if err != nil {
		return err
	}
	defer body.Close() // only read
	sum := t.newChecksum(key)
	err = read(io.TeeReader(io.LimitReader(body, size), sum))
	if damage := storage.DamageIn(err); damage != nil {
		return damagedError(key, damage.Reason)
	}
	if err != nil {
		return err
	}
	trailer, err := io.ReadAll(body)
	if err == nil && !bytes.Equal(trailer, sum.trailer()) {
		return damagedError(key, "its checksum is wrong")
	}
	return err
}

// load returns the verified contents of an object.
func (t Transfer) load(ctx context.Context, b bucket.Bucket, key string, size int64) ([]byte, error) {
	var data bytes.Buffer
	data.Grow(int(size) + bytes.MinRead)
	err := t.get(ctx, b, key, size, func(r io.Reader) error {
		_, err := data.ReadFrom(r)
		return err
	})
	return data.Bytes(), err
}

func missingError(key string) error         { return fmt.Errorf("%w: %s", ErrMissing, key) }
func damagedError(key, reason string) error { return fmt.Errorf("%w: %s: %s", ErrDamaged, key, reason) }

// isDamage reports whether an error is about the contents of the repository, and not about reaching it.
func isDamage(err error) bool { return errors.Is(err, ErrMissing) || errors.Is(err, ErrDamaged) }

// document holds the format version, the field that all JSON objects in a repository begin with.
type document struct {
	Version int `json:"version"`
}

func (d document) formatVersion() int { return d.Version }

// putJSON stores v as one line of JSON, followed by a checksum.
func putJSON(ctx context.Context, b bucket.Bucket, key string, v any) error {
	data, err := json.Marshal(v)
	if err != nil {
		return err
	}
	data = append(data, '\n')
	return Transfer{}.put(ctx, b, key, int64(len(data)), func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	})
}

// getJSON reads a JSON object into v, and verifies its checksum and version. The error wraps ErrMissing, ErrDamaged or
// storage.ErrVersion.
func getJSON(ctx context.Context, b bucket.Bucket, key string, v interface{ formatVersion() int }) error {
	body, err := b.Get(ctx, key, 0, -1) // read to the end, because the object may be rewritten with another size
	if errors.Is(err, fs.ErrNotExist) {
		return missingError(key)
	}
	if err != nil {
		return err
	}
	defer body.Close() // only read
	data, err := io.ReadAll(io.LimitReader(body, maxDocumentBytes))
	if err != nil {
		return err
	}
	end := max(len(data)-trailerBytes, 0)
	sum := Transfer{}.newChecksum(key)
	sum.Write(data[:end])
	if !bytes.Equal(data[end:], sum.trailer()) {
		return damagedError(key, "its checksum is wrong")
	}
	err = json.Unmarshal(data[:end], v)
	if err == nil && v.formatVersion() == version {
		return nil
	}
	// Decode the version alone, because the fields of another version may have made the decoder stop early.
	var d document
	if json.Unmarshal(data[:end], &d) == nil && d.Version != version {
		return fmt.Errorf("%s: %w %d: this program reads version %d, so use the release that wrote the backup",
			key, storage.ErrVersion, d.Version, version)
	}
	return damagedError(key, fmt.Sprint(err))
}

// jsonPosition is the JSON form of a storage.Position. The chain hash is a string, because many JSON parsers round
// large numbers.
type jsonPosition struct {
	Index     uint64 `json:"index"`
	Term      uint64 `json:"term"`
	Offset    uint64 `json:"offset"`
	ChainHash uint64 `json:"chain_hash,string"`
}

// Cluster is the id of a cluster. It is 0 in the standalone backups that "zue-client backup" makes.
type Cluster uint64

// String returns 16 hexadecimal digits.
func (c Cluster) String() string { return fmt.Sprintf("%016x", uint64(c)) }

// MarshalText implements encoding.TextMarshaler.
func (c Cluster) MarshalText() ([]byte, error) { return []byte(c.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler. It accepts only the results of String.
func (c *Cluster) UnmarshalText(text []byte) error {
	if _, err := fmt.Sscanf(string(text), "%x", (*uint64)(c)); err != nil || c.String() != string(text) {
		return fmt.Errorf("cluster %q: must have 16 hexadecimal digits", text)
	}
	return nil
}
