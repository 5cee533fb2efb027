//go:build packaging

package deploy

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tools/packaging"
)

// network is the network of the machines, whose last numbers begin with 1. This process has the address 100 there.
const network = "10.0.0."

// host is a machine. It is down after kill, and boot starts it again, with the files that it had.
type host struct {
	name, address string
	root          string // its root directory
	process       *exec.Cmd
	power         io.Closer // its first process ends when this is closed
}

// newNetwork creates the network of the machines. It skips the test if something that it needs is missing.
func newNetwork(t *testing.T) {
	t.Helper()
	harness.NewBridge(t, "machines", network+"100/24")
	dir := t.TempDir()
	require.NoError(t, errors.Join(os.Mkdir(dir+"/upper", 0o755), os.Mkdir(dir+"/work", 0o755), os.Mkdir(dir+"/usr", 0o755)))
	if err := unix.Mount("overlay", dir+"/usr", "overlay", 0, fmt.Sprintf("lowerdir=/usr,upperdir=%s/upper,workdir=%s/work", dir, dir)); err != nil {
		harness.Missing(t, "needs overlay mounts in %s: %v", dir, err)
	}
	require.NoError(t, unix.Unmount(dir+"/usr", 0))
	for _, program := range []string{"/usr/sbin/sshd", "/usr/bin/sudo", "/usr/bin/ssh-keygen"} {
		if _, err := os.Stat(program); err != nil {
			harness.Missing(t, "needs openssh-server and sudo: %v", err)
		}
	}
}

// newHost creates a machine with an ssh server that accepts key, for the users root and admin. admin can use sudo. If
// packaged is true, the machine has the files of the Debian packages.
func newHost(t *testing.T, number int, key []byte, packaged bool) *host {
	t.Helper()
	h := &host{name: fmt.Sprintf("machine%d", number), address: fmt.Sprintf("%s%d", network, number), root: t.TempDir()}
	require.NoError(t, os.Chmod(filepath.Dir(h.root), 0o755)) // sshd checks the directories above authorized_keys
	require.NoError(t, os.Chmod(h.root, 0o755))
	for _, dir := range []string{"usr", "proc", "dev", "run/sshd", "tmp", "var/lib", "var/log", "etc/ssh", "etc/systemd/system", "root/.ssh", "home/admin/.ssh", ".upper", ".work"} {
		require.NoError(t, os.MkdirAll(filepath.Join(h.root, dir), 0o755))
	}
	for _, dir := range []string{"bin", "sbin", "lib", "lib64"} {
		require.NoError(t, os.Symlink("usr/"+dir, filepath.Join(h.root, dir)))
	}
	for _, name := range []string{"ld.so.cache", "nsswitch.conf", "login.defs", "pam.conf", "pam.d", "security"} {
		harness.Command(t, "cp", "-a", filepath.Join("/etc", name), filepath.Join(h.root, "etc"))
	}
	for name, content := range map[string]string{
		"etc/hostname": h.name + "\n",
		"etc/hosts":    "127.0.0.1 localhost\n127.0.1.1 " + h.name + "\n",
		"etc/passwd":   "root:x:0:0:root:/root:/bin/bash\nsshd:x:100:65534::/run/sshd:/usr/sbin/nologin\nadmin:x:1000:1000::/home/admin:/bin/bash\n",
		"etc/group":    "root:x:0:\nnogroup:x:65534:\nadmin:x:1000:\n",
		"etc/shadow":   "root:*:20000:0:99999:7:::\nsshd:*:20000:0:99999:7:::\nadmin:*:20000:0:99999:7:::\n",
		"etc/gshadow":  "root:*::\nnogroup:*::\nadmin:*::\n",
		"etc/ssh/sshd_config": "HostKey /etc/ssh/key\nListenAddress " + h.address + "\nStrictModes no\nUsePAM no\nPasswordAuthentication no\n" +
			"Subsystem sftp internal-sftp\nPidFile none\n",
		"root/.ssh/authorized_keys":       string(key),
		"home/admin/.ssh/authorized_keys": string(key),
	} {
		require.NoError(t, os.WriteFile(filepath.Join(h.root, name), []byte(content), 0o644))
	}
	h.sudoers(t, sudoers)
	require.NoError(t, os.Chmod(filepath.Join(h.root, "etc/shadow"), 0o600))
	harness.Command(t, "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", filepath.Join(h.root, "etc/ssh/key"))
	if packaged {
		installed := filepath.Join(h.root, ".upper")
		harness.Command(t, "install", "-D", "-t", installed+"/bin", harness.Server, harness.Client)
		require.NoError(t, os.MkdirAll(filepath.Join(installed, packagedUnitPath[len("/usr"):], ".."), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(installed, packagedUnitPath[len("/usr"):]), packaging.Unit, 0o644))
	}
	h.boot(t)
	t.Cleanup(func() { h.kill(t) })
	return h
}

// sudoers lets the user admin run all commands as root, with the umask of a hardened machine.
const sudoers = "Defaults secure_path=/usr/sbin:/usr/bin\nDefaults umask=0077\nroot ALL=(ALL) ALL\nadmin ALL=(ALL) NOPASSWD: ALL\n"

// sudoers replaces the configuration of sudo.
func (h *host) sudoers(t *testing.T, content string) {
	t.Helper()
	path := filepath.Join(h.root, "etc/sudoers")
	require.NoError(t, os.WriteFile(path, []byte(content), 0o440))
}

