//go:build buckets

package main

import (
	"log"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

func TestWorkloadsWithLimitedLinks(t *testing.T) {
	if err := checkNetwork(); err != nil {
		harness.Missing(t, "cannot run the workloads with limited links: %v", err)
	}
	if _, err := exec.LookPath("weed"); err != nil {
		harness.Missing(t, "cannot run the workloads for direct topics: %v", err)
	}
	o, dir := tinyOptions(t, "-workloads", "links-(replay|stream|single)|direct-(write|racks)/3")
	var out strings.Builder
	require.NoError(t, compare(t.Context(), o, &out, log.New(t.Output(), "", log.Lmicroseconds)))
	for _, s := range o.sessions() {
		assert.Regexp(t, `\| `+s.workloads[0].nameWith(s.nodes)+` \| [^|]+ \| [0-9]`, out.String())
	}
	requireNothingLeft(t, o, dir)
}
