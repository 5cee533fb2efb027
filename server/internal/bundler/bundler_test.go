package bundler

import (
	"context"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

const (
	testMemory  = 64 << 20
	testUploads = 4
)

// fixture is a bundler whose uploads take a second, unless a test sets duration. They fail for topic 13.
type fixture struct {
	*Bundler
	limits   *limit.Limits
	uploaded chan []byte
	attempts atomic.Int64
	duration func(attempt int64) time.Duration
}

func (f *fixture) upload(ctx context.Context, id batch.BundleID, batches [][]byte) error {
	if err := limit.Sleep(ctx, f.duration(int64(id.Generation))); err != nil {
		return err
	}
	if id.Topic == 13 {
		return io.ErrClosedPipe
	}
	f.uploaded <- slices.Concat(batches...)
	return nil
}

func inBubble(t *testing.T, test func(t *testing.T, f *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{
			limits:   limit.New(limit.Plan{Direct: testMemory, Uploads: testUploads}),
			uploaded: make(chan []byte, 10_000),
			duration: func(int64) time.Duration { return time.Second },
		}
		f.Bundler = New(Options{
			Limits: f.limits, Scheduler: scheduler.Goroutines{}, Upload: f.upload,
			NewID: func(topic uint32) batch.BundleID { // the generation counts the attempts
				return batch.BundleID{Topic: topic, Generation: uint64(f.attempts.Add(1))}
			},
		})
		test(t, f)
		f.Wait()
		require.Zero(t, f.limits.Direct.Taken())
	})
}

func newBatch(topic, partition uint32, value []byte) Batch {
	body := batch.Append(nil, []batch.Record{{Value: value}}, 1)
	return Batch{Topic: topic, Partition: partition, Body: body, Checksum: batch.Checksum(body)}
}

func (f *fixture) add(t *testing.T, batches ...Batch) *Request { return f.addAs(t, "user", batches...) }

func (f *fixture) addAs(t *testing.T, user string, batches ...Batch) *Request {
	m, err := f.Reserve(t.Context(), user, len(batches[0].Body))
	require.NoError(t, err)
	return f.Add(slices.Clone(batches), m, time.Now().Add(Timeout))
}

// await waits for a request, and returns its error.
func await(r *Request) error {
	<-r.Done()
	return r.Err()
}

// oneForEach returns a batch for each of n topics.
func oneForEach(n int) (batches []Batch) {
	for topic := range uint32(n) {
		batches = append(batches, newBatch(100+topic, 100+topic, nil))
	}
	return batches
}

func TestBundleIsSortedByPartition(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		began := time.Now()
		batches := []Batch{newBatch(1, 2, []byte("a")), newBatch(1, 1, []byte("bb")), newBatch(1, 2, []byte("ccc"))}
		var requests []*Request
		for _, b := range batches {
			requests = append(requests, f.add(t, b))
			time.Sleep(Delay / 4)
		}
		bundle := <-f.uploaded
		require.Equal(t, Delay+time.Second, time.Since(began))
		require.Equal(t, slices.Concat(batches[1].Body, batches[0].Body, batches[2].Body), bundle)
		for i, r := range requests {
			require.NoError(t, await(r))
			stub, err := batch.ParseStub(r.Stub(0))
			require.NoError(t, err)
			require.Equal(t, batches[i].Body, bundle[stub.Position:][:stub.Length])
			require.Equal(t, batches[i].Checksum, stub.Checksum)
			require.EqualValues(t, len(bundle), stub.BundleSize)
		}
		require.Equal(t, Stats{Bundles: 1, Bytes: uint64(len(bundle))}, f.Stats())
	})
}

func TestFullBundleIsUploadedAtOnce(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		began := time.Now()
		half := newBatch(1, 1, make([]byte, FullBytes/2))
		r := f.add(t, half, half, half)
		require.Len(t, <-f.uploaded, 2*len(half.Body))
		require.Equal(t, time.Second, time.Since(began))
		<-r.Done()
		require.Equal(t, Period+time.Second, time.Since(began), "the request must wait for its second bundle")
	})
}

func TestRequestFailsWithOneOfItsBundles(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		both, other := f.add(t, newBatch(13, 13, nil), newBatch(1, 1, nil)), f.add(t, newBatch(1, 2, nil))
		require.ErrorIs(t, await(both), io.ErrClosedPipe)
		require.NoError(t, await(other))
	})
}

func TestMemoryIsShared(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		huge, err := f.Reserve(t.Context(), "user", 10*testMemory)
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err = f.Reserve(ctx, "user", testMemory/2)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		others, err := f.Reserve(ctx, "another user", testMemory/4)
		require.NoError(t, err)
		f.Release(others)

		r := f.Add([]Batch{newBatch(1, 1, nil)}, huge, time.Now().Add(Timeout))
		next, err := f.Reserve(t.Context(), "user", testMemory/2)
		require.NoError(t, err)
		<-r.Done()
		f.Release(next)
	})
}

