package web

// collectAudit sends the metrics of the audit log.
func (s *state) collectAudit(out metricSink) {
	out.counter("zue_audit_records_total", "Audit records that this node has committed as the leader.",
		float64(s.Audit.Written))
	out.gauge("zue_audit_pending_records", "Audit records that wait on this node until the cluster accepts them.",
		float64(s.Audit.Pending))
	out.counter("zue_audit_lost_records_total",
		"Audit records that are only in this node's log output, because the cluster did not accept them.",
		float64(s.Audit.Lost))
	out.counter("zue_audit_summarized_events_total",
		"Authentications and refusals that the audit log has counted without their details, because of a flood.",
		float64(s.Audit.Summarized))
	out.counter("zue_audit_refused_changes_total",
		"Changes that were refused because their user had made more than the audit log accepts.",
		float64(s.Audit.RefusedChanges))
}
