package sim

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"testing/iotest"
	"time"

	"github.com/zue-log/zue/storage/bucket"
)

// store is an in-memory [bucket.Bucket] without delays or faults. It maps keys to contents, which are never modified in
// place.
type store map[string][]byte

func (s store) Put(_ context.Context, key string, _ int64, write func(io.Writer) error) error {
	var data bytes.Buffer
	if err := write(&data); err != nil {
		return err
	}
	s[key] = data.Bytes()
	return nil
}

// Get returns a byte range of an object. A negative length means up to the end.
func (s store) Get(_ context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	data, found := s[key]
	if !found {
		return nil, fs.ErrNotExist
	}
	if length < 0 {
		length = int64(len(data))
	}
	return io.NopCloser(io.NewSectionReader(bytes.NewReader(data), offset, length)), nil
}

// List returns the objects under dir whose keys sort after afterKey, in the order of their keys.
func (s store) List(_ context.Context, dir, afterKey string) (objects []bucket.Object, _ error) {
	for key, data := range s {
		if strings.HasPrefix(key, dir+"/") && key > afterKey {
			objects = append(objects, bucket.Object{Key: key, Size: int64(len(data))})
		}
	}
	slices.SortFunc(objects, func(a, b bucket.Object) int { return strings.Compare(a.Key, b.Key) })
	return objects, nil
}

func (s store) Delete(_ context.Context, keys []string) error {
	for _, key := range keys {
		delete(s, key)
	}
	return nil
}

func (s store) String() string { return "the simulated bucket" }

func (s store) keys() []string { return slices.Sorted(maps.Keys(s)) }

// errBucket is the error of an injected object store failure.
var errBucket = errors.New("the request has failed")

// remote is the [bucket.Bucket] that uploaders use. It adds latency and failures, and checks each upload and deletion.
type remote struct {
	*bucketService
	prefix *prefix
}

// request simulates one request to the object store, and suspends the running task until the response. The callback
// apply performs the operation in the store. Sometimes the sender's process is killed during the request.
func (r remote) request(what string, apply func()) error {
	t := r.runningTask()
	r.stats.BucketRequests++
	rng := r.random("bucket errors")
	fails := r.down() || rng.faultOneIn(r.errorOneIn)
	delay, responseDelay := r.latency(), r.latency()
	r.tracef("task %d: %s, fails: %t", t.id, what, fails)
	if deaths := r.random("uploader deaths"); t.node != nil && deaths.faultOneIn(r.killOneIn) {
		r.after(deaths.between(0, delay+responseDelay), t.killNode)
	}
	responseDelay += delay
	if fails {
		r.stats.BucketErrors++
		// Of the failed requests, a quarter take effect long after the error, a quarter take effect on time, and half
		// never do.
		switch k := rng.IntN(4); {
		case k == 0:
			delay = responseDelay + rng.between(0, 15*time.Second)
			r.stats.LateRequests++
		case k > 1:
			apply = func() {}
		}
	}
	r.after(delay, apply)
	t.sleep(responseDelay)
	if fails {
		return errBucket
	}
	return nil
}

// maxLatency is the longest time that a request takes to arrive, unless it fails.
const maxLatency = 4 * time.Second

// latency returns a random one-way delay between a node and the object store.
func (r remote) latency() time.Duration {
	rng := r.random("bucket latency")
	if rng.faultOneIn(r.slowOneIn) {
		return rng.between(0, maxLatency)
	}
	return rng.between(0, 10*time.Millisecond)
}

