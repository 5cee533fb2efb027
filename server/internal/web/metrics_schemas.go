package web

// collectSchemas sends the metrics of the schema registry.
func (s *state) collectSchemas(out metricSink) {
	out.gauge("zue_schemas", "Schemas in the registry, including soft-deleted ones.", float64(s.Registry.Schemas))
	out.gauge("zue_schema_subjects", "Subjects in the registry, including soft-deleted ones.",
		float64(s.Registry.Subjects))
	out.gauge("zue_schema_memory_bytes", "Memory used by the schema registry.", float64(s.Registry.Memory))
	out.gauge("zue_schema_memory_limit_bytes",
		"Memory limit for the schema registry. A single user can take at most three quarters of it.",
		float64(s.limits.Plan.Schemas))
}