// hostKey returns the line for the machine in known_hosts.
func (h *host) hostKey(t *testing.T) string {
	t.Helper()
	key, err := os.ReadFile(filepath.Join(h.root, "etc/ssh/key.pub"))
	require.NoError(t, err)
	return h.address + " " + string(key)
}

// boot starts the machine, and returns when its ssh server and the enabled services run.
func (h *host) boot(t *testing.T) {
	t.Helper()
	h.process = exec.Command("/proc/self/exe", hostCommand, h.root, h.name, h.address)
	h.process.Stderr = os.Stderr
	h.process.SysProcAttr = &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWNET | unix.CLONE_NEWNS | unix.CLONE_NEWPID | unix.CLONE_NEWUTS | unix.CLONE_NEWIPC}
	power, err := h.process.StdinPipe()
	require.NoError(t, err)
	h.power = power
	ready, err := h.process.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, h.process.Start())
	harness.Command(t, "ip", "link", "add", h.name, "type", "veth", "peer", "name", "eth0", "netns",
		fmt.Sprint(h.process.Process.Pid))
	harness.Command(t, "ip", "link", "set", h.name, "master", "machines", "up")
	_, err = power.Write([]byte{'\n'})
	require.NoError(t, err)
	_, err = ready.Read(make([]byte, 1))
	require.NoError(t, err, "%s did not start", h.name)
}

// kill removes the machine from the network, and ends all its processes at once, so that no connection is closed. It
// has no effect on a machine that is down.
func (h *host) kill(t *testing.T) {
	t.Helper()
	if h.process == nil {
		return
	}
	harness.Command(t, "ip", "link", "delete", h.name)
	require.NoError(t, h.process.Process.Kill())
	_ = h.process.Wait() // it was killed
	_ = h.power.Close()
	h.process = nil
}

// runHost is the first process of a machine. Its standard input gives the signal that the network device exists. Its
// end is the end of the machine.
func runHost(root, name string) error {
	runtime.LockOSThread()
	address := os.Args[4]
	if _, err := os.Stdin.Read(make([]byte, 1)); err != nil {
		return fmt.Errorf("wait for the network: %w", err)
	}
	self, err := os.Readlink("/proc/self/exe")
	if err != nil {
		return err
	}
	if err := mountRoot(root, self); err != nil {
		return err
	}
	if err := errors.Join(unix.Chroot(root), unix.Chdir("/"), unix.Sethostname([]byte(name))); err != nil {
		return fmt.Errorf("enter the root directory: %w", err)
	}
	os.Clearenv()
	os.Setenv("PATH", "/usr/sbin:/usr/bin")
	for _, args := range []string{"link set lo up", "address add " + address + "/24 dev eth0", "link set eth0 up"} {
		if out, err := exec.Command("ip", strings.Fields(args)...).CombinedOutput(); err != nil {
			return fmt.Errorf("ip %s: %w: %s", args, err, out)
		}
	}
	m, err := newManager()
	if err != nil {
		return err
	}
	m.startEnabled()
	go m.serve()
	if err := startSSH(); err != nil {
		return fmt.Errorf("start sshd: %w", err)
	}
	fmt.Println("ready")
	_, _ = io.Copy(io.Discard, os.Stdin) // until the tests end
	return errors.New("switched off")
}

// startSSH starts the ssh server, and returns when it listens.
func startSSH() error {
	sshd := exec.Command("/usr/sbin/sshd", "-D", "-e")
	stderr, err := sshd.StderrPipe()
	if err != nil {
		return err
	}
	if err := sshd.Start(); err != nil {
		return err
	}
	log, err := os.Create("/var/log/sshd")
	if err != nil {
		return err
	}
	lines := bufio.NewReader(io.TeeReader(stderr, log))
	for line := ""; !strings.HasPrefix(line, "Server listening"); {
		if line, err = lines.ReadString('\n'); err != nil {
			return fmt.Errorf("%w: %s", err, line)
		}
	}
	go io.Copy(io.Discard, lines) // until the machine is killed
	return nil
}

// mountRoot mounts what the root directory of a machine does not have itself: a writable view of /usr, and the devices.
func mountRoot(root, self string) error {
	at := func(name string) string { return filepath.Join(root, name) }
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return fmt.Errorf("make the mounts private: %w", err)
	}
	layers := fmt.Sprintf("lowerdir=/usr,upperdir=%s,workdir=%s", at(".upper"), at(".work"))
	if err := unix.Mount("overlay", at("usr"), "overlay", 0, layers); err != nil {
		return fmt.Errorf("mount /usr: %w", err)
	}
	if err := unix.Mount("proc", at("proc"), "proc", 0, ""); err != nil {
		return fmt.Errorf("mount /proc: %w", err)
	}
	if err := unix.Mount("/dev", at("dev"), "", unix.MS_BIND|unix.MS_REC, ""); err != nil {
		return fmt.Errorf("mount /dev: %w", err)
	}
	for _, program := range []string{"usr/bin/systemctl", "usr/bin/journalctl"} {
		f, err := os.OpenFile(at(program), os.O_CREATE, 0o755)
		if err != nil {
			return err
		}
		if err := errors.Join(f.Close(), unix.Mount(self, at(program), "", unix.MS_BIND, "")); err != nil {
			return fmt.Errorf("mount %s: %w", program, err)
		}
	}
	return nil
}
