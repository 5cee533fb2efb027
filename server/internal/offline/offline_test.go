package offline

import (
	"bytes"
	"context"
	"io"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// run runs a command as zue-server does, and returns the exit code.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	root := &cobra.Command{Use: "zue-server"}
	root.AddCommand(Commands()...)
	cmd, err := program.Execute(ctx, root, args, stdout, stderr)
	return program.Report(cmd, err, "")
}

// succeeds returns the output of a command.
func succeeds(t *testing.T, args ...string) string {
	t.Helper()
	var stdout, stderr bytes.Buffer
	require.Zero(t, run(t.Context(), args, &stdout, &stderr), "%s", &stderr)
	return stdout.String()
}

// fails returns all output of a command that exits with code 1.
func fails(t *testing.T, args ...string) string {
	t.Helper()
	var output bytes.Buffer
	require.Equal(t, program.ExitFailed, run(t.Context(), args, &output, &output), "%s", &output)
	return output.String()
}

// refused returns the message of a command that has invalid arguments.
func refused(t *testing.T, args ...string) string {
	t.Helper()
	var stdout, stderr bytes.Buffer
	require.Equal(t, program.ExitUsage, run(t.Context(), args, &stdout, &stderr), "%s", &stderr)
	require.Empty(t, stdout.String())
	return stderr.String()
}

// startError returns the reason why a server refuses to start in dir.
func startError(t *testing.T, dir string) error {
	_, err := server.StartMember(server.MemberOptions{Dir: dir, Listener: harness.Listen(t).(server.Listener)})
	return err
}
