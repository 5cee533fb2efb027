package repository

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/zue-log/zue/storage/bucket"
)

// claimFormat is the format of the key of a [Claim], a leader's ownership marker in the bucket. Its arguments are the
// cluster id, the claim's serial number and the leader's random id.
const claimFormat = writerDir + "/%016x/%020d-%016x"

// Claim names an empty object with which a leader marks a repository as its own. Copies of a data directory have the
// same cluster id but write different claims, so they can detect each other. The zero Claim means none. See
// docs/internals/claims.md.
type Claim struct {
	// Writer is the random id that a leader draws for its term.
	Writer uint64
	// Serial grows with each claim that the cluster writes, and is never 0.
	Serial uint64
}

// Key returns the object key of this ownership marker in the given cluster's repository.
func (c Claim) Key(cluster Cluster) string {
	return fmt.Sprintf(claimFormat, uint64(cluster), c.Serial, c.Writer)
}

// WriteClaim stores the empty object with which a leader marks the repository as its own.
func WriteClaim(ctx context.Context, b bucket.Bucket, cluster Cluster, c Claim) error {
	return putEmpty(ctx, b, c.Key(cluster))
}

// ListClaims returns the claims (ownership markers) of a cluster, ordered by serial number.
func ListClaims(ctx context.Context, b bucket.Bucket, cluster Cluster) ([]Claim, error) {
	objects, err := b.List(ctx, writerDir+"/"+cluster.String(), "")
	if err != nil {
		return nil, err
	}
	var claims []Claim
	for _, o := range objects {
		var c Claim
		_, err := fmt.Sscanf(o.Key, claimFormat, new(uint64), &c.Serial, &c.Writer)
		if err == nil && c.Serial > 0 && c.Key(cluster) == o.Key {
			claims = append(claims, c)
		}
	}
	return claims, nil
}

// DeleteClaims deletes the given claims (ownership markers). It makes no request if there are none.
func DeleteClaims(ctx context.Context, b bucket.Bucket, cluster Cluster, claims []Claim) error {
	var keys []string
	for _, c := range claims {
		keys = append(keys, c.Key(cluster))
	}
	return deleteKeys(ctx, b, keys)
}

// Exists reports whether a bucket has an object. It reads the first byte, so it also needs the permission to read.
func Exists(ctx context.Context, b bucket.Bucket, key string) (bool, error) {
	body, err := b.Get(ctx, key, 0, 1)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	defer body.Close() // only read
	err = discard(body)
	return err == nil, err
}

// putEmpty stores a marker object, whose meaning is all in its key. It contains nothing but the checksum with which
// every object ends.
func putEmpty(ctx context.Context, b bucket.Bucket, key string) error {
	return Transfer{}.put(ctx, b, key, 0, func(io.Writer) error { return nil })
}

func deleteKeys(ctx context.Context, b bucket.Bucket, keys []string) error {
	if len(keys) == 0 {
		return nil
	}
	return b.Delete(ctx, keys)
}
