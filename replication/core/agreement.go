package core

import (
	"slices"

	"github.com/zue-log/zue/replication/catalog"
)

// Each node has its own configuration of how long data is kept, but the leader deletes for all nodes. So that a mistake
// on one node cannot delete anything, the leader applies a limit only if a majority of the voters would delete at least
// as much. A value that is stored in the log needs no such agreement. See docs/internals/cluster-settings.md.

// RetentionLimits are a node's settings that cause data to be deleted. Followers report theirs to the leader. The
// leader applies its own limits only if a majority would delete at least as much, so that one misconfigured node cannot
// destroy data. 0 means no limit, so a node that has not reported yet does not agree to any deletion.
type RetentionLimits struct {
	Millis, Bytes    uint64 // the defaults of retention.ms and retention.bytes
	BucketKeepMillis uint64 // how long backups are kept
}

// retentionLimits returns the configured retention in the form in which it is reported to the leader: 0 means no limit.
func (c *Config) retentionLimits() RetentionLimits {
	// In the configuration, a negative value means no limit. A configured 0 becomes 1, so that it remains a limit.
	limit := func(value int64) uint64 {
		if value < 0 {
			return 0
		}
		return uint64(max(value, 1))
	}
	return RetentionLimits{
		Millis:           limit(c.Defaults.RetentionMillis),
		Bytes:            limit(c.Defaults.RetentionBytes),
		BucketKeepMillis: limit(c.BackupRetention.Milliseconds()),
	}
}

// DefaultRetention returns the limits after which a leader with this configuration deletes data.
func (c *Config) DefaultRetention() catalog.DefaultRetention {
	complete := c.withDefaults()
	limits := complete.retentionLimits()
	return catalog.DefaultRetention{
		Millis: limits.Millis, Bytes: limits.Bytes,
		OffsetsMillis:         uint64(c.OffsetsRetention.Milliseconds()),
		TransactionalIDMillis: uint64(c.TransactionalIDRetention.Milliseconds()),
	}
}

// deleteMoreThan reports whether a node with the limits l would delete records or backups that one with other keeps.
func (l RetentionLimits) deleteMoreThan(other RetentionLimits) bool {
	hasBackups := other.BucketKeepMillis != 0
	return catalog.IsLowerLimit(l.Millis, other.Millis) || catalog.IsLowerLimit(l.Bytes, other.Bytes) ||
		hasBackups && catalog.IsLowerLimit(l.BucketKeepMillis, other.BucketKeepMillis)
}

// recordDefaultRetention lets a leader that has standbys tell them which default retention the voters have agreed on.
func (c *Core) recordDefaultRetention() {
	own := c.cfg.DefaultRetention()
	if own.OffsetsMillis == 0 && c.catalog.Reader().Level() < catalog.SafeDefaultsLevel {
		// An older leader would delete offsets after this time, and an older standby cannot promise to keep them.
		own.OffsetsMillis = uint64(catalog.DefaultOffsetsRetention.Milliseconds())
	}
	if !c.state.nodeList.hasStandby() || own == c.catalog.DefaultRetention() {
		return
	}
	if c.err != nil || !c.leads() || !c.catalogIsCurrent() || len(c.disputedDefaults()) > 0 {
		return
	}
	c.propose(c.newInternalEntry(own.Encode()))
	c.processReady() // so that the catalog has the entry
}

// majorityReports reports whether a condition holds for a majority of the voters, according to the latest status report
// of each follower. The leader always counts itself. During a change of membership, it needs a majority of both the old
// and the new voters. The result is false on a node that does not lead.
func (c *Core) majorityReports(matches func(*Report) bool) bool {
	if c.err != nil || !c.leads() {
		return false
	}
	majorityOf := func(voters []uint64) bool {
		count := 0
		for _, p := range peerIDs(voters) {
			if p == c.state.self || matches(&c.membership.peer(p).report) {
				count++
			}
		}
		return len(voters) == 0 || count > len(voters)/2
	}
	return c.singleServer != nil || majorityOf(c.conf().GetVoters()) && majorityOf(c.conf().GetVotersOutgoing())
}

// majorityAgrees reports whether this leader may apply the retention limit that the function selects. It may if a
// majority of the voters are configured with the same limit or a lower one, or if the log has a value for key.
func (c *Core) majorityAgrees(key catalog.ConfigKey, limit func(RetentionLimits) uint64) bool {
	if c.catalog.Reader().Config().Overrides(key) {
		return c.err == nil && c.leads() && c.catalogIsCurrent()
	}
	own := limit(c.cfg.retentionLimits())
	// 0 means no limit. That deletes nothing, so it needs no agreement.
	return own == 0 || c.majorityReports(func(r *Report) bool {
		theirs := limit(r.Retention)
		return theirs != 0 && theirs <= own
	})
}

// MayPruneBucket reports whether this node may delete old backups: it leads, and a majority of the voters have the same
// [Config.BackupRetention] or a shorter one. On a node without a bucket, which has nothing to delete, it is always
// true.
func (c *Core) MayPruneBucket() bool {
	return c.majorityAgrees(catalog.BucketKeep, func(l RetentionLimits) uint64 { return l.BucketKeepMillis })
}

// disputedDefaults returns which of its default retention.ms and retention.bytes this leader must not enforce. Each
// node has its own defaults, and the leader enforces one only if a majority of the voters have reported the same limit
// or a lower one.
func (c *Core) disputedDefaults() (disputed []catalog.Setting) {
	if !c.majorityAgrees(catalog.RetentionAge, func(l RetentionLimits) uint64 { return l.Millis }) {
		disputed = append(disputed, catalog.RetentionMillis)
	}
	if !c.majorityAgrees(catalog.RetentionSize, func(l RetentionLimits) uint64 { return l.Bytes }) {
		disputed = append(disputed, catalog.RetentionBytes)
	}
	return disputed
}

// Permitted filters the new log start offsets that retention has computed, and returns those that the leader may apply.
// It drops the partitions that rely on a default retention which a majority of the voters have not confirmed. It reuses
// the slice.
func (e Expiry) Permitted(topics *catalog.Reader, starts []catalog.Start) []catalog.Start {
	for _, setting := range e.DisputedDefaults {
		usesDefault := func(s catalog.Start) bool { return !topics.HasSetting(s.Partition, setting) }
		starts = slices.DeleteFunc(starts, usesDefault)
	}
	return starts
}
