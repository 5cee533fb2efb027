package health

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// longTierLag is how far uploads to tiered storage may lag before they are reported as a problem.
const longTierLag = 5 * time.Minute

// Tier returns the non-urgent problems of tiered storage. [Cluster.Warnings] returns the urgent ones.
func (c *Cluster) Tier() (found []Problem) {
	add := func(format string, args ...any) { found = append(found, Problem{Text: fmt.Sprintf(format, args...)}) }
	for _, n := range c.Nodes {
		if n.Status != nil && n.Status.Bucket != nil && n.Status.Bucket.Tier.ReadProblem != "" {
			add("node %d: its last read of records in the bucket has failed (%s): check the bucket, "+
				"the credentials and the network", n.ID, n.Status.Bucket.Tier.ReadProblem)
		}
		if n.Status != nil && n.Status.Bucket != nil && n.Status.Bucket.Tier.Direct.SlowProducer != "" {
			add("node %d: %s", n.ID, n.Status.Bucket.Tier.Direct.SlowProducer)
		}
	}
	b := c.leaderBucket()
	if b == nil {
		return found
	}
	t := &b.Tier
	if t.Problem != "" {
		add("tiering has failed (%s): if this lasts, the disks fill; check the bucket, and the permissions to read, "+
			"write, list and delete", t.Problem)
	}
	if lag := time.Duration(t.LagSeconds) * time.Second; lag >= longTierLag {
		add("tiering has lagged for %s, and %s wait on the disks: check the speed of the bucket and the network",
			units.Duration(lag), units.Size(t.BacklogBytes))
	}
	if t.MaxObjects > 0 && t.KeptObjects >= t.MaxObjects/2 {
		add("the cluster has %d tiered objects, and tiering stops at %d: shorten the retention of tiered topics",
			t.KeptObjects, t.MaxObjects)
	}
	if t.ObjectsToCopy > 0 {
		add("the former bucket is still needed, with %s left to copy: keep it, and --former-bucket",
			units.Count(t.ObjectsToCopy, "object"))
	}
	if n := b.Tier.Direct.FoldersToCopy; n > 0 {
		add("the former bucket is still needed, with %s of direct topics left to copy: keep it, and --former-bucket",
			units.Count(n, "folder"))
	}
	if b.Tier.Direct.Problem != "" {
		add("the bundles of direct topics could not be copied or deleted (%s): check the bucket, and the permissions "+
			"to read, write, list and delete", b.Tier.Direct.Problem)
	}
	return found
}

// tierWarning returns a warning if tiered objects or bundles are missing from the bucket, and "" otherwise. b may be
// nil.
func tierWarning(b *api.BucketStatus) string {
	if b != nil && b.Tier.Direct.Damage != "" {
		return fmt.Sprintf("the bucket %s is missing records of a direct topic (%s): "+
			`put them back, name their prefix in --former-bucket, or let consumers skip them with `+
			`"zue-client topic accept-loss <topic>"`, b.Location, b.Tier.Direct.Damage)
	}
	if b == nil || b.Tier.Missing == 0 {
		return ""
	}
	return fmt.Sprintf(
		"the bucket %s is missing %s (%s): put them back, name their prefix in --former-bucket, or trim past them",
		b.Location, units.Count(b.Tier.Missing, "tiered object"), b.Tier.Damage)
}

// OnlyAccessToBucket returns a warning if the cluster would lose its tiered records when the given nodes leave, because
// no other node can access the bucket. Otherwise it returns "". For example, a single server used a local directory as
// its bucket, and then grew into a cluster. The new nodes cannot see that directory.
func (c *Cluster) OnlyAccessToBucket(leaving ...uint16) string {
	var leavingWithAccess uint16 // a node id, or 0 for none
	othersLackAccess := false
	for _, n := range c.Nodes {
		if n.Status == nil || c.IsStandby(n.ID) { // a standby cannot take over from the leaving nodes
			continue
		}
		b := n.Status.Bucket
		leaves := slices.Contains(leaving, n.ID)
		sees := b != nil && seesClusterBucket(b)
		switch {
		case sees && !leaves:
			return ""
		case !leaves:
			othersLackAccess = true
		case sees && (b.Tier.Objects > 0 || b.Tier.Direct.Topics > 0):
			leavingWithAccess = n.ID
		}
	}
	if leavingWithAccess == 0 || !othersLackAccess {
		return ""
	}
	return fmt.Sprintf("node %d sees the bucket with the only copy of some records, "+
		"and the remaining nodes do not: give them the same bucket first", leavingWithAccess)
}

// seesClusterBucket reports whether the node with the status b can access the bucket to which the leader uploads.
func seesClusterBucket(b *api.BucketStatus) bool {
	if b.Uploading && !b.Refused {
		return true // this is the leader, and it uses the bucket
	}
	// A follower sets Differs if it cannot find the marker object that the leader has written to the bucket.
	return !b.Differs
}
