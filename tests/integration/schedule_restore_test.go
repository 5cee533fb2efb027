package integration

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// A restored log can have records pending that the original cluster has appended or cancelled since.
func TestRestorePausesSchedules(t *testing.T) {
	t.Parallel()
	sh, s := newShell(t), startServer(t, t.TempDir())
	client := func(address, command string) string {
		return sh.run(0, "zue-client "+command+" --nodes "+address)
	}
	schedule := func(address, value string) {
		sh.run(0, "echo "+value+" | zue-client produce reminders --delay 0s --nodes "+address)
	}
	client(s.Address(), "topic create reminders")
	client(s.Address(), "topic create mistake")
	sh.run(0, "echo later | zue-client produce reminders --delay 24h --id distant --nodes "+s.Address())
	client(s.Address(), "topic delete mistake --yes")
	client(s.Address(), "backup b")
	for dir, flags := range map[string]string{"whole": "", "early": " --before-deletion-of mistake"} {
		require.Contains(t, sh.run(0, "zue-server restore b "+dir+flags),
			"zue-client topic alter reminders.zue-schedule schedule.enable=true")
		port := harness.FreePorts(t, 1)[0]
		address := fmt.Sprint("127.0.0.1:", port)
		sh.serve(fmt.Sprint("zue-server ", port, " ", dir), "listening")
		schedule(address, "now")
		require.Contains(t, client(address, "schedule list --json"), "was restored")
		require.Empty(t, client(address, "consume reminders"))
		client(address, "topic alter reminders.zue-schedule schedule.enable=true")
		require.Equal(t, "now\n", client(address, "consume reminders --follow --count 1"))
		require.Contains(t, client(address, "schedule list reminders"), "distant")
	}
}
