package kafka

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness/apache"
)

var adminClients = map[string]*javaProgram{
	apache.New: newAdminClient(apache.New), apache.Old: newAdminClient(apache.Old),
}

func newAdminClient(version string) *javaProgram {
	return &javaProgram{
		name: "admin-" + version, classes: []string{"Shell", "AdminChecks" + version[:1], "AdminChecks"},
		artifacts: []string{
			"org.apache.kafka:kafka-clients:" + version, "org.junit.jupiter:junit-jupiter-api:6.1.3", gson,
		},
	}
}

func init() {
	programs = append(programs, program{
		name: "Java's AdminClient", checks: "the results of each call whose request Zue serves",
		version: func(t *testing.T) string {
			return adminClients[apache.Old].version(t) + ", " + adminClients[apache.New].version(t)
		},
	})
}

// TestAdminClient runs the checks of java/AdminChecks.java with one client. It kills the leader before every sixth
// check, and with -long before each.
func TestAdminClient(t *testing.T) {
	t.Parallel()
	for version, p := range adminClients {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := newClusterWithUsers(t)
			s, class, settings := newShell(c, p, version), p.classes[1], c.javaSettings(root.User, root.Pass)
			checks := s.run(t, "", class, settings)
			require.NotEmpty(t, checks.Stdout, checks.Stderr)
			for i, check := range strings.Fields(checks.Stdout) {
				t.Run(check, func(t *testing.T) {
					if *long || i%6 == 0 {
						s.interrupt()
					}
					r := s.run(t, "", class, settings, check)
					require.Zero(t, r.Code, r.Stderr)
				})
			}
		})
	}
}
