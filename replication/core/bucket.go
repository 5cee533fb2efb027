package core

// The leader relies on a bucket only if a majority of the voters see the same one. Each node looks for the log's
// current claim in its own bucket, and reports what it has found. docs/internals/claims.md has the design.

// claims tracks the serial numbers of bucket claims. A claim is a small object that the leader writes to the bucket,
// and that the other nodes look for to prove that they use the same bucket.
type claims struct {
	current uint64 // the current claim according to the log, at the last call of Ready
	seen    uint64 // the claim that this node has last found in its own bucket, or 0
}

// SawClaim tells the leader that this node has found the claim with this serial number in its own bucket. A claim is an
// object that the leader writes, so finding it shows that both nodes use the same bucket. 0 withdraws the last report.
func (c *Core) SawClaim(serial uint64) {
	if c.err == nil && c.claims.seen != serial {
		c.claims.seen = serial
		c.reportNow()
	}
}

// MajoritySawClaim reports whether this node leads, and a majority of the voters use the same bucket as it does. To
// test that, the leader writes a numbered marker object, a claim. Each follower looks for it in its own bucket, and
// reports the number. The leader counts towards the majority. serial is the claim's number, and must not be 0.
func (c *Core) MajoritySawClaim(serial uint64) bool {
	return c.majorityReports(func(r *Report) bool { return r.SeenClaim == serial })
}

// noteCurrentClaim sets [Output.ClaimsChanged] if the log has recorded a new claim (the object that marks the bucket as
// this cluster's) since the last call.
func (c *Core) noteCurrentClaim() {
	if serial := c.catalog.CurrentClaim(); serial != c.claims.current {
		c.claims.current = serial
		c.out.ClaimsChanged = true
	}
}
