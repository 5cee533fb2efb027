package main

import (
	"bytes"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/program"
)

// TestMain runs main instead of the tests if this process is a worker.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "--worker" {
		main()
	}
	os.Exit(m.Run())
}

// runSim runs the command with args.
func runSim(t *testing.T, args ...string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	code = run(t.Context(), args, &out, &errs)
	return code, out.String(), errs.String()
}

func TestSeedsInSeveralProcesses(t *testing.T) {
	code, stdout, stderr := runSim(t, "--seeds", "5", "--seed", "40", "--duration", "3s", "--workers", "2")
	require.Zero(t, code, "%s%s", stdout, stderr)
	require.Contains(t, stdout, "5 seeds from 40, 0 with violations")
	require.Regexp(t, `Messages  [1-9]`, stdout)
}

func TestOneSeed(t *testing.T) {
	code, one, _ := runSim(t, "--seed", "7", "--duration", "3s")
	require.Zero(t, code)
	_, two, _ := runSim(t, "--seed", "7", "--duration", "3s", "--verbose")
	require.Contains(t, one, "seed 7: no violation\ntrace ")
	require.Contains(t, two, one, "the same trace")
	require.Contains(t, two, " boots")
	require.NotContains(t, one, " boots")
}

func TestTimeout(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), os.Args[0], "--worker", "--seed", "7", "--duration", "1h", "--timeout", "1ms").CombinedOutput()
	require.EqualError(t, err, "exit status 1")
	require.Contains(t, string(out), "seed 7 has not finished after 1ms")

	code, _, stderr := runSim(t, "--seed", "7", "--seeds", "2", "--workers", "1", "--duration", "1h",
		"--timeout", "1ms")
	require.Equal(t, program.ExitFailed, code)
	require.Contains(t, stderr, "worker 0: exit status 1")
}

func TestUsage(t *testing.T) {
	for _, args := range [][]string{
		{"--nodes", "8"},
		{"--bogus"},
		{"--profile", "bogus"},
		{"--duration", "0s"},
		{"--timeout", "0s"},
		{"--workers", "0"},
	} {
		code, _, stderr := runSim(t, args...)
		require.Equal(t, program.ExitUsage, code)
		require.Contains(t, stderr, "sim: ")
	}
	code, _, stderr := runSim(t, "word")
	require.NotZero(t, code)
	require.Contains(t, stderr, "word")
}
