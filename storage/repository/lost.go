package repository

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

// A loss marker is an empty object next to a bundle. It records that an operator has given up the batches that cannot
// be read from that bundle. It is in the bundle's folder, and so is copied and deleted with that folder.

// LossMarkerKey returns the key of a bundle's loss marker.
func LossMarkerKey(id batch.BundleID) string { return BundleKey(id) + ".lost" }

// IsLossAccepted reports whether a bundle has a loss marker.
func IsLossAccepted(ctx context.Context, b bucket.Bucket, id batch.BundleID) (bool, error) {
	return Exists(ctx, b, LossMarkerKey(id))
}

// CheckBundleOrMarker is like [CheckBundle], but also returns nil for a missing bundle that has a loss marker.
func CheckBundleOrMarker(ctx context.Context, b bucket.Bucket, id batch.BundleID) error {
	err := CheckBundle(ctx, b, id)
	if !isDamage(err) {
		return err
	}
	if accepted, markerErr := IsLossAccepted(ctx, b, id); accepted || markerErr != nil {
		return markerErr
	}
	return err
}

// CheckBatch downloads and verifies the batch of a stub. The error may wrap [ErrMissing] or [ErrDamaged].
func CheckBatch(ctx context.Context, b bucket.Bucket, s batch.Stub) error {
	return ReadBatches(ctx, b, []batch.Stub{s}, func([]byte) {})
}

// ConfirmLost returns nil only if the batch of each stub is missing or damaged in each of the buckets.
func ConfirmLost(ctx context.Context, buckets []bucket.Bucket, stubs []batch.Stub, t Transfer) error {
	return t.forEach(ctx, len(stubs), func(ctx context.Context, i int) error {
		for _, b := range buckets {
			err := CheckBatch(ctx, b, stubs[i])
			if err == nil {
				return fmt.Errorf("%s is not lost, because %s has it: wait until it has been copied, or copy it",
					BundleKey(stubs[i].Bundle), b)
			}
			if !isDamage(err) {
				return err
			}
		}
		return nil
	})
}

// AcceptLoss writes a loss marker for the bundle of each stub.
func AcceptLoss(ctx context.Context, b bucket.Bucket, stubs []batch.Stub, t Transfer) error {
	return t.forEach(ctx, len(stubs), func(ctx context.Context, i int) error {
		return putEmpty(ctx, b, LossMarkerKey(stubs[i].Bundle))
	})
}

// A [Loss] keeps at most maxKeptRanges, and its text names at most maxNamedRanges.
const (
	maxKeptRanges  = 1000
	maxNamedRanges = 20
)

// LostRange is a range of offsets, from First to Last inclusive, whose batches cannot be read from their bundles.
type LostRange struct {
	Topic     string `json:"topic"`
	Partition int    `json:"partition"` // within the topic
	First     uint64 `json:"first_offset"`
	Last      uint64 `json:"last_offset"`
}

// Loss collects the lost offsets of direct topics. The zero value has none.
type Loss struct {
	// Records and RangeCount count everything, including the ranges that [Loss.Ranges] leaves out.
	Records    uint64
	RangeCount int

	kept   []*LostRange
	newest map[topicPartition]*LostRange
}

type topicPartition struct {
	topic     string
	partition int
}

// Add adds a range, and merges it with the partition's previous one if they are adjacent. The ranges of a partition
// must be added in ascending order.
func (l *Loss) Add(r LostRange) {
	l.Records += r.Last - r.First + 1
	key := topicPartition{r.Topic, r.Partition}
	if previous := l.newest[key]; previous != nil && previous.Last+1 == r.First {
		previous.Last = r.Last
		return
	}
	if l.newest == nil {
		l.newest = map[topicPartition]*LostRange{}
	}
	l.newest[key] = &r
	l.RangeCount++
	if len(l.kept) < maxKeptRanges {
		l.kept = append(l.kept, &r)
	}
}

// Ranges returns up to 1,000 of the ranges, in the order of their topics, partitions and offsets.
func (l *Loss) Ranges() (ranges []LostRange) {
	for _, r := range l.kept {
		ranges = append(ranges, *r)
	}
	slices.SortStableFunc(ranges, func(a, b LostRange) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
	})
	return ranges
}

// Describe names the first ranges, and says how many more there are.
func (l *Loss) Describe(separator string) string {
	var parts []string
	for _, r := range l.Ranges()[:min(l.RangeCount, maxNamedRanges)] {
		parts = append(parts,
			fmt.Sprintf("offsets %d to %d of topic %q, partition %d", r.First, r.Last, r.Topic, r.Partition))
	}
	if more := l.RangeCount - len(parts); more > 0 {
		parts = append(parts, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(parts, separator)
}
