package integration

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// A server that only serves to rescue a topic must not fire the records that the original cluster still has pending.
func TestRestoreToAnEarlierPointPausesSchedules(t *testing.T) {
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
	require.NotContains(t, sh.run(0, "zue-server restore b whole"), "scheduled records")
	require.Contains(t, sh.run(0, "zue-server restore b early --before-deletion-of mistake"),
		"zue-client topic alter reminders.zue-schedule schedule.enable=true")

	for _, dir := range []string{"whole", "early"} {
		port := harness.FreePorts(t, 1)[0]
		address := fmt.Sprint("127.0.0.1:", port)
		sh.serve(fmt.Sprint("zue-server ", port, " ", dir), "listening")
		schedule(address, "now")
		if dir == "early" {
			require.Contains(t, client(address, "schedule list --json"), "restored to an earlier point")
			require.Empty(t, client(address, "consume reminders"))
			client(address, "topic alter reminders.zue-schedule schedule.enable=true")
		}
		require.Equal(t, "now\n", client(address, "consume reminders --follow --count 1"))
		require.Contains(t, client(address, "schedule list reminders"), "distant")
	}
}
