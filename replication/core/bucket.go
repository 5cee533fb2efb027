package core

// The leader relies on a bucket only if a majority of the voters see the same one. Each node looks for the log's current claim in its own
// bucket, and reports what it has found. docs/internals/claims.md has the design.

// claims has serials of claims.
type claims struct {
	current uint64 // of the catalog, at the last call of Ready
	seen    uint64 // that this node has last found in its bucket, or 0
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
