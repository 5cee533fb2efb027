//go:build console

package integration

import (
	"os/exec"
	"testing"

	"github.com/zue-log/zue/tests/harness"
)

// TestDataWarehousePage runs the guide's examples for DuckDB and Parquet. The examples for Iceberg need Kafka Connect,
// so the page marks their code blocks as "bash", which runPage skips.
func TestDataWarehousePage(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("duckdb"); err != nil {
		harness.Missing(t, "duckdb is not installed")
	}
	runPage(t, "docs/guides/data-warehouse.md")
}
