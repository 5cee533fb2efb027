package repository

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/zue-log/zue/storage/bucket"
)

// A listing does not show changed bytes, so the leader scrubs the repository: it reads each object from time to time.
// It leaves a marker for each damaged one, so that later leaders know of the damage without reading the object.

// DamageMarkers is the set of keys of the objects in which the leader's background check (scrub) has found a wrong
// checksum.
type DamageMarkers map[string]bool

// ListDamageMarkers returns the keys of the objects that a scrub has marked as damaged.
func ListDamageMarkers(ctx context.Context, b bucket.Bucket) (DamageMarkers, error) {
	objects, err := b.List(ctx, damagedDir, "")
	markers := DamageMarkers{}
	for _, o := range objects {
		markers[strings.TrimPrefix(o.Key, damagedDir+"/")] = true
	}
	return markers, err
}

// SetDamageMarker marks the object with this key as damaged, by writing the empty object damaged/<key>, or removes that
// marker.
func SetDamageMarker(ctx context.Context, b bucket.Bucket, key string, damaged bool) error {
	marker := damagedDir + "/" + key
	if damaged {
		return putEmpty(ctx, b, marker)
	}
	return b.Delete(ctx, []string{marker})
}

// Check returns an error that wraps [ErrDamaged] if the object with this key is marked as damaged.
func (m DamageMarkers) Check(key string) error {
	if m[key] {
		return damagedError(key, "the scrub has found a wrong checksum")
	}
	return nil
}

// AvoidDamaged makes c treat the marked objects as damaged, so that [Contents.Problems] reports them and a new base
// backup does not reuse them.
func (c *Contents) AvoidDamaged(markers DamageMarkers) {
	c.damagedKeys = markers
	c.checkBaseBackups()
	for i := range c.archived {
		p := &c.archived[i]
		p.Err = cmp.Or(p.Err, markers.Check(p.Key()))
	}
}

// DataObjects returns the objects whose contents [List] does not verify, sorted by key: the segments of base backups,
// the archived segments and the tiered objects.
func (c *Contents) DataObjects() (objects []bucket.Object) {
	for _, o := range c.segments {
		objects = append(objects, o)
	}
	for i := range c.archived {
		objects = append(objects, bucket.Object{Key: c.archived[i].Key(), Size: c.archived[i].Size + trailerBytes})
	}
	for id, size := range c.tiered {
		objects = append(objects, bucket.Object{Key: id.Key(), Size: size + trailerBytes})
	}
	slices.SortFunc(objects, func(a, b bucket.Object) int { return cmp.Compare(a.Key, b.Key) })
	return objects
}

// IsDamaged reads an object of [Contents.DataObjects], and reports whether its checksum is wrong. An object that no
// longer exists is not damaged.
func IsDamaged(ctx context.Context, b bucket.Bucket, o bucket.Object, t Transfer) (bool, error) {
	err := t.get(ctx, b, o.Key, max(o.Size-trailerBytes, 0), discard)
	if isDamage(err) {
		return errors.Is(err, ErrDamaged), nil
	}
	return false, err
}
