package health

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// Bucket returns the non-urgent problems of the continuous backup. [Cluster.Warnings] returns the urgent ones.
func (c *Cluster) Bucket() (found []Problem) {
	b := c.leaderBucket()
	if b == nil {
		return nil
	}
	add := func(format string, args ...any) { found = append(found, Problem{Text: fmt.Sprintf(format, args...)}) }
	switch {
	case uploadWarning(b) != "":
		// Urgent, so Warnings reports it instead.
	case b.LogDamaged:
		add("%s", damagedLog(b))
	case b.Problem != "":
		add("a request to the bucket %s has failed (%s): if this lasts, check the bucket, "+
			"and the permissions to write, list and delete", b.Location, b.Problem)
	case isLate(b) && b.NewestBaseBackup.IsZero():
		add("the first base backup for the bucket %s is still being uploaded after %s, "+
			"so no restore is possible yet: let it finish", b.Location, lag(b))
	case isLate(b):
		add("a restore from the bucket %s would be missing the last %s, until a new base backup is uploaded: "+
			"let it finish", b.Location, lag(b))
	}
	if c.Leader.Host.BucketOnLogDisk {
		add("the bucket %s is on the same disk as the log, so it is no backup if that disk fails or is rolled back: "+
			"mount another disk or a share there, or use object storage", b.Location)
	}
	damage := b.Damage
	for _, n := range c.Nodes {
		if n.Status != nil && n.Status.Bucket != nil { // any node may have listed the bucket for a client
			damage = cmp.Or(damage, n.Status.Bucket.Damage)
		}
	}
	if damage != "" {
		add(`the bucket %s is damaged (%s): run "zue-server verify", `+
			`and find out what else deletes or changes its objects`, b.Location, damage)
	}
	return found
}

// bucketWarnings returns the urgent problems of the continuous backup and of tiered storage.
func (c *Cluster) bucketWarnings() []string {
	hasBucket := func(n Node) bool { return n.Status != nil && n.Status.Bucket != nil }
	if c.Leader != nil && c.Leader.Bucket == nil && slices.ContainsFunc(c.Nodes, hasBucket) {
		return []string{fmt.Sprintf(
			"node %d leads without --bucket, so no node uploads the log: use the same --bucket on all nodes",
			c.Leader.Cluster.Node)}
	}
	return BucketWarnings(c.leaderBucket())
}

// BucketWarnings returns the urgent problems of the continuous backup and of tiered storage, given the leader's bucket
// status. b may be nil.
func BucketWarnings(b *api.BucketStatus) []string {
	return slices.DeleteFunc([]string{uploadWarning(b), tierWarning(b)}, func(text string) bool { return text == "" })
}

// uploadWarning returns why acknowledged records do not reach the backup bucket in time, or "" if they do. A delay that
// is caused only by a pending base backup gets no warning. b may be nil.
func uploadWarning(b *api.BucketStatus) string {
	switch {
	case b == nil:
	case b.Refused:
		return fmt.Sprintf("the leader uploads nothing to the bucket %s: %s", b.Location, b.Problem)
	case isLate(b) && b.LogDamaged:
		return damagedLog(b)
	case isLate(b) && b.Problem != "":
		return fmt.Sprintf(
			"the upload to the bucket %s lags by %s (%s): check the bucket, the credentials and the network",
			b.Location, lag(b), b.Problem)
	case isLate(b) && !b.NeedsBaseBackup:
		return fmt.Sprintf("the upload to the bucket %s lags by %s: if this lasts, "+
			"check the speed of the bucket and the network, or raise --bucket-interval", b.Location, lag(b))
	}
	return ""
}

// damagedLog returns the message for a backup upload that fails because the leader's own log is damaged.
func damagedLog(b *api.BucketStatus) string {
	return fmt.Sprintf("the upload to the bucket %s fails because the leader's own log is damaged (%s): "+
		`a cluster repairs that by itself, and a single server needs "zue-server salvage" or a restore`,
		b.Location, b.Problem)
}

// leaderBucket returns the leader's bucket status, or nil if no leader is uploading to a bucket.
func (c *Cluster) leaderBucket() *api.BucketStatus {
	if c.Leader == nil || c.Leader.Bucket == nil || !c.Leader.Bucket.Uploading {
		return nil
	}
	return c.Leader.Bucket
}

// isLate reports whether the continuous backup lags by more than --bucket-interval.
func isLate(b *api.BucketStatus) bool { return b.LagSeconds > b.IntervalSeconds }

// lag formats the lag of the continuous backup in whole seconds, at least 1s.
func lag(b *api.BucketStatus) string {
	return units.Duration(max(time.Duration(b.LagSeconds)*time.Second, time.Second))
}
