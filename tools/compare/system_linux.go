package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"syscall"

	"github.com/dustin/go-humanize"
	"golang.org/x/sys/unix"
)

// checkMachine returns an error unless the machine has I/O accounting in /proc, and a temporary directory on a real
// disk with enough free space.
func checkMachine(o options) error {
	if _, err := usageOf(os.Getpid()); err != nil {
		return fmt.Errorf("cannot measure processes: Linux's /proc must be mounted, with I/O accounting: %w", err)
	}
	dir := os.TempDir()
	var disk unix.Statfs_t
	if err := unix.Statfs(dir, &disk); err != nil {
		return fmt.Errorf("%s: %w: set TMPDIR to a directory on a disk", dir, err)
	}
	if disk.Type == unix.TMPFS_MAGIC {
		return fmt.Errorf("%s is in memory: set TMPDIR to a directory on a disk", dir)
	}
	// A rough estimate: twice the size of a test topic, plus 1 GiB for each second of producing at full speed.
	need := 2*uint64(o.bytes) + uint64(o.duration.Seconds()*(1<<30))
	for _, s := range o.sessions() {
		var raw uint64 // the topics of a session stay until its end
		for _, w := range s.workloads {
			if w.synced && w.writes {
				raw += min(uint64(o.bytes), uint64(o.duration.Seconds()*(1<<30)))
			}
		}
		need = max(need, raw*5/4)
	}
	if free := disk.Bavail * uint64(disk.Frsize); free < need {
		return fmt.Errorf("%s has %s free, and the workloads need about %s: set TMPDIR to another disk, or lower -bytes and -duration",
			dir, humanize.IBytes(free), humanize.IBytes(need))
	}
	return nil
}

// command returns a command that is killed when ctx ends, or when this process dies.
func command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// evict removes a file from the page cache, except for pages that a process has mapped.
func evict(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := f.Sync(); err != nil { // dirty pages would stay
		return err
	}
	return unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
}