// Put checks and uploads an object. If the node's bucket is unmounted, the object goes to a local directory instead.
func (r remote) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	r.runningTask().lastPut = key
	if local := r.runningTask().localDir(); local != nil {
		if isBundle(key) { // the bucket may be back before the bundle is looked for
			r.runningTask().sleep(r.latency())
		}
		return local.Put(ctx, key, size, write)
	}
	if n := r.runningTask().node; n != nil && r.plan.bitFlips > 0 && r.random("bit flips in uploads").faultOneIn(30) {
		// Corrupt the node's log during the upload. The corruption must not reach the bucket.
		r.after(0, n.flipIfSpare)
	}
	r.runningTask().sleep(r.latency()) // the log can change before write reads it
	data := bytes.NewBuffer(make([]byte, 0, size))
	if err := write(data); err != nil {
		return err
	}
	r.checkObject(key, data.Bytes())
	if isTiered(key) {
		// A later check needs the number of voters, to verify that a majority could see the object.
		r.runningTask().node.noteVoters()
	}
	return r.request("put "+key, func() {
		r.tracef("bucket: stores %s", key)
		r.prefix.put(key, data.Bytes(), r.now)
		if isTiered(key) {
			r.prefix.uploaded[key] = data.Bytes()
		}
	})
}

// Get downloads a part of an object. Sometimes the body breaks off with an error.
func (r remote) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	// If the bucket's file system is not mounted, the node sees a local directory instead.
	if local := r.runningTask().localDir(); local != nil {
		return local.Get(ctx, key, offset, length)
	}
	var body io.ReadCloser
	var missing error
	err := r.request("get "+key, func() { body, missing = r.prefix.objects.Get(ctx, key, offset, length) })
	if err != nil {
		return nil, err
	}
	if rng := r.random("bucket errors"); missing == nil && rng.faultOneIn(r.errorOneIn) {
		partial := io.LimitReader(body, rng.Int64N(200))
		body = io.NopCloser(io.MultiReader(partial, iotest.ErrReader(io.ErrUnexpectedEOF)))
	}
	return body, missing
}

// List lists objects. It remembers the cluster's Raft term, so that Delete can catch a deposed leader that acts on the
// listing.
func (r remote) List(ctx context.Context, dir, afterKey string) ([]bucket.Object, error) {
	// The bucket may be a network share that is not mounted. The node then sees a local directory instead.
	if local := r.runningTask().localDir(); local != nil {
		return local.List(ctx, dir, afterKey)
	}
	var objects []bucket.Object
	var term uint64
	err := r.request("list "+dir, func() {
		objects, _ = r.prefix.objects.List(ctx, dir, afterKey)
		for i, o := range objects {
			objects[i].Modified = wallTime(r.prefix.modified[o.Key])
		}
		term = r.committedPositions[r.lastCommitted].Term
	})
	if err != nil {
		return nil, err
	}
	r.runningTask().listedTerm = term
	return objects, nil
}

// Delete checks that the caller may delete the objects, and deletes them. Sometimes it deletes only a part, and fails.
func (r remote) Delete(ctx context.Context, keys []string) error {
	if len(keys) == 0 {
		return nil
	}
	// If the bucket's file system is not mounted, the node sees a local directory instead.
	if local := r.runningTask().localDir(); local != nil {
		return local.Delete(ctx, keys)
	}
	for _, key := range keys {
		r.checkDeletion(key)
	}
	dir, _, _ := strings.Cut(keys[0], "/")
	// A listing from a later term may show the next leader's uploads, so a deposed leader must not use it to delete
	// backup objects.
	isBackup := slices.Contains([]string{"base", "segments", "log"}, dir)
	if t := r.runningTask(); isBackup && t.listedTerm > t.leaderTerm {
		r.failRun("the leader of term %d deletes %s after a listing in term %d", t.leaderTerm, keys[0], t.listedTerm)
	}
	if rng := r.random("bucket errors"); rng.faultOneIn(r.errorOneIn) { // only some of the objects are deleted
		_ = r.Delete(ctx, keys[rng.IntN(len(keys)):])
		return errBucket
	}
	return r.request("delete "+strings.Join(keys, " "), func() {
		r.tracef("bucket: deletes %v", keys)
		r.stats.DeletedObjects += len(keys)
		_ = r.prefix.objects.Delete(ctx, keys)
		r.prefix.changedAt = r.now
	})
}

func (r remote) String() string { return r.prefix.objects.String() }
