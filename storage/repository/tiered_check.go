package repository

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/zue-log/zue/storage/bucket"
)

// CheckTiered downloads the given tiered objects, and verifies them against the checksums that the log has recorded.
// damage[i] is nil if objects[i] is intact, and otherwise wraps [ErrMissing] or [ErrDamaged].
func CheckTiered(ctx context.Context, b bucket.Bucket, objects []Tiered, t Transfer) (damage []error, err error) {
	return t.findDamage(ctx, len(objects), func(ctx context.Context, i int) error {
		o := &objects[i]
		blocks, err := o.ReadIndex(ctx, b)
		if err != nil {
			return err
		}
		return t.get(ctx, b, o.Key(), o.Size, func(r io.Reader) error {
			for _, block := range blocks {
				data := make([]byte, block.Bytes)
				if _, err := io.ReadFull(r, data); err != nil {
					return fmt.Errorf("read %s: %w", o.Key(), err)
				}
				if block.parse(data) == nil {
					return damagedError(o.Key(), fmt.Sprintf("the block before offset %d is wrong", block.End))
				}
			}
			return discard(r)
		})
	})
}

// CheckUnrecorded reads objects that are known only from a listing, and returns an error for each one whose own
// checksum is wrong. It ignores missing objects, because the leader may have deleted them since the listing.
func CheckUnrecorded(
	ctx context.Context, b bucket.Bucket, listed TieredSizes, t Transfer,
) (problems []error, err error) {
	ids := slices.SortedFunc(maps.Keys(listed), TieredID.Compare)
	problems, err = t.findDamage(ctx, len(ids), func(ctx context.Context, i int) error {
		return t.get(ctx, b, ids[i].Key(), listed[ids[i]], discard)
	})
	return slices.DeleteFunc(problems, func(err error) bool { return !errors.Is(err, ErrDamaged) }), err
}

// findDamage calls check for each i from 0 to n-1, and returns each result. A missing or damaged object does not stop
// it, but any other error does.
func (t Transfer) findDamage(
	ctx context.Context, n int, check func(ctx context.Context, i int) error,
) (damage []error, err error) {
	damage = make([]error, n)
	return damage, t.forEach(ctx, n, func(ctx context.Context, i int) error {
		damage[i] = check(ctx, i)
		if isDamage(damage[i]) {
			return nil
		}
		return damage[i]
	})
}
