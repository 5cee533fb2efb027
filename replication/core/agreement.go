package core

import (
	"slices"

	"github.com/zue-log/zue/replication/catalog"
)

// Each node has its own configuration of how long data is kept, but the leader deletes for all nodes. So that a mistake
// on one node cannot delete anything, the leader applies a limit only if a majority of the voters would delete at least
// as much. docs/internals/retention-flags.md has the design.

// RetentionLimits are the parts of a node's [Config] that cause data to be deleted. Followers report theirs to the
// leader, which applies its own only if a majority would delete at least as much. 0 means no limit, so a node that has
// not reported yet agrees to no deletion.
type RetentionLimits struct {
	Millis, Bytes    uint64 // the defaults of retention.ms and retention.bytes
	BucketKeepMillis uint64
}

// retentionLimits returns the configured retention in the form in which it is reported to the leader: 0 means no limit.
func (c *Config) retentionLimits() RetentionLimits {
	limit := func(value int64) uint64 {
		if value < 0 {
			return 0
		}
		return uint64(max(value, 1))
	}
	return RetentionLimits{
		Millis:           limit(c.Defaults.RetentionMillis),
		Bytes:            limit(c.Defaults.RetentionBytes),
		BucketKeepMillis: limit(c.BucketKeep.Milliseconds()),
	}
}

// majorityReports reports whether this node leads, and forms a majority together with the voters whose latest status
// report satisfies matches. During a change of membership, it needs a majority of both the old and the new voters.
func (c *Core) majorityReports(matches func(*Report) bool) bool {
	if c.err != nil || !c.leads() {
		return false
	}
	majorityOf := func(voters []uint64) bool {
		count := 0
		for _, p := range peerIDs(voters) {
			if p == c.st.self || matches(&c.membership.peer(p).report) {
				count++
			}
		}
		return len(voters) == 0 || count > len(voters)/2
	}
	return c.solo != nil || majorityOf(c.conf().GetVoters()) && majorityOf(c.conf().GetVotersOutgoing())
}

// majorityAgrees reports whether this leader may apply the retention limit that the function selects. It may if a
// majority of the voters are configured with the same limit or a lower one.
func (c *Core) majorityAgrees(limit func(RetentionLimits) uint64) bool {
	own := limit(c.cfg.retentionLimits())
	return own == 0 || c.majorityReports(func(r *Report) bool {
		theirs := limit(r.Retention)
		return theirs != 0 && theirs <= own
	})
}

// MayPruneBucket reports whether this node may delete old backups: it leads, and a majority of the voters have the same
// [Config.BucketKeep] or a shorter one. On a node without a bucket, which has nothing to delete, it is always true.
func (c *Core) MayPruneBucket() bool {
	return c.majorityAgrees(func(l RetentionLimits) uint64 { return l.BucketKeepMillis })
}

// disputedDefaults returns the retention settings whose defaults this leader must not apply, because a majority of the
// voters have not confirmed them.
func (c *Core) disputedDefaults() (disputed []catalog.Setting) {
	if !c.majorityAgrees(func(l RetentionLimits) uint64 { return l.Millis }) {
		disputed = append(disputed, catalog.RetentionMillis)
	}
	if !c.majorityAgrees(func(l RetentionLimits) uint64 { return l.Bytes }) {
		disputed = append(disputed, catalog.RetentionBytes)
	}
	return disputed
}

// Permitted filters the new log start offsets that retention has computed, and returns those that the leader may apply.
// It drops the partitions that rely on a default retention which a majority of the voters have not confirmed. It reuses
// the slice.
func (e Expiry) Permitted(topics *catalog.Reader, starts []catalog.Start) []catalog.Start {
	for _, setting := range e.Disputed {
		usesDefault := func(s catalog.Start) bool { return !topics.HasSetting(s.Partition, setting) }
		starts = slices.DeleteFunc(starts, usesDefault)
	}
	return starts
}
