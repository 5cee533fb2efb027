package health

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// longTierLag is the lag from which on tiering counts as slow.
const longTierLag = 5 * time.Minute

// Tier returns the problems of tiered topics that are not urgent. [Cluster.Warnings] returns an urgent problem.
func (c *Cluster) Tier() (found []Problem) {
	add := func(format string, args ...any) { found = append(found, Problem{false, fmt.Sprintf(format, args...)}) }
	for _, n := range c.Nodes {
		if n.Status != nil && n.Status.Bucket != nil && n.Status.Bucket.Tier.ReadProblem != "" {
			add("node %d: its last read of tiered records has failed (%s): check the bucket, the credentials and the network", n.ID, n.Status.Bucket.Tier.ReadProblem)
		}
	}
	b := c.upload()
	if b == nil {
		return found
	}
	t := &b.Tier
	if t.Problem != "" {
		add("tiering has failed (%s): if this lasts, the disks fill; check the bucket, and the rights to read, write, list and delete", t.Problem)
	}
	if lag := time.Duration(t.LagSeconds) * time.Second; lag >= longTierLag {
		add("tiering has lagged for %s, and %s wait on the disks: check the speed of the bucket and the network", units.Duration(lag), units.Size(t.BacklogBytes))
	}
	if t.MaxObjects > 0 && t.KeptObjects >= t.MaxObjects/2 {
		add("the cluster has %d tiered objects, and tiering stops at %d: shorten the retention of tiered topics", t.KeptObjects, t.MaxObjects)
	}
	if t.Copying > 0 {
		add("the former bucket is still needed, with %s left to copy: keep it, and --former-bucket", units.Count(t.Copying, "object"))
	}
	return found
}

// tierWarning returns why tiered records are unreadable, or "". b may be nil.
func tierWarning(b *api.BucketStatus) string {
	if b == nil || b.Tier.Missing == 0 {
		return ""
	}
	return fmt.Sprintf("the bucket %s lacks %s (%s): put them back, name their prefix in --former-bucket, or trim past them",
		b.Location, units.Count(b.Tier.Missing, "tiered object"), b.Tier.Damage)
}

// OnlyAccessToBucket returns why the cluster would lose its tiered records together with some nodes, or "". That happens after a server
// whose bucket is a local directory has grown into a cluster.
func (c *Cluster) OnlyAccessToBucket(leaving ...uint16) string {
	var last uint16 // a leaving node that sees tiered records
	othersDiffer := false
	for _, n := range c.Nodes {
		if n.Status == nil {
			continue
		}
		b, leaves := n.Status.Bucket, slices.Contains(leaving, n.ID)
		// A leader without a refusal has found its claim, although it may report that the other nodes do not.
		sees := b != nil && (!b.Differs || b.Uploading && !b.Refused)
		switch {
		case sees && !leaves:
			return ""
		case !leaves:
			othersDiffer = true
		case sees && b.Tier.Objects > 0:
			last = n.ID
		}
	}
	if last == 0 || !othersDiffer {
		return ""
	}
	return fmt.Sprintf("node %d sees the bucket with the only copy of the tiered records, and the remaining nodes do not: give them the same bucket first", last)
}
