package integration

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// patient is a server in a shell's subdirectory "data", which a test gets running again by following the advice of
// "zue-server doctor".
type patient struct {
	shell
	port    string
	flags   string // besides the port and the directory
	process *harness.Process
}

// advice is the output of "zue-server doctor --json".
type advice struct {
	State, Next string
	Details     []string
	Ready       bool
	Cases       []struct{ When, Command string }
}

// withBucket are the flags of a patient with a continuous backup.
const withBucket = "--bucket file://$PWD/bucket --bucket-interval 100ms"

func newPatient(t *testing.T, flags string) *patient {
	return &patient{shell: newShell(t), port: fmt.Sprint(harness.FreePorts(t, 1)[0]), flags: flags}
}

// newFilledPatient returns a running server with the records "first", "second" and "third".
func newFilledPatient(t *testing.T, flags string) *patient {
	p := newPatient(t, flags)
	p.boot()
	p.append("first", "second", "third")
	return p
}

func (p *patient) address() string { return "127.0.0.1:" + p.port }
func (p *patient) data() string    { return filepath.Join(p.dir, "data") }
func (p *patient) boot()           { p.follow("zue-server " + p.port + " data " + p.flags) }
func (p *patient) stop()           { require.NoError(p.t, p.process.End(syscall.SIGTERM), "%s", p.process.Log) }

func (p *patient) append(values ...string) {
	for _, value := range values {
		p.run(0, "echo "+value+" | zue-client produce default --nodes "+p.address())
	}
}

// serves checks that the server accepts a record, and has these before it.
func (p *patient) serves(values ...string) {
	p.t.Helper()
	p.append("new")
	require.Equal(p.t, append(values, "new"), strings.Fields(p.run(0, "zue-client consume default --nodes "+p.address())))
}

var startsServer = regexp.MustCompile(`^(?:(.*) && )?(zue-server [-0-9].*)$`)

// follow runs a command as an operator would, who answers yes. If it starts a server, follow waits until that listens.
func (p *patient) follow(command string) {
	p.t.Helper()
	if parts := startsServer.FindStringSubmatch(command); parts != nil {
		p.run(0, parts[1])
		p.process = harness.Start(p.t, p.command("exec "+parts[2]))
		process := p.process
		p.t.Cleanup(func() { _ = process.End(syscall.SIGKILL) })
		process.Await("msg=listening")
		return
	}
	if strings.HasPrefix(command, "zue-server salvage") || strings.HasPrefix(command, "zue-server recover") {
		command += " --yes"
	}
	p.run(0, command)
}

// files describes all files and directories of the patient.
func (p *patient) files() map[string]string {
	files := map[string]string{}
	require.NoError(p.t, filepath.WalkDir(p.dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		var contents []byte
		if err == nil && info.Mode().IsRegular() {
			contents, err = os.ReadFile(path)
		}
		files[path] = fmt.Sprintf("%v %v %x", info.Mode(), info.ModTime(), sha256.Sum256(contents))
		return err
	}))
	return files
}

// ask runs the doctor with the server's flags.
func (p *patient) ask(state string, ready bool) advice {
	p.t.Helper()
	return p.askWith("zue-server doctor data --port "+p.port+" "+p.flags, state, ready)
}

// askWith runs a command of the doctor, and checks its verdict, and that it has changed nothing.
func (p *patient) askWith(command, state string, ready bool) (a advice) {
	p.t.Helper()
	before := p.files()
	out := p.run(map[bool]int{true: 0, false: 1}[ready], command+" --json")
	require.NoError(p.t, json.Unmarshal([]byte(out), &a), out)
	require.Equal(p.t, state, a.State, out)
	require.Equal(p.t, before, p.files())
	return a
}

// when returns the command of the case that has these words.
func (p *patient) when(a advice, words string) string {
	p.t.Helper()
	for _, c := range a.Cases {
		if strings.Contains(c.When, words) {
			return c.Command
		}
	}
	require.Failf(p.t, "no such case", "%q in %+v", words, a)
	return ""
}

