//go:build packaging

package deploy

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// The stand-ins for systemd and its programs know one service. They honour the settings of its unit that matter for
// zue-deploy: ExecStart, EnvironmentFile, User, StateDirectory, Type=notify, Restart, RestartSec and TimeoutStopSec.

const (
	service  = "zue-server"
	unitPath = "/etc/systemd/system/" + service + ".service"
	// packagedUnitPath is the unit of the Debian package.
	packagedUnitPath = "/usr/lib/systemd/system/" + service + ".service"
	enabledPath      = "/etc/systemd/system/multi-user.target.wants/" + service + ".service"
	journalPath      = "/var/log/journal.txt"
	managerPath      = "/run/manager"
	notifyPath       = "/run/notify"

	startTimeout = 30 * time.Second
	stampFormat  = "2006-01-02T15:04:05.000000-0700"
)

// request is a call of systemctl or journalctl, and response its result.
type request struct {
	Program string
	Args    []string
}

type response struct {
	Output string
	Error  string
	Status int
}

// askHost is systemctl and journalctl. It returns the exit status.
func askHost(program string, args []string) int {
	c, err := net.Dial("unix", managerPath)
	if err == nil {
		defer c.Close()
		err = json.NewEncoder(c).Encode(request{program, args})
	}
	var a response
	if err == nil {
		err = json.NewDecoder(c).Decode(&a)
	}
	if err != nil {
		a = response{Error: err.Error() + "\n", Status: 1}
	}
	_, _ = io.WriteString(os.Stdout, a.Output)
	_, _ = io.WriteString(os.Stderr, a.Error)
	return a.Status
}

// manager runs the service.
type manager struct {
	requests net.Listener
	notify   *net.UnixConn

	mu      sync.Mutex
	wanted  bool // the service shall run
	process *os.Process
	ended   chan struct{} // closed when process has ended
}

func newManager() (*manager, error) {
	_, _ = os.Remove(managerPath), os.Remove(notifyPath) // of the last boot
	l, err := net.Listen("unix", managerPath)
	if err != nil {
		return nil, err
	}
	n, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: notifyPath, Net: "unixgram"})
	if err != nil {
		return nil, err
	}
	return &manager{requests: l, notify: n}, os.Chmod(notifyPath, 0o777)
}

// serve responds to requests until the machine is killed.
func (m *manager) serve() {
	for {
		c, err := m.requests.Accept()
		if err != nil {
			return
		}
		go func() {
			defer c.Close()
			var r request
			if err := json.NewDecoder(c).Decode(&r); err != nil {
				return
			}
			do := m.systemctl
			if r.Program == "journalctl" {
				do = journalctl
			}
			output, status, err := do(r.Args)
			a := response{Output: output, Status: status}
			if err != nil {
				a.Error, a.Status = err.Error()+"\n", max(1, status)
			}
			_ = json.NewEncoder(c).Encode(a)
		}()
	}
}

// startEnabled starts the service if it is enabled, as systemd does at boot.
func (m *manager) startEnabled() {
	if _, err := os.Lstat(enabledPath); err == nil {
		if err := m.start(); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
	}
}

func (m *manager) systemctl(args []string) (output string, status int, err error) {
	switch command := strings.Join(args, " "); command {
	case "daemon-reload":
		return "", 0, nil
	case "is-active " + service:
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.process != nil {
			return "active\n", 0, nil
		}
		if m.wanted { // it waits for RestartSec
			return "activating\n", 3, nil
		}
		return "inactive\n", 3, nil
	case "cat " + service:
		unit, err := unitFile()
		return string(unit), 0, err
	case "enable --now " + service:
		_ = os.MkdirAll(filepath.Dir(enabledPath), 0o755)
		if err := os.Symlink(unitPath, enabledPath); err != nil && !errors.Is(err, os.ErrExist) {
			return "", 1, err
		}
		return "", 0, m.start()
	case "disable --now " + service:
		_ = os.Remove(enabledPath)
		return "", 0, m.stop()
	case "stop " + service:
		return "", 0, m.stop()
	default:
		return "", 1, fmt.Errorf("systemctl %s: not known to the tests", command)
	}
}

// unitFile returns the content of the unit.
func unitFile() ([]byte, error) {
	unit, err := os.ReadFile(unitPath)
	if errors.Is(err, os.ErrNotExist) {
		return os.ReadFile(packagedUnitPath)
	}
	return unit, err
}

// readUnit returns the settings of the unit's section [Service].
func readUnit() (map[string]string, error) {
	content, err := unitFile()
	settings, section := map[string]string{}, ""
	for line := range strings.Lines(string(content)) {
		line = strings.TrimSpace(line)
		if strings.HasPrefix(line, "[") {
			section = line
		} else if name, value, ok := strings.Cut(line, "="); ok && section == "[Service]" && !strings.HasPrefix(line, "#") {
			settings[name] = value
		}
	}
	return settings, err
}

// seconds parses a time span such as 30.
func seconds(text string) time.Duration {
	n, _ := strconv.Atoi(text) // no number means 0
	return time.Duration(n) * time.Second
}

