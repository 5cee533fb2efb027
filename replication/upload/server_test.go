package upload

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

const day = 24 * time.Hour

// clock is the time of all servers and buckets of a test.
type clock struct{ elapsed time.Duration }

func (c *clock) now() time.Time { return time.Unix(1_900_000_000, 0).Add(c.elapsed) }

type storedObject struct {
	data     []byte
	modified time.Time
}

// memBucket is a bucket in memory. before, if set, is called before each request, and can make it fail.
type memBucket struct {
	clock   *clock
	objects map[string]storedObject
	before  func(request string) error
}

var errDown = errors.New("the bucket is down")

func (c *clock) newBucket() *memBucket {
	return &memBucket{clock: c, objects: map[string]storedObject{}}
}

func (b *memBucket) String() string { return "memory" }

func (b *memBucket) begin(request string) error {
	if b.before == nil {
		return nil
	}
	return b.before(request)
}

// fail makes the requests with a prefix fail, such as "delete tier/".
func (b *memBucket) fail(prefix string) { b.watch(prefix, errDown) }

// watch records the times of the requests with a prefix, from now on, and makes them fail with err.
func (b *memBucket) watch(prefix string, err error) (times *[]time.Duration) {
	times, began := new([]time.Duration), b.clock.elapsed
	b.before = func(request string) error {
		if !strings.HasPrefix(request, prefix) {
			return nil
		}
		*times = append(*times, b.clock.elapsed-began)
		return err
	}
	return times
}

func (b *memBucket) Put(_ context.Context, key string, _ int64, write func(io.Writer) error) error {
	var data bytes.Buffer
	if err := errors.Join(b.begin("put "+key), write(&data)); err != nil {
		return err
	}
	b.objects[key] = storedObject{data.Bytes(), b.clock.now()}
	return nil
}

func (b *memBucket) Get(_ context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	if err := b.begin("get " + key); err != nil {
		return nil, err
	}
	o, found := b.objects[key]
	if !found {
		return nil, fs.ErrNotExist
	}
	if length < 0 {
		length = int64(len(o.data))
	}
	return io.NopCloser(io.NewSectionReader(bytes.NewReader(o.data), offset, length)), nil
}

func (b *memBucket) List(_ context.Context, dir, after string) (objects []bucket.Object, _ error) {
	if err := b.begin("list " + dir); err != nil {
		return nil, err
	}
	for _, key := range b.keys(dir + "/") {
		if o := b.objects[key]; key > after {
			objects = append(objects, bucket.Object{Key: key, Size: int64(len(o.data)), Modified: o.modified})
		}
	}
	return objects, nil
}

func (b *memBucket) Delete(_ context.Context, keys []string) error {
	if err := b.begin("delete " + keys[0]); err != nil {
		return err
	}
	for _, key := range keys {
		delete(b.objects, key)
	}
	return nil
}

func (b *memBucket) keys(prefix string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(b.objects)), func(key string) bool {
		return !strings.HasPrefix(key, prefix)
	})
}

// data returns all objects but the claims.
func (b *memBucket) data() map[string]storedObject {
	objects := maps.Clone(b.objects)
	maps.DeleteFunc(objects, func(key string, _ storedObject) bool { return strings.HasPrefix(key, "writer/") })
	return objects
}

// unmount empties the bucket until the result is called.
func (b *memBucket) unmount() (mount func()) {
	objects := b.objects
	b.objects = map[string]storedObject{}
	return func() { b.objects = objects }
}

// server is a single server without goroutines, whose default topic is tiered. It implements Node.
type server struct {
	*Uploader
	t      *testing.T
	clock  *clock
	bucket *memBucket
	former []bucket.Bucket
	disk   *vfs.Mem
	log    *storage.Log
	core   *core.Core
	// outvoted makes the server behave like a leader whose followers do not see its bucket.
	outvoted       bool
	othersKeepMore bool // its followers have a longer Config.BackupRetention
	clockError     time.Duration
	knowsNoTime    bool
	follows        bool         // it behaves like a follower that has the same log
	sawClaim       uint64       // its last report as a follower
	readIndex      func() error // if set, it is called when the server catches up with the leader
}

func (s *server) Catalog() *catalog.Reader { return s.core.Catalog() }
func (s *server) Partitions() partition.Reader {
	return partition.Reader{Log: s.log, Catalog: s.Catalog()}
}
func (s *server) MajoritySawClaim(context.Context, uint64) bool { return !s.outvoted }
func (s *server) MayPruneBucket(context.Context) bool           { return !s.othersKeepMore }
func (s *server) SawClaim(_ context.Context, serial uint64)     { s.sawClaim = serial }
func (*server) DiskTight() bool                                 { return false }
func (*server) Damaged(*storage.CorruptionError)                {}

func (s *server) Term() uint64 {
	if s.follows {
		return 0
	}
	return s.core.BasicStatus().Term
}

func (s *server) ReadIndex(context.Context) (uint64, error) {
	if s.readIndex == nil {
		return 0, nil
	}
	return 0, s.readIndex()
}

func (s *server) Clocks(context.Context) (low, high int64) {
	if s.knowsNoTime {
		return 0, 0
	}
	now := s.clock.now().Add(s.clockError).UnixMilli()
	return now, now
}

func (s *server) Append(_ context.Context, a *core.Append) error {
	s.core.Append(a)
	s.finishWrites()
	return a.Err
}

