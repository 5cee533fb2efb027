package main

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
)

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
	require.Equal(t, exitFailed, run(t.Context(), args, &output, &output), "%s", &output)
	return output.String()
}
