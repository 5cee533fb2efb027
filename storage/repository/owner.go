package repository

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
)

// ErrForeign says that a repository belongs to another cluster, or has backups that zue-client has written.
var ErrForeign = errors.New("it is already in use")

var errClientBackups = fmt.Errorf("%w: it has backups that zue-client has made; choose another prefix", ErrForeign)

// head is a small JSON object that reserves a repository for a cluster, and records a log position up to which the
// backup can be restored.
type head struct {
	document
	RestorableEnd jsonPosition `json:"restorable_end"`
}

// headKey returns the key of the object with which cluster c reserves a repository and records how far its backup
// reaches.
func headKey(c Cluster) string { return headDir + "/" + c.String() }

// WriteHead writes the head object, which reserves the repository for cluster c and records that it can be restored up
// to the given position. That position may be zero.
func WriteHead(ctx context.Context, b bucket.Bucket, c Cluster, restorableEnd storage.Position) error {
	return putJSON(ctx, b, headKey(c), head{document{version}, jsonPosition(restorableEnd)})
}

// reservingClusters returns the cluster ids in a listing of head objects, with which clusters reserve a repository.
func reservingClusters(objects []bucket.Object) (clusters []Cluster) {
	for _, o := range objects {
		var c Cluster
		if c.UnmarshalText([]byte(path.Base(o.Key))) == nil && o.Key == headKey(c) {
			clusters = append(clusters, c)
		}
	}
	return clusters
}

// ownership determines which cluster owns a repository: the one that wrote the newest base backup or, if there is none,
// the only one that has reserved it with a head object.
type ownership struct {
	newestBaseBackup *BaseBackup // with a readable manifest; may be nil
	reservedBy       []Cluster
	// claimedBy has those of several reserving clusters that have also written a claim, which a cluster does only after
	// it has acquired the repository.
	claimedBy []Cluster
}

// check returns an error if the repository belongs to a cluster other than c. It belongs to the cluster that wrote the
// newest base backup. Before the first backup, any other cluster's reservation is a conflict, unless only c has a
// claim: the repository may then have the only copy of its records already.
func (o ownership) check(c Cluster) error {
	owners := o.reservedBy
	if len(o.claimedBy) > 0 {
		owners = o.claimedBy
	}
	if o.newestBaseBackup != nil {
		owners = []Cluster{o.newestBaseBackup.Cluster}
	}
	for _, owner := range owners {
		switch {
		case owner == c:
		case owner == 0: // backups made by zue-client have no cluster id
			return errClientBackups
		default:
			return fmt.Errorf("%w: it belongs to cluster %s; "+
				"choose another prefix, or restore that cluster with \"zue-server restore\"",
				ErrForeign, owner)
		}
	}
	return nil
}

// readOwnership reads just enough of a repository to tell which cluster owns it.
func readOwnership(ctx context.Context, b bucket.Bucket) (o ownership, err error) {
	heads, err := b.List(ctx, headDir, "")
	if err != nil {
		return o, err
	}
	o.reservedBy = reservingClusters(heads)
	manifests, err := b.List(ctx, baseDir, "")
	for _, m := range slices.Backward(manifests) {
		base, ok := parseBaseKey(m.Key)
		if !ok {
			continue
		}
		// Use the newest base backup whose manifest is intact.
		if err := base.readManifest(ctx, b); err != nil || base.Err == nil {
			return ownership{newestBaseBackup: base, reservedBy: o.reservedBy}, err
		}
	}
	if err != nil || len(o.reservedBy) < 2 {
		return o, err
	}
	for _, c := range o.reservedBy {
		claims, err := ListClaims(ctx, b, c)
		if err != nil {
			return o, err
		}
		if len(claims) > 0 {
			o.claimedBy = append(o.claimedBy, c)
		}
	}
	return o, nil
}

// CheckOwner returns an error that wraps [ErrForeign] unless the repository is unused, or belongs to c. It changes
// nothing. c is 0 for a cluster that has no id yet, and so owns no repository.
func CheckOwner(ctx context.Context, b bucket.Bucket, c Cluster) error {
	o, err := readOwnership(ctx, b)
	if err != nil {
		return err
	}
	if o.newestBaseBackup != nil && o.newestBaseBackup.isManual() {
		return errClientBackups
	}
	if o.newestBaseBackup == nil && slices.Contains(o.reservedBy, c) {
		return nil // c has reserved the repository; if other clusters have too, Acquire decides between them
	}
	return o.check(c)
}

// Acquire makes a cluster the owner of a repository, unless it is already. Of several clusters, at most one succeeds.
// The others get an error that wraps [ErrForeign].
func Acquire(ctx context.Context, b bucket.Bucket, c Cluster) error {
	o, err := readOwnership(ctx, b)
	if err != nil {
		return err
	}
	if o.check(c) == nil && !slices.Contains(o.reservedBy, c) {
		// Reserve the repository by writing a head object, and read again to see whether another cluster did the same.
		if err := WriteHead(ctx, b, c, storage.Position{}); err != nil {
			return err
		}
		if o, err = readOwnership(ctx, b); err != nil {
			return err
		}
	}
	refusal := o.check(c)
	if refusal != nil && slices.Contains(o.reservedBy, c) {
		// Withdraw the reservation.
		return cmp.Or(b.Delete(ctx, []string{headKey(c)}), refusal)
	}
	return refusal
}

// IsAcquired reports whether any cluster has reserved the repository with [Acquire]. It is false for the empty mount
// point of an unmounted share.
func IsAcquired(ctx context.Context, b bucket.Bucket) (bool, error) {
	heads, err := b.List(ctx, headDir, "")
	return len(reservingClusters(heads)) > 0, err
}

// IsAcquiredBy reports whether the cluster c has reserved the repository with [Acquire].
func IsAcquiredBy(ctx context.Context, b bucket.Bucket, c Cluster) (bool, error) {
	return Exists(ctx, b, headKey(c))
}

// CheckAccess verifies that the bucket is usable by writing, reading and deleting a temporary object.
func CheckAccess(ctx context.Context, b bucket.Bucket) error {
	text := rand.Text()
	key := checkDir + "/" + text
	err := Transfer{}.put(ctx, b, key, int64(len(text)), func(w io.Writer) error {
		_, err := io.WriteString(w, text)
		return err
	})
	if err != nil {
		return err
	}
	_, err = Transfer{}.load(ctx, b, key, int64(len(text))) // it verifies the checksum
	return cmp.Or(err, b.Delete(ctx, []string{key}))
}