func TestHangingBucketGetsFewUploads(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		f.duration = func(int64) time.Duration { return time.Hour }
		began := time.Now()
		require.ErrorIs(t, await(f.add(t, oneForEach(1000)...)), context.DeadlineExceeded)
		require.Equal(t, Delay+Timeout, time.Since(began))
		require.EqualValues(t, testUploads, f.attempts.Load(), "the other bundles have expired while they waited")
	})
}

func TestWaitingBundleTakesMoreBatches(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		f.add(t, oneForEach(testUploads)...)
		f.add(t, newBatch(1, 1, nil))
		time.Sleep(2 * Delay)
		require.NoError(t, await(f.add(t, newBatch(1, 1, nil))))
		require.EqualValues(t, testUploads+1, f.attempts.Load())
	})
}

func TestUsersTakeTurns(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		began := time.Now()
		f.addAs(t, "greedy", oneForEach(1000)...)
		require.NoError(t, await(f.addAs(t, "modest", newBatch(1, 1, nil))))
		require.Equal(t, Delay+2*time.Second, time.Since(began))
	})
}

func TestSteadyStreamGetsOneBundleInEachPeriod(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		f.duration = func(int64) time.Duration { return 0 }
		for range 1000 {
			f.add(t, oneForEach(3)...)
			time.Sleep(Period / 25)
		}
		require.InDelta(t, 3*40, f.attempts.Load(), 3)
	})
}

func TestHurry(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		began := time.Now()
		first := f.add(t, newBatch(1, 1, nil))
		f.Hurry([]*Request{first})
		synctest.Wait()
		second := f.add(t, newBatch(1, 1, nil))
		f.Hurry([]*Request{first, second})
		require.NoError(t, await(first))
		require.Equal(t, time.Second, time.Since(began))
		require.NoError(t, await(second))
		require.Equal(t, Period+time.Second, time.Since(began), "the first response was on its way")
	})
}

func TestHurryAddsFewUploads(t *testing.T) {
	for topics, want := range map[int]int{1: 100, 50: 50*40 + 400} { // in ten seconds, in which a topic has 40 anyway
		inBubble(t, func(t *testing.T, f *fixture) {
			f.duration = func(int64) time.Duration { return 0 }
			for range 1000 {
				for _, b := range oneForEach(topics) {
					f.Hurry([]*Request{f.add(t, b)})
				}
				time.Sleep(10 * time.Millisecond)
			}
			require.LessOrEqual(t, int(f.attempts.Load()), want+topics)
			require.Greater(t, int(f.attempts.Load()), 90)
		})
	}
}

func TestSlowUploadGetsSecondAttempt(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		f.duration = func(attempt int64) time.Duration { return time.Second + time.Duration(attempt%2)*time.Hour }
		for i := range 20 { // attempts that help cost nothing
			began := time.Now()
			r := f.add(t, newBatch(1, 1, make([]byte, 1<<20)))
			require.NoError(t, await(r))
			require.Equal(t, Delay+SlowAfter+time.Second, time.Since(began))
			stub, err := batch.ParseStub(r.Stub(0))
			require.NoError(t, err)
			require.EqualValues(t, 2*i+2, stub.Bundle.Generation, "the stub must name the second attempt's key")
		}
	})
}

func TestSlowLinkGetsFewSecondAttempts(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		upload := func(n int, duration time.Duration) {
			f.duration = func(int64) time.Duration { return duration }
			for range n {
				require.NoError(t, await(f.add(t, newBatch(1, 1, make([]byte, 1<<20)))))
				synctest.Wait()
			}
		}
		upload(50, time.Second) // a good day saves nothing up
		upload(20, 5*time.Second)
		require.EqualValues(t, 1, f.Stats().Repeats)
		upload(uploadsPerHedge, time.Second)
		upload(20, 5*time.Second)
		require.EqualValues(t, 2, f.Stats().Repeats)
	})
}

func BenchmarkAdd(b *testing.B) {
	bundler := New(Options{
		Limits: limit.New(limit.Plan{Direct: testMemory, Uploads: testUploads}), Scheduler: scheduler.Goroutines{},
		NewID:  func(uint32) batch.BundleID { return batch.BundleID{} },
		Upload: func(context.Context, batch.BundleID, [][]byte) error { return nil },
	})
	defer bundler.Wait()
	in := newBatch(1, 1, make([]byte, 128<<10))
	b.SetBytes(int64(len(in.Body)))
	b.ReportAllocs()
	for b.Loop() {
		m, _ := bundler.Reserve(b.Context(), "user", len(in.Body))
		bundler.Add([]Batch{in}, m, time.Now().Add(Timeout))
	}
}
