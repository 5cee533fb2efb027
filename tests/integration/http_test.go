//go:build console

package integration

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// startDev starts three nodes, and returns the port of the first one. The test needs these programs.
func startDev(t *testing.T, programs ...string) (sh shell, port int) {
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			harness.Missing(t, "%s is not installed", program)
		}
	}
	sh, port = newShell(t), harness.FreePorts(t, 3)[0]
	sh.serve(fmt.Sprint("zue-server dev --port ", port), "Ctrl-C stops")
	return sh, port
}

func TestEventStore(t *testing.T) {
	t.Parallel()
	runPage(t, "docs/guides/event-store.md")
}
func TestQueuesPage(t *testing.T) {
	t.Parallel()
	runPage(t, "docs/guides/queues.md")
}

func TestQueueFailuresPage(t *testing.T) {
	t.Parallel()
	runPage(t, "docs/guides/queue-failures.md")
}

func TestSchedulingPage(t *testing.T) {
	t.Parallel()
	runPage(t, "docs/guides/scheduling.md", "kcat")
}

func TestQueueOrderPage(t *testing.T) {
	t.Parallel()
	runPage(t, "docs/guides/queue-order.md")
}

// runPage runs the commands of a page in one shell, and compares their output. programs are those that it needs besides
// curl and jq.
func runPage(t *testing.T, path string, programs ...string) {
	sh, port := startDev(t, append(programs, "curl", "jq")...)
	sh.env = []string{fmt.Sprint("ZUE_NODES=127.0.0.1:", port)}
	page := strings.NewReplacer(":9001", fmt.Sprint(":", port), ":9002", fmt.Sprint(":", port+1)).Replace(document(t, path))
	var script, want, block string
	for line := range strings.Lines(page) {
		switch {
		case strings.HasPrefix(line, "```"):
			block = strings.TrimSpace(line[3:])
		case block == "sh":
			script += line
		case block == "console" && (strings.HasPrefix(line, "$ ") || strings.HasPrefix(line, "> ")):
			script += line[2:]
		case block == "console":
			want += line
		}
	}
	require.NotEmpty(t, want, "the page has no examples")
	require.Equal(t, want, sh.run(0, script))
}

// schemathesisConfig has all checks. It allows the status 422 for requests that match the description, because a schema
// cannot say what the settings of a topic accept.
const schemathesisConfig = `
parameters = { "query.wait" = "10ms" }
[checks.positive_data_acceptance]
expected-statuses = ["2xx", "404", "409", "422", "503", "504"]
[checks.not_a_server_error]
expected-statuses = ["2xx", "3xx", "4xx", "503", "504"] # an election on a busy machine
[[operations]]
include-path-regex = "^/v1/(users|roles)"
checks.positive_data_acceptance.expected-statuses = ["2xx", "401", "404", "409", "422", "503", "504"] # only a key can add the first user
[[operations]]
include-path-regex = "^/v1/(partitions|topic-changes|quotas)$" # the longest lists get 413, whether they are valid or not
checks.positive_data_acceptance.expected-statuses = ["2xx", "404", "409", "413", "422", "503", "504"]
checks.negative_data_rejection.expected-statuses = ["400", "404", "405", "409", "413", "415", "422", "503", "504"]
[[operations]]
include-path-regex = "^/v1/(acls|user-changes)" # both reasons apply
checks.positive_data_acceptance.expected-statuses = ["2xx", "401", "404", "409", "413", "422", "503", "504"]
checks.negative_data_rejection.expected-statuses = ["400", "404", "405", "409", "413", "415", "422", "503", "504"]
[[operations]]
include-operation-id = "topic.trim"
checks.ensure_resource_availability.enabled = false # the topic exists, but not the partition
`

// TestOpenAPI lets schemathesis send valid and invalid requests to a follower, and compare the responses with
// /v1/openapi.json. -schemathesis chooses other seeds, and more examples.
func TestOpenAPI(t *testing.T) {
	t.Parallel()
	sh, port := startDev(t, "schemathesis")
	sh.env = []string{fmt.Sprint("ZUE_NODES=127.0.0.1:", port)}
	sh.run(0, `printf 'a\n\377\n' | zue-client produce default; zue-client group reset billing default --to earliest --create`)
	require.NoError(t, os.WriteFile(filepath.Join(sh.dir, "schemathesis.toml"), []byte(schemathesisConfig), 0o600))
	run := func(selection string) {
		command := fmt.Sprintf("schemathesis run http://127.0.0.1:%d/v1/openapi.json --no-color --request-timeout 100 %s %s", port+1, *schemathesis, selection)
		t.Log(sh.run(0, command+" >report || code=$?; cut -c -1000 report; exit ${code:-0}")) // testify shows no message that has a very long line
	}
	run("--exclude-path-regex '^/v1/cluster/(add|remove|transfer)$'")
	// These come last, because they may take the cluster apart. "add" is left out, because the nodes would connect to
	// random hosts.
	run("--include-path-regex '^/v1/cluster/(remove|transfer)$'")
}

var schemathesis = flag.String("schemathesis", "--seed 1 --max-examples 20", "arguments of schemathesis in TestOpenAPI")
