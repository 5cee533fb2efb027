package bundler

import (
	"context"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

const testMemory = 64 << 20

// fixture is a bundler whose uploads take a second. They fail for topic 13.
type fixture struct {
	*Bundler
	limits   *limit.Limits
	uploaded chan []byte
}

func inBubble(t *testing.T, test func(t *testing.T, f *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{limits: limit.New(limit.Plan{Direct: testMemory}), uploaded: make(chan []byte, 10)}
		f.Bundler = New(Options{
			Limits: f.limits,
			NewID:  func(topic uint32) batch.BundleID { return batch.BundleID{Topic: topic} },
			Upload: func(_ context.Context, id batch.BundleID, batches [][]byte) error {
				time.Sleep(time.Second)
				if id.Topic == 13 {
					return io.ErrClosedPipe
				}
				f.uploaded <- slices.Concat(batches...)
				return nil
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

func (f *fixture) add(t *testing.T, batches ...Batch) *Request {
	m, err := f.Reserve(t.Context(), "user", len(batches[0].Body))
	require.NoError(t, err)
	return f.Add(slices.Clone(batches), m)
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
			<-r.Done()
			stubs, err := r.Stubs()
			require.NoError(t, err)
			stub, err := batch.ParseStub(stubs[0])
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
		require.Equal(t, Delay+time.Second, time.Since(began), "the request must wait for its second bundle")
	})
}

func TestRequestFailsWithOneOfItsBundles(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		both, other := f.add(t, newBatch(13, 13, nil), newBatch(1, 1, nil)), f.add(t, newBatch(1, 2, nil))
		<-both.Done()
		_, err := both.Stubs()
		require.ErrorIs(t, err, io.ErrClosedPipe)
		<-other.Done()
		_, err = other.Stubs()
		require.NoError(t, err)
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

		r := f.Add([]Batch{newBatch(1, 1, nil)}, huge)
		next, err := f.Reserve(t.Context(), "user", testMemory/2)
		require.NoError(t, err)
		<-r.Done()
		f.Release(next)
	})
}

func BenchmarkAdd(b *testing.B) {
	bundler := New(Options{
		Limits: limit.New(limit.Plan{Direct: testMemory}),
		NewID:  func(uint32) batch.BundleID { return batch.BundleID{} },
		Upload: func(context.Context, batch.BundleID, [][]byte) error { return nil },
	})
	defer bundler.Wait()
	in := newBatch(1, 1, make([]byte, 128<<10))
	b.SetBytes(int64(len(in.Body)))
	b.ReportAllocs()
	for b.Loop() {
		m, _ := bundler.Reserve(b.Context(), "user", len(in.Body))
		bundler.Add([]Batch{in}, m)
	}
}