func (s *server) finishWrites() {
	for out := s.core.Ready(); len(out.Writes) > 0; out = s.core.Ready() {
		for _, w := range out.Writes {
			s.core.Written(w, w.Do(s.log))
		}
	}
}

// newServer returns a server that has not used its bucket yet.
func newServer(t *testing.T) *server {
	c := &clock{}
	s := &server{t: t, clock: c, bucket: c.newBucket(), disk: vfs.NewMem()}
	s.restart()
	change := core.NewChanges(catalog.Change{Op: catalog.Alter, Name: catalog.Default, Settings: []catalog.SettingValue{
		{Setting: catalog.RemoteStorage, Value: "true"}, {Setting: catalog.LocalRetentionMillis, Value: "0"}, {Setting: catalog.SegmentMillis, Value: "1"},
	}})
	require.NoError(t, s.Append(t.Context(), change))
	require.NoError(t, change.ChangeErrors[0])
	return s
}

// startTiered returns a server with a base backup and one tiered object.
func startTiered(t *testing.T) *server {
	s := newServer(t)
	s.tierRecord()
	return s
}

// restart starts the server as after a power failure.
func (s *server) restart() {
	s.disk = s.disk.Crash(nil)
	var err error
	s.log, err = storage.Open("data", storage.Options{
		FS: s.disk, Executor: executor.NewManual(s.clock.now()), ManualCommit: true, SegmentBytes: storage.MinSegmentBytes,
	})
	require.NoError(s.t, err)
	s.core, err = core.New(core.Config{
		Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, ElectionTicks: 10, ReportTicks: 10, TimeoutTicks: 100,
		Log: s.log, Rand: rand.New(rand.NewPCG(1, 1)),
	})
	require.NoError(s.t, err)
	s.finishWrites()
	leaving := func(int64) ([]catalog.Start, error) { return []catalog.Start{{Offset: s.log.EndOffset()}}, nil }
	s.Uploader = New(Options{
		Config: Config{Bucket: s.bucket, FormerBuckets: s.former}, Log: s.log, Node: s, Serial: true, Random: rand.Uint64,
		Now:  func() time.Duration { return s.clock.elapsed },
		Tier: TierOptions{ExpiredLocally: leaving}, Logger: slog.New(slog.DiscardHandler),
	})
}

// clone starts a server with a copy of the disk, and the same bucket.
func (s *server) clone() *server {
	c := *s
	c.restart()
	return &c
}

// moveToNewPrefix restarts the server with an empty bucket, and the old one as the former bucket.
func (s *server) moveToNewPrefix() {
	s.former, s.bucket = []bucket.Bucket{s.bucket}, s.clock.newBucket()
	s.restart()
}

// run lets the uploader work for a time, in 20 steps, or in steps of an hour.
func (s *server) run(d time.Duration) { s.runInSteps(d, min(d/20, time.Hour)) }

func (s *server) runInSteps(d, step time.Duration) {
	for end := s.clock.elapsed + d; s.clock.elapsed < end; {
		s.clock.elapsed += step
		s.Ship(s.t.Context(), false)
		s.Maintain(s.t.Context())
		s.Tier(s.t.Context())
		s.Scrub(s.t.Context())
	}
}

// settle runs for long enough to finish each upload, and to repeat each check.
func (s *server) settle() { s.run(5 * time.Minute) }

func (s *server) appendRecord() {
	body := batch.Append(nil, []batch.Record{{Value: make([]byte, 1000)}}, 1)
	a := core.NewAppend([]core.Batch{{Checksum: batch.Checksum(body)}}, body)
	require.NoError(s.t, s.Append(s.t.Context(), &a))
}

// tierRecord appends a record, and requires that it is tiered and backed up.
func (s *server) tierRecord() {
	s.t.Helper()
	s.appendRecord()
	s.settle()
	require.NoError(s.t, errors.Join(s.Status().Err, s.Status().Tier.Err))
	require.Equal(s.t, s.log.EndOffset(), s.tieredEnd())
	plan, err := s.contents().Plan(repository.Point{})
	require.NoError(s.t, err)
	require.Equal(s.t, s.log.LastPosition(), plan.End)
}

func (s *server) tieredEnd() uint64 {
	end, err := s.Catalog().Objects().GlobalEndOffset()
	require.NoError(s.t, err)
	return end
}

// trimAll makes all records expire.
func (s *server) trimAll() {
	require.NoError(s.t,
		s.Append(s.t.Context(), core.NewControl(catalog.AdvanceLogStarts(0, catalog.Start{Offset: s.log.EndOffset()}))))
}

// requireRefusal requires that the server changes nothing in the bucket but claims, for longer than it keeps objects.
func (s *server) requireRefusal(want error) {
	s.t.Helper()
	before, tiered := s.bucket.data(), s.tieredEnd()
	s.clock.elapsed += time.Minute
	s.appendRecord()
	s.run(10 * day)
	require.ErrorIs(s.t, s.Status().Err, want)
	require.True(s.t, s.Status().NeedsOperator)
	require.Equal(s.t, before, s.bucket.data())
	require.Equal(s.t, tiered, s.tieredEnd())
}

func (s *server) contents() *repository.Contents {
	c, err := repository.List(s.t.Context(), s.bucket, repository.Transfer{})
	require.NoError(s.t, err)
	return c
}