// start starts the service if it does not run, and waits until it is ready.
func (m *manager) start() error {
	unit, err := readUnit()
	if err != nil {
		return err
	}
	ended, err := m.startProcess(unit)
	if ended == nil || err != nil || unit["Type"] != "notify" {
		return err
	}
	return m.waitReady(ended)
}

// startProcess starts the process of the service. ended is closed when it ends; it is nil if the service runs already.
func (m *manager) startProcess(unit map[string]string) (ended chan struct{}, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.wanted = true; m.process != nil {
		return nil, nil
	}
	cmd, err := newProcess(unit)
	if err != nil {
		return nil, err
	}
	output, err := cmd.StderrPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	m.process, m.ended = cmd.Process, make(chan struct{})
	go m.watch(cmd, output, unit, m.ended)
	return m.ended, nil
}

// newProcess returns the process that a unit describes.
func newProcess(unit map[string]string) (*exec.Cmd, error) {
	u, err := user.Lookup(unit["User"])
	if err != nil {
		return nil, err
	}
	uid, _ := strconv.Atoi(u.Uid)
	gid, _ := strconv.Atoi(u.Gid)
	state := filepath.Join("/var/lib", unit["StateDirectory"])
	if err := errors.Join(os.MkdirAll(state, 0o750), os.Chown(state, uid, gid)); err != nil {
		return nil, err
	}
	content, err := os.ReadFile(unit["EnvironmentFile"])
	if err != nil {
		return nil, err
	}
	variables := map[string]string{}
	environment := []string{"PATH=/usr/sbin:/usr/bin", "NOTIFY_SOCKET=" + notifyPath}
	for line := range strings.Lines(string(content)) {
		if name, value, ok := strings.Cut(strings.TrimSpace(line), "="); ok && !strings.HasPrefix(line, "#") {
			variables[name] = value
			environment = append(environment, name+"="+value)
		}
	}
	args := strings.Fields(os.Expand(unit["ExecStart"], func(name string) string { return variables[name] }))
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env, cmd.Dir = environment, "/"
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}}
	return cmd, nil
}

// watch writes the output of a process to the journal, and restarts the service after a failure, as its unit demands.
func (m *manager) watch(cmd *exec.Cmd, output io.Reader, unit map[string]string, ended chan struct{}) {
	host, _ := os.Hostname()
	journal, err := os.OpenFile(journalPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
	defer journal.Close()
	for lines := bufio.NewScanner(output); lines.Scan(); {
		fmt.Fprintf(journal, "%s %s %s[%d]: %s\n", time.Now().UTC().Format(stampFormat), host, service,
			cmd.Process.Pid, lines.Text())
	}
	failed := cmd.Wait() != nil
	m.mu.Lock()
	m.process = nil
	restart := m.wanted && failed && unit["Restart"] == "on-failure"
	m.mu.Unlock()
	close(ended)
	if restart {
		time.AfterFunc(seconds(unit["RestartSec"]), func() {
			if err := m.start(); err != nil {
				fmt.Fprintln(os.Stderr, err)
			}
		})
	}
}

// waitReady waits until the service says that it is ready.
func (m *manager) waitReady(ended <-chan struct{}) error {
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	_ = m.notify.SetReadDeadline(deadline)
	ready := make(chan error, 1)
	go func() {
		message := make([]byte, 4096)
		for {
			n, err := m.notify.Read(message)
			if err != nil || slices.Contains(strings.Split(string(message[:n]), "\n"), "READY=1") {
				ready <- err
				return
			}
		}
	}()
	select {
	case err := <-ready:
		if err != nil {
			return fmt.Errorf("%s did not say that it is ready: %w", service, err)
		}
		return nil
	case <-ended:
		_ = m.notify.SetReadDeadline(time.Now())
		<-ready
		return errors.New("Job for zue-server.service failed")
	}
}

// stop stops the service, and kills it after TimeoutStopSec.
func (m *manager) stop() error {
	m.mu.Lock()
	process, ended := m.process, m.ended
	m.wanted = false
	m.mu.Unlock()
	if process == nil {
		return nil
	}
	unit, err := readUnit()
	if err != nil {
		return err
	}
	if err := process.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	timer := time.AfterFunc(seconds(unit["TimeoutStopSec"]), func() { _ = process.Kill() })
	defer timer.Stop()
	<-ended
	return nil
}

// journalctl prints the last lines of the journal, with "-o cat" only the messages.
func journalctl(args []string) (output string, status int, err error) {
	content, err := os.ReadFile(journalPath)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return "", 1, err
	}
	lines := slices.Collect(strings.Lines(string(content)))
	if i := slices.Index(args, "-n"); i >= 0 {
		n, err := strconv.Atoi(args[i+1])
		if err != nil {
			return "", 1, err
		}
		lines = lines[max(0, len(lines)-n):]
	}
	if slices.Contains(args, "cat") {
		for i := range lines {
			_, lines[i], _ = strings.Cut(lines[i], "]: ")
		}
	}
	return strings.Join(lines, ""), 0, nil
}
