package core

import (
	"github.com/zue-log/zue/replication/catalog"
)

// The leader relies on a bucket only if a majority of the voters see the same one. Each node looks for the log's current claim in its own
// bucket, and reports what it has found. docs/internals/claims.md has the design.

// claims has serials of claims.
type claims struct {
	current uint64 // of the catalog, at the last call of Ready
	seen    uint64 // that this node has last found in its bucket, or 0
}

// bucketChange is a request of NewBucketState.
type bucketChange struct {
	state catalog.BucketState
	term  uint64
}

// NewBucketState returns a request to replace the log's bucket state. It fails with [ErrNotLeader] unless the node still leads in this term,
// and with catalog.ErrStaleBucketState unless the state has the next version.
func NewBucketState(s catalog.BucketState, term uint64) *Append {
	return &Append{kind: appendBucketState, bucket: &bucketChange{s, term}}
}

// encodeBucketState returns the data of an entry that replaces the bucket state. It returns nil if the append is refused, or must wait.
func (c *Core) encodeBucketState(a *Append) []byte {
	if !c.addProposed(a) {
		return nil
	}
	if a.bucket.term != c.term {
		c.appends.reject(a, c.leader, ErrNotLeader)
		return nil
	}
	body, err := c.catalog.EncodeBucketState(&a.bucket.state)
	if err != nil {
		c.refuse(refusal{append: a, err: err})
		return nil
	}
	return control(body)
}

// SawClaim tells the leader that this node has found the claim with this serial in its own bucket. 0 withdraws the last report.
func (c *Core) SawClaim(serial uint64) {
	if c.err == nil && c.claims.seen != serial {
		c.claims.seen = serial
		c.reportNow()
	}
}

// MajoritySawClaim reports whether this node leads, and a majority of the voters have found the claim with this serial, which must not be 0.
// The leader counts as one of them, because it has written the claim.
func (c *Core) MajoritySawClaim(serial uint64) bool {
	return c.majorityReports(func(r *Report) bool { return r.SeenClaim == serial })
}

// noteCurrentClaim sets [Output.ClaimsChanged] if the log has another current claim than at the last call.
func (c *Core) noteCurrentClaim() {
	if serial := c.catalog.CurrentClaim(); serial != c.claims.current {
		c.claims.current = serial
		c.out.ClaimsChanged = true
	}
}