// startRebuilt follows the advice for a rebuilt log whose flags still name the bucket of the old cluster.
func (p *patient) startRebuilt(a advice) {
	p.t.Helper()
	a = p.askWith(p.when(a, "ask again"), "wrong bucket", false)
	p.follow(strings.Replace(a.Next, "<new_prefix>", "file://$PWD/bucket2", 1))
}

// tearLastWrite kills the server in such a way that its last write, the record "torn", seems incomplete.
func (p *patient) tearLastWrite() {
	p.run(0, "cp data/state state") // a later one proves that the write was durable
	p.append("torn")
	_ = p.process.End(syscall.SIGKILL)
	p.run(0, "cp state data/state")
	damage(p.t, p.data(), "torn")
}

func TestDoctorOnSingleServer(t *testing.T) {
	t.Parallel()
	all := []string{"first", "second", "third"}
	for name, c := range map[string]struct {
		flags string
		test  func(p *patient)
	}{
		"running, then healthy": {withBucket, func(p *patient) {
			out := p.run(1, "zue-server doctor data --port "+p.port)
			require.Regexp(p.t, `^State: in use\n.*process id(?s:.*)\nNext:\n  zue-client doctor --nodes `+p.address(), out)
			p.stop()
			p.askWith("zue-server doctor "+p.port+" data --quick "+p.flags, "can start", true)
			p.follow(p.ask("healthy", true).Next)
			p.serves(all...)
		}},
		"killed without syncs": {withBucket + " --sync never", func(p *patient) {
			_ = p.process.End(syscall.SIGKILL)
			p.run(0, "rm data/lock data/*.index")
			p.follow(p.ask("healthy", true).Next)
			p.serves(all...)
		}},
		"missing, then empty": {"", func(p *patient) {
			p.stop()
			p.run(0, "mv data elsewhere")
			p.follow(p.ask("missing", false).Next)
			p.run(0, "mkdir data")
			p.follow(p.when(p.ask("empty", false), "new server"))
			p.serves()
		}},
		"not mounted": {"", func(p *patient) {
			p.stop()
			p.run(0, `echo "/dev/sdz $PWD/data ext4 nofail 0 2" >fstab`)
			p.env = []string{"LIBMOUNT_FSTAB=fstab"}
			require.Equal(p.t, "mount "+p.data(), p.ask("not mounted", false).Next)
			p.env = nil
			p.follow(p.ask("healthy", true).Next)
			p.serves(all...)
		}},
		"lost disk and interrupted restore": {withBucket, func(p *patient) {
			p.stop()
			p.run(0, "rm -r data")
			a := p.ask("empty, with a backup", false)
			p.run(0, "mkdir -p data/new.part")
			require.Equal(p.t, a.Next, p.ask("interrupted restore", false).Next)
			p.follow(a.Next)
			p.startRebuilt(a)
			p.serves(all...)
		}},
		"torn write, then cut log": {"", func(p *patient) {
			p.tearLastWrite()
			p.follow(p.ask("torn write", true).Next)
			p.stop()
			p.follow(p.when(p.ask("cut log", true), "no longer need"))
			p.follow(p.ask("healthy", true).Next)
			p.serves(all...)
		}},
		"damage and interrupted salvage": {"", func(p *patient) {
			p.stop()
			damage(p.t, p.data(), "second")
			p.run(0, "mkdir data/new.part; echo half >data/new.part/state")
			a := p.ask("damaged log", false)
			p.follow(a.Next)
			p.run(0, "mkdir data/new.moving; mv data/state data/new.moving")
			p.follow(p.askWith(p.when(a, "ask again"), "interrupted replacement", true).Next)
			p.serves("first", "third")
		}},
		"damage after a crash, with a bucket": {withBucket, func(p *patient) {
			p.stop()
			p.run(0, "rm data/*.index")
			damage(p.t, p.data(), "second")
			p.askWith("zue-server doctor data --quick", "damaged log", false)
			a := p.ask("damaged log", false)
			p.follow(a.Next)
			p.startRebuilt(a)
			p.serves(all...)
		}},
		"state file lost": {"", func(p *patient) {
			p.stop()
			p.run(0, "rm data/state")
			p.follow(p.ask("state file lost", false).Next)
			p.follow(p.ask("healthy", true).Next)
			p.serves(all...)
		}},
		"rolled back to before a restart": {withBucket, func(p *patient) {
			p.stop()
			p.run(0, "cp -a data snapshot")
			p.boot()
			p.append("fourth")
			p.stop()
			p.run(0, "rm -r data; mv snapshot data")
			a := p.ask("rolled back", false)
			p.follow(a.Next)
			p.startRebuilt(a)
			p.serves("first", "second", "third", "fourth")
		}},
		"rolled back within a run, and kept": {withBucket, func(p *patient) {
			p.process.Signal(syscall.SIGSTOP)
			p.run(0, "cp -a data snapshot")
			p.process.Signal(syscall.SIGCONT)
			p.append("fourth")
			p.stop()
			p.run(0, "rm -r data; mv snapshot data")
			p.ask("rolled back", false)
			p.boot() // records the conflict
			p.stop()
			a := p.ask("rolled back", false)
			p.follow(strings.Replace(p.when(a, "continue with this log"), "<new_prefix>", "file://$PWD/bucket2", 1))
			p.follow(p.when(a, "when the server is running"))
			p.serves(all...)
		}},
		"wrong, forgotten and lost bucket": {withBucket, func(p *patient) {
			p.stop()
			other := newFilledPatient(p.t, withBucket)
			other.stop()
			for flags, state := range map[string]string{
				"--bucket file://$PWD/typo": "wrong bucket", "--bucket file://" + other.dir + "/bucket": "wrong bucket",
				"": "flags missing",
			} {
				p.askWith(p.askWith("zue-server doctor data "+flags, state, false).Next, "healthy", true)
			}
			p.run(0, "rm -r bucket")
			a := p.ask("bucket unavailable", false)
			p.follow(a.Next)
			p.follow(p.when(a, "lost for good"))
			p.serves(all...)
		}},
		"lost flags": {withBucket, func(p *patient) {
			p.stop()
			writeCertificates(p.t, p.dir)
			p.follow("zue-server 0 data --tls-cert node.pem --tls-key node.key --bucket-keep 30d " + p.flags)
			p.stop()
			fill := strings.NewReplacer("<duration>", "30d", "cert <file>", "cert node.pem", "key <file>", "key node.key")
			a := p.askWith(fill.Replace(p.ask("flags missing", false).Next), "flags missing", false)
			p.follow(p.askWith(fill.Replace(a.Next), "healthy", true).Next)
			require.Contains(p.t, p.run(0, "zue-client consume default --tls-ca ca.pem --nodes "+p.address()), "third")
		}},
		"backup": {"", func(p *patient) {
			p.run(0, "zue-client backup saved --nodes "+p.address())
			p.stop()
			p.follow(p.askWith("zue-server doctor saved", "backup", false).Next)
			p.follow(p.askWith("zue-server doctor saved-restored --port "+p.port, "healthy", true).Next)
			p.serves(all...)
		}},
		"newer format level": {"", func(p *patient) {
			p.stop()
			log, err := storage.Open(p.data(), storage.Options{ManualCommit: true})
			require.NoError(p.t, err)
			state := log.State()
			state.Data[0] = 31
			require.NoError(p.t, errors.Join(log.SetState(state), log.Close()))
			p.follow(p.ask("newer format", false).Next)
		}},
		"library's log": {"", func(p *patient) {
			p.stop()
			p.run(0, "rm -r data")
			log, err := storage.Open(p.data(), storage.Options{})
			require.NoError(p.t, err)
			_, err = log.Append(storage.Record{Value: []byte("embedded")})
			require.NoError(p.t, errors.Join(err, log.Close()))
			p.askWith("zue-server doctor data --join 2", "library's log", false)
			p.follow(p.ask("library's log", true).Next)
			p.serves("embedded")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c.test(newFilledPatient(t, c.flags))
		})
	}
}

