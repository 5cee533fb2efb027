package integration

import (
	"archive/zip"
	"bytes"
	"context"
	_ "embed"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// prereleaseFiles were written by the programs of commit c26e5a35:
//   - stopped is the directory of a single server that was stopped with SIGTERM;
//   - killed is that of a single server that was killed. Its state happens to be valid in today's format too;
//   - node is that of node 2 of 3, which was killed too, and has a record in the topic "default";
//   - checkpoint.tar is a backup with a checkpoint, and default.tar one with a record in "default". A backup with
//     neither is the same as one of 0.9.
//
//go:embed testdata/before-0.9.zip
var prereleaseFiles []byte

// unpackPrerelease copies one directory of prereleaseFiles to dir.
func unpackPrerelease(t *testing.T, name, dir string) {
	archive, err := zip.NewReader(bytes.NewReader(prereleaseFiles), int64(len(prereleaseFiles)))
	require.NoError(t, err)
	files, err := fs.Sub(archive, name)
	require.NoError(t, err)
	require.NoError(t, os.CopyFS(dir, files))
}

// requirePrereleaseRefused requires that a command of zue-server names the format of the files in dir as its reason to
// fail, and the way out, and does not change them.
func requirePrereleaseRefused(t *testing.T, dir string, args ...string) {
	before := harness.HashFiles(t, dir)
	ctx, cancel := context.WithTimeout(t.Context(), harness.Timeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, harness.Server, args...).CombinedOutput()
	require.EqualError(t, err, "exit status 1", "%s", out)
	require.Contains(t, string(out), "written by a build from before Zue 0.9")
	require.Contains(t, string(out), `"zue-client import"`)
	require.NotContains(t, string(out), "another server")
	after := harness.HashFiles(t, dir)
	lock := filepath.Join(dir, "lock") // has only the id of the last process that has locked the directory
	delete(before, lock)
	delete(after, lock)
	require.Equal(t, before, after)
}

func TestPrereleaseDirectoryIsRefused(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"stopped", "killed", "node"} {
		for _, command := range []string{
			"PORT DIR", "PORT DIR CONF 2", "--join 2 PORT DIR", "dev --nodes 1 --port 0 --dir PARENT",
			"verify DIR", "recover DIR --yes", "salvage DIR --yes", "restore DIR PARENT/new", "rejoin DIR",
			"stay-separate DIR",
		} {
			t.Run(name+"/"+command, func(t *testing.T) {
				parent, ports := t.TempDir(), harness.FreePorts(t, 3)
				dir, conf := filepath.Join(parent, "node1"), filepath.Join(parent, "three.conf")
				unpackPrerelease(t, name, dir)
				var addresses []string
				for _, port := range ports {
					addresses = append(addresses, "127.0.0.1:"+strconv.Itoa(port))
				}
				require.NoError(t, os.WriteFile(conf, []byte(harness.ClusterConf(addresses...)), 0o600))
				port := strconv.Itoa(ports[1])
				values := strings.NewReplacer("PORT", port, "DIR", dir, "CONF", conf, "PARENT", parent)
				var args []string
				for _, word := range strings.Fields(command) {
					args = append(args, values.Replace(word))
				}
				requirePrereleaseRefused(t, dir, args...)
			})
		}
	}
}

func TestPrereleaseBackupIsRefused(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	unpackPrerelease(t, ".", dir)
	for _, name := range []string{"checkpoint.tar", "default.tar"} {
		backup := filepath.Join(dir, name)
		requirePrereleaseRefused(t, dir, "verify", backup)
		requirePrereleaseRefused(t, dir, "restore", backup, filepath.Join(dir, "new"))
	}
}
