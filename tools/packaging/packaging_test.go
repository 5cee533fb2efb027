//go:build packaging

package packaging

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// output runs a program and returns its output, without the last line feed.
func output(t *testing.T, name string, args ...string) string {
	t.Helper()
	b, err := exec.Command(name, args...).CombinedOutput()
	require.NoError(t, err, "%s %v: %s", name, args, b)
	return strings.TrimSuffix(string(b), "\n")
}

// systemd accepts the unit, and rates its exposure at most 1.5 of 10.
func TestUnit(t *testing.T) {
	if _, err := exec.LookPath("systemd-analyze"); err != nil {
		harness.Missing(t, "systemd-analyze is not installed")
	}
	file := filepath.Join(t.TempDir(), "zue-server.service")
	unit := bytes.Replace(Unit, []byte("=/usr/bin/zue-server "), []byte("=/bin/true "), 1) // verify looks for the program
	require.NoError(t, os.WriteFile(file, unit, 0o600))
	require.Empty(t, output(t, "systemd-analyze", "verify", "--man=no", file))
	output(t, "systemd-analyze", "security", "--offline=yes", "--threshold=15", file)
}

// deb returns the path of a package that Bazel has built.
func deb(t *testing.T, name string) string {
	file := filepath.Join("../../bazel-bin/tools/packaging", name+".deb")
	if _, err := os.Stat(file); err != nil {
		harness.Missing(t, "%v: run tools/bazel build //tools/packaging:debs", err)
	}
	return file
}

func TestDebs(t *testing.T) {
	for name, want := range map[string][]string{
		"zue-server": {
			"/etc/zue/server.env", "/usr/bin/zue-server", "/usr/lib/systemd/system/zue-server.service",
			"/usr/share/bash-completion/completions/zue-server", "/usr/share/doc/zue-server/changelog.gz", "/usr/share/doc/zue-server/copyright",
			"/usr/share/fish/vendor_completions.d/zue-server.fish", "/usr/share/lintian/overrides/zue-server",
			"/usr/share/man/man1/zue-server-check-bucket.1.gz", "/usr/share/man/man1/zue-server-dev.1.gz",
			"/usr/share/man/man1/zue-server-dismiss-cut.1.gz", "/usr/share/man/man1/zue-server-health.1.gz",
			"/usr/share/man/man1/zue-server-recover.1.gz", "/usr/share/man/man1/zue-server-rejoin.1.gz", "/usr/share/man/man1/zue-server-restore.1.gz",
			"/usr/share/man/man1/zue-server-salvage.1.gz", "/usr/share/man/man1/zue-server-stay-separate.1.gz",
			"/usr/share/man/man1/zue-server-verify.1.gz", "/usr/share/man/man1/zue-server-version.1.gz",
			"/usr/share/man/man1/zue-server.1.gz",
			"/usr/share/zsh/vendor-completions/_zue-server",
		},
		"zue-client": {"/usr/bin/zue-client", "/usr/share/man/man1/zue-client-topic-create.1.gz"},
		"libzue-dev": {"/usr/include/zue.h"},
	} {
		file := deb(t, name)
		var got []string
		for line := range strings.Lines(output(t, "dpkg-deb", "--contents", file)) {
			fields := strings.Fields(line)
			require.Equal(t, "root/root", fields[1], line)
			if path := strings.TrimPrefix(fields[5], "."); !strings.HasSuffix(path, "/") {
				got = append(got, path)
			}
		}
		if name == "zue-server" {
			require.Equal(t, want, got)
		} else {
			require.Subset(t, got, want)
		}
	}
}

// The version of a package is that of its program, which names the commit.
func TestDebVersions(t *testing.T) {
	for _, name := range []string{"zue-server", "zue-client"} {
		file, dir := deb(t, name), t.TempDir()
		output(t, "dpkg-deb", "--extract", file, dir)
		version := output(t, "dpkg-deb", "--field", file, "Version")
		require.Regexp(t, `^`+name+` (version )?`+version+` \(commit [0-9a-f]{40}`,
			output(t, filepath.Join(dir, "usr/bin", name), "--version"))
	}
}
