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

// store has the objects of a prefix, by key. It is a [bucket.Bucket] without delays and faults. The bytes of an object never change.
type store map[string][]byte

func (s store) Put(_ context.Context, key string, _ int64, write func(io.Writer) error) error {
	var data bytes.Buffer
	if err := write(&data); err != nil {
		return err
	}
	s[key] = data.Bytes()
	return nil
}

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

func (s store) List(_ context.Context, dir, after string) (objects []bucket.Object, _ error) {
	for key, data := range s {
		if strings.HasPrefix(key, dir+"/") && key > after {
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

var errBucket = errors.New("the request has failed")

// remote is a prefix as tasks reach it, with delays and faults.
type remote struct {
	*bucketService
	prefix *prefix
}

// request suspends the running task during a request. effect may be called although the request fails, also much later.
func (r remote) request(what string, effect func()) error {
	t := r.runningTask()
	r.stats.BucketRequests++
	r.pending++
	rng := r.stream("bucket errors")
	fails := r.down() || rng.chance(r.errors)
	delay, answer := r.latency(), r.latency()
	r.note("task %d: %s, fails: %t", t.id, what, fails)
	if deaths := r.stream("uploader deaths"); t.node != nil && deaths.chance(r.deaths) {
		r.after(deaths.between(0, delay+answer), t.killNode)
	}
	answer += delay
	if fails {
		r.stats.BucketErrors++
		switch k := rng.IntN(4); {
		case k == 0:
			delay = answer + rng.between(0, 15*time.Second)
			r.stats.LateRequests++
		case k > 1:
			effect = func() {}
		}
	}
	r.after(delay, func() {
		r.pending--
		effect()
	})
	t.sleep(answer)
	if fails {
		return errBucket
	}
	return nil
}

// maxLatency is the longest time that a request takes to arrive, unless it fails.
const maxLatency = 4 * time.Second

// latency returns the time that a request or its answer takes.
func (r remote) latency() time.Duration {
	rng := r.stream("bucket latency")
	if rng.chance(r.slow) {
		return rng.between(0, maxLatency)
	}
	return rng.between(0, 10*time.Millisecond)
}

func (r remote) Put(ctx context.Context, key string, size int64, write func(io.Writer) error) error {
	r.runningTask().lastPut = key
	if local := r.runningTask().localDir(); local != nil {
		return local.Put(ctx, key, size, write)
	}
	if n := r.runningTask().node; n != nil && r.plan.bitFlips > 0 && r.stream("bit flips in uploads").chance(30) {
		r.after(0, n.flipIfSpare)
	}
	r.runningTask().sleep(r.latency()) // the log can change before write reads it
	data := bytes.NewBuffer(make([]byte, 0, size))
	if err := write(data); err != nil {
		return err
	}
	r.checkObject(key, data.Bytes())
	if isTiered(key) {
		r.runningTask().node.noteVoters()
	}
	return r.request("put "+key, func() {
		r.note("bucket: stores %s", key)
		r.prefix.put(key, data.Bytes(), r.now)
		if isTiered(key) {
			r.prefix.uploaded[key] = data.Bytes()
		}
	})
}

func (r remote) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if local := r.runningTask().localDir(); local != nil {
		return local.Get(ctx, key, offset, length)
	}
	var body io.ReadCloser
	var missing error
	if err := r.request("get "+key, func() { body, missing = r.prefix.objects.Get(ctx, key, offset, length) }); err != nil {
		return nil, err
	}
	if rng := r.stream("bucket errors"); missing == nil && rng.chance(r.errors) {
		body = io.NopCloser(io.MultiReader(io.LimitReader(body, rng.Int64N(200)), iotest.ErrReader(io.ErrUnexpectedEOF)))
	}
	return body, missing
}

func (r remote) List(ctx context.Context, dir, after string) ([]bucket.Object, error) {
	if local := r.runningTask().localDir(); local != nil {
		return local.List(ctx, dir, after)
	}
	var objects []bucket.Object
	var term uint64
	err := r.request("list "+dir, func() {
		objects, _ = r.prefix.objects.List(ctx, dir, after)
		for i, o := range objects {
			objects[i].Modified = wallTime(r.prefix.modified[o.Key])
		}
		term = r.places[r.lastCommitted].Term
	})
	if err != nil {
		return nil, err
	}
	r.runningTask().listed = term
	return objects, nil
}

func (r remote) Delete(ctx context.Context, keys []string) error {
	if local := r.runningTask().localDir(); local != nil {
		return local.Delete(ctx, keys)
	}
	for _, key := range keys {
		r.checkDeletion(key)
	}
	dir, _, _ := strings.Cut(keys[0], "/")
	if t := r.runningTask(); t.listed > t.term && slices.Contains([]string{"base", "segments", "log"}, dir) {
		r.violated("the leader of term %d deletes %s after a listing in term %d", t.term, keys[0], t.listed)
	}
	if rng := r.stream("bucket errors"); rng.chance(r.errors) { // only some of the objects are deleted
		_ = r.Delete(ctx, keys[rng.IntN(len(keys)):])
		return errBucket
	}
	return r.request("delete "+strings.Join(keys, " "), func() {
		r.note("bucket: deletes %v", keys)
		r.stats.Pruned += len(keys)
		_ = r.prefix.objects.Delete(ctx, keys)
		r.prefix.changed = r.now
	})
}

func (r remote) String() string { return r.prefix.objects.String() }
