package repository

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/zue-log/zue/storage/bucket"
)

// Succession says that a repository is out of date, because a promoted standby has replaced its cluster.
type Succession struct {
	// Replaced is the repository's cluster. Newest is the last one of the clusters that have replaced each other since.
	Replaced Cluster `json:"replaced_cluster"`
	Newest   Cluster `json:"newest_cluster"`
	// Location is that of the repository of Newest. It is empty if that cluster has uploaded nothing to this bucket.
	Location string `json:"location,omitempty"`
}

// String explains the succession to an operator.
func (s *Succession) String() string {
	where := s.Location
	if where == "" {
		where = fmt.Sprintf("the folder %s of its --bucket, which was not found here", folderName(s.Newest))
	}
	return fmt.Sprintf("a promoted standby has replaced cluster %s, so this backup is out of date: "+
		"the backup of the new cluster %s is in %s", s.Replaced, s.Newest, where)
}

// FindSuccession follows the marks of promotions from the repository b to the newest cluster. It returns nil if the
// cluster of b has not been replaced. open must return the bucket at a location, in the form of [bucket.Bucket.String].
// The error wraps [ErrDamaged] if a mark is damaged.
func FindSuccession(
	ctx context.Context, b bucket.Bucket, open func(string) (bucket.Bucket, error),
) (*Succession, error) {
	o, err := readOwnership(ctx, b)
	if err != nil {
		return nil, err
	}
	var owner Cluster
	if o.newestBaseBackup != nil {
		owner = o.newestBaseBackup.Cluster
	} else if len(o.reservedBy) == 1 {
		owner = o.reservedBy[0]
	}
	var found *Succession
	seen := map[Cluster]bool{0: true} // backups of zue-client have the cluster 0, and no marks
	for current := owner; !seen[current] && b != nil; {
		seen[current] = true
		description, err := ReadMark(ctx, b, current)
		if description == nil || err != nil {
			return found, err
		}
		var mark struct {
			Cluster uint64 `json:"cluster,string"`
		}
		if json.Unmarshal(description, &mark) != nil || mark.Cluster == 0 {
			return nil, damagedError(MarkKey(current), "it names no cluster")
		}
		found = &Succession{Replaced: owner, Newest: Cluster(mark.Cluster)}
		if b, err = findFolder(ctx, b, current, found.Newest, open); err != nil {
			return nil, err
		}
		if b != nil {
			found.Location = b.String()
		}
		current = found.Newest
	}
	return found, nil
}

// findFolder returns the repository of the cluster successor, or nil. b is the repository of the cluster that it has
// replaced. The folder is inside b if b was the value of --bucket, and otherwise next to b.
func findFolder(
	ctx context.Context, b bucket.Bucket, replaced, successor Cluster, open func(string) (bucket.Bucket, error),
) (bucket.Bucket, error) {
	folder := PromotedFolder(b, successor)
	if exists, err := IsAcquiredBy(ctx, folder, successor); exists || err != nil {
		return folder, err
	}
	configured := ConfiguredLocation(b.String(), replaced)
	if configured == b.String() {
		return nil, nil
	}
	top, err := open(configured)
	if err != nil {
		return nil, err
	}
	folder = PromotedFolder(top, successor)
	if exists, err := IsAcquiredBy(ctx, folder, successor); exists || err != nil {
		return folder, err
	}
	return nil, nil
}

// ConfiguredLocation reverses [PromotedFolder]: if location is the folder of the promoted cluster c, it returns the
// location that contains the folder. Otherwise it returns location.
func ConfiguredLocation(location string, c Cluster) string {
	if location == folderName(c) {
		return "."
	}
	path, options := bucket.CutOptions(location)
	if parent, isFolder := strings.CutSuffix(path, "/"+folderName(c)); isFolder {
		return cmp.Or(parent, "/") + options
	}
	return location
}

// folderName returns the name of the folder of the promoted cluster c.
func folderName(c Cluster) string { return "cluster-" + c.String() }