func TestDoctorOnCluster(t *testing.T) {
	t.Parallel()
	one, two, three := newFilledPatient(t, ""), newPatient(t, "--join 2"), newPatient(t, "--join 3 --sync never")
	add := func(id int, p *patient) {
		one.run(0, fmt.Sprintf("zue-client cluster add %d %s --force --nodes %s", id, p.address(), one.address()))
	}
	has := func(p *patient, value string) {
		t.Helper()
		harness.Eventually(t, "the node has "+value, func() error {
			return p.command("zue-client read 127.0.0.1 " + p.port + " 1 | grep -q " + value).Run()
		})
	}
	for i, p := range []*patient{two, three} {
		p.boot()
		add(i+2, p)
	}

	// The directory knows the node's number and port.
	two.stop()
	two.askWith("zue-server doctor data --join 3", "another node's log", false)
	damage(t, two.data(), "second")
	two.follow(two.askWith("zue-server doctor data", "damaged log", true).Next)
	has(two, "second")

	two.stop()
	two.run(0, "rm data/state")
	two.follow(two.ask("state file lost", false).Next)
	has(two, "second")
	add(2, two) // waits until it votes

	// The node loses its disk, and starts a new cluster by mistake.
	two.stop()
	two.run(0, "rm -r data")
	two.ask("missing", true)
	two.flags = ""
	two.run(1, "zue-server "+two.port+" data")
	a := two.ask("superseded", false)
	two.follow(a.Next)
	two.follow(two.when(a, "start the node"))
	has(two, "second")
	add(2, two)

	one.run(0, "zue-client cluster remove 3 --nodes "+one.address())
	three.process.Await("role=removed")
	three.stop()
	a = three.ask("removed node", false)
	three.follow(a.Next)
	three.follow(strings.Replace(three.when(a, "add it again"), "<leader>", one.address(), 1) + " --force")

	// The majority is lost.
	for _, p := range []*patient{one, two, three} {
		_ = p.process.End(syscall.SIGKILL)
	}
	a = one.ask("healthy", true)
	require.Contains(t, a.Details[1], "cannot show whether the other nodes are alive")
	one.follow(one.when(a, "majority"))
	one.follow(one.ask("healthy", true).Next)
	one.serves("first", "second", "third")

	// A node that cannot open its log moves it aside, and has nobody to copy from.
	two.run(0, "printf damage | dd of=$(ls data/*.log | head -1) conv=notrunc")
	two.follow(two.ask("damaged log", true).Next)
	two.stop()
	require.Contains(t, two.when(two.ask("empty", true), "majority"), "recover data --from "+two.data()+"/old/damaged-")
}

func TestDoctorOnStandby(t *testing.T) {
	t.Parallel()
	bucket := "--bucket file://" + t.TempDir() + " --bucket-interval 100ms"
	first, standby := newFilledPatient(t, bucket), newPatient(t, "--join 2 "+bucket)
	standby.boot()
	first.run(0, "zue-client cluster add 2 "+standby.address()+" --standby --force --nodes "+first.address())
	standby.stop()
	first.stop()

	a := standby.ask("healthy", true)
	standby.follow(a.Next)
	standby.follow(standby.when(a, "site is lost") + " --yes --force")
	standby.serves("first", "second", "third")
	standby.stop()
	a = standby.ask("healthy", true)

	// Only the bucket tells the old site.
	first.run(1, first.ask("superseded", false).Next)
	old := first.ask("superseded", false)
	first.follow(old.Next)
	standby.follow(a.Next)
	first.follow(first.when(old, "start the node"))
	require.Contains(t, standby.run(0, "zue-client cluster add 1 "+first.address()+" --nodes "+standby.address()), "joined")
}
