//go:build faults

package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// volume is a directory that programs see as a container sees its volume: a mount point in a read-only directory, with
// a lost+found that they cannot read. The programs have no privileges.
type volume struct {
	t          *testing.T
	files, dir string // the path for the test, and for the programs
}

const mountScript = `mount --bind -o ro "${2%/*}" "${2%/*}" && mount --bind "$1" "$2" && shift 2 && exec setpriv --bounding-set=-all --inh-caps=-all "$@"`

func newVolume(t *testing.T) volume {
	v := volume{t, t.TempDir(), filepath.Join(t.TempDir(), "volume")}
	require.NoError(t, os.Mkdir(v.dir, 0o755))
	require.NoError(t, os.Mkdir(filepath.Join(v.files, "lost+found"), 0))
	t.Cleanup(func() { require.NoError(t, os.Remove(filepath.Join(v.files, "lost+found"))) })
	if out, err := v.command("sh", "-c", `! ls "$0/lost+found" && ! mkdir "$0.next" && touch "$0"`, v.dir).CombinedOutput(); err != nil {
		harness.Missing(t, "cannot mount a directory and drop privileges: %v: %s", err, out)
	}
	return v
}

func (v volume) wrapper() []string {
	return []string{"unshare", "-rm", "sh", "-c", mountScript, "sh", v.files, v.dir}
}

func (v volume) command(args ...string) *exec.Cmd {
	args = slices.Concat(v.wrapper(), args)
	return exec.Command(args[0], args[1:]...)
}

// run returns the output of a program, which must end with this exit code.
func (v volume) run(code int, args ...string) string {
	v.t.Helper()
	cmd := v.command(args...)
	out, _ := cmd.CombinedOutput()
	require.Equal(v.t, code, cmd.ProcessState.ExitCode(), "%s\n%s", args, out)
	return string(out)
}

// start starts a server on the volume.
func (v volume) start(flags ...string) *server {
	s := newServer(v.t, v.dir, flags...).listen(v.wrapper()...)
	require.NotContains(v.t, s.Log.String(), "unknown file")
	return s
}

// TestMountPoint takes one log through all commands, on volumes.
func TestMountPoint(t *testing.T) {
	t.Parallel()
	first, backups, second := newVolume(t), newVolume(t), newVolume(t)
	s := first.start()
	s.append("-", "kept")
	s.append("-", "destroyed")
	s.Stop()
	s = first.start()
	s.append("-", "newest")
	s.Stop()

	damage(t, first.files, "destroyed")
	require.Contains(t, first.run(0, harness.Server, "salvage", first.dir, "--yes"), "- global offsets 1 to 1")
	s = first.start()
	s.await(first.dir+`/old/damaged-\w+ is a former data directory`, "doctor")
	backups.run(0, harness.Client, "backup", "--nodes", s.Address(), backups.dir)
	s.Stop()
	copied, err := filepath.Glob(backups.files + "/segments/*/*")
	require.NoError(t, err)
	require.NotEmpty(t, copied)
	for _, path := range copied {
		require.Regexp(t, `^\d+\.log-\w+$`, filepath.Base(path), "a backup has only the present log")
	}
	require.Contains(t, backups.run(0, harness.Server, "verify", backups.dir), "is complete and undamaged")

	// A restore that was interrupted keeps a server from starting with an empty log.
	require.NoError(t, os.Mkdir(second.files+"/new.part", 0o755))
	require.Contains(t, second.run(1, harness.Server, "0", second.dir), "was interrupted: run it again")
	second.run(0, harness.Server, "restore", backups.files, second.dir)
	require.Contains(t, second.run(1, harness.Server, "restore", backups.files, second.dir), "file already exists")

	// The restored node joins again after damage.
	s = second.start("--join", "1")
	others := []*server{startServer(t, t.TempDir(), "--join", "2"), startServer(t, t.TempDir(), "--join", "3")}
	s.add(2, others[0])
	s.add(3, others[1])
	s.Stop()
	segments, err := filepath.Glob(second.files + "/*.log")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(segments[len(segments)-1], []byte(strings.Repeat("garbage", 100)), 0o644))
	s.Start(second.wrapper()...)
	s.await(`was moved to `+second.dir+`/old/damaged-`, "status")
	s.await("the same: nodes 1, 2, 3, at global offsets 0 to 2\n", "cluster verify")
	s.await("3 of 3 voters are in sync", "status")

	for _, n := range append(others, s) {
		n.Kill()
	}
	require.Contains(t, second.run(0, harness.Server, "recover", second.dir, "--yes"),
		"The old log is kept in "+second.dir+"/old/before-")
	s = second.start()
	require.Equal(t, []string{"kept", "newest"}, []string{s.read("0"), s.read("2")})
	s.await(`(?s)/old/before-\w+ is a former.*/old/damaged-\w+ is a former`, "doctor")
}
