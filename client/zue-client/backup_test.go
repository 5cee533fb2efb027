package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/rebuild"
)

func TestBackupCommand(t *testing.T) {
	port, _ := startServer(t, "a", "b", "c")
	dir, tmp := filepath.Join(t.TempDir(), "backups"), t.TempDir()
	var paths []string
	for range 3 {
		r := runCommand(t.Context(), nil, "backup", "--nodes", "127.0.0.1:"+port, dir, "--keep", "2", "--json")
		require.Equal(t, exitOK, r.code, r.stderr)
		var result struct {
			Path      string
			EndOffset uint64 `json:"end_offset"`
			Removed   []string
		}
		require.NoError(t, json.Unmarshal([]byte(r.stdout), &result))
		require.EqualValues(t, 3, result.EndOffset)
		paths = append(paths, result.Path)
		require.Len(t, result.Removed, max(0, len(paths)-2))
	}
	require.NoDirExists(t, paths[0])

	archive := filepath.Join(tmp, "a.tar")
	r := runCommand(t.Context(), nil, "backup", "--nodes", "127.0.0.1:"+port, archive)
	require.Equal(t, exitOK, r.code, r.stderr)
	require.Contains(t, r.stdout, archive+": ")
	r = runCommand(t.Context(), nil, "backup", "--nodes", "127.0.0.1:"+port, "-")
	require.Equal(t, exitOK, r.code, r.stderr)
	require.Contains(t, r.stderr, "all records before global offset 3")
	piped := filepath.Join(tmp, "b.tar")
	require.NoError(t, os.WriteFile(piped, []byte(r.stdout), 0o600))

	for _, path := range []string{paths[1], paths[2], archive, piped} {
		src, err := rebuild.Open(t.Context(), path, rebuild.Options{})
		require.NoError(t, err)
		topics, err := src.Topics()
		require.NoError(t, err)
		require.Equal(t, []rebuild.Topic{{Name: "default", Partitions: 1, Records: 3}}, topics)
		require.NoError(t, src.Close())
	}
	left, err := filepath.Glob(filepath.Join(tmp, "*"))
	require.NoError(t, err)
	require.Equal(t, []string{archive, piped}, left, "no temporary files")

	var stderr bytes.Buffer
	require.Equal(t, exitFailed, run(t.Context(), []string{"backup", "--nodes", "127.0.0.1:" + port, "-"}, nil, brokenWriter{}, &stderr))
	require.Contains(t, stderr.String(), "disk full")
}

func TestWrongUsageOfBackup(t *testing.T) {
	for args, want := range map[string]string{
		"":                    "missing: <directory>",
		"d --keep 0":          "--keep 0: must be at least 1",
		"x.tar --keep 2":      "--keep is for backups in a directory",
		"- --keep 2":          "--keep is for backups in a directory",
		"d --keep many":       "--keep many: must be a whole number",
		"d e":                 "too many arguments",
		"d --keep 2 --bogus ": "unknown flag",
	} {
		r := runCommand(t.Context(), nil, append([]string{"backup"}, strings.Fields(args)...)...)
		require.Equal(t, exitUsage, r.code, args)
		require.Contains(t, r.stderr, want, args)
	}
}
