package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"

	"golang.org/x/sys/unix"
)

// namespace is a Linux network namespace. It lasts while its file is open or a process runs in it, so the kernel
// removes it even if this program is killed. The zero value is the namespace in which the program was started.
type namespace struct{ file *os.File }

// ownNamespace is the file of the calling thread's network namespace.
const ownNamespace = "/proc/thread-self/ns/net"

// newNamespace creates a namespace without any network devices. The caller must close it.
func newNamespace() (ns namespace, err error) {
	err = restoringNamespace(func() error {
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("create a network namespace, which needs root: %w", err)
		}
		ns.file, err = os.Open(ownNamespace)
		return err
	})
	return ns, err
}

// do calls f in the namespace. The sockets and the processes that f itself creates belong to the namespace.
func (ns namespace) do(f func() error) error {
	if ns.file == nil {
		return f()
	}
	return restoringNamespace(func() error {
		if err := unix.Setns(int(ns.file.Fd()), unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("enter a network namespace: %w", err)
		}
		return f()
	})
}

// restoringNamespace calls f, which may change the namespace of its thread, and changes it back. The thread must live
// on, because the kernel kills the processes that it has started when it ends.
func restoringNamespace(f func() error) error {
	runtime.LockOSThread()
	original, err := os.Open(ownNamespace)
	if err != nil {
		runtime.UnlockOSThread()
		return err
	}
	defer original.Close()
	err = f()
	if restoreErr := unix.Setns(int(original.Fd()), unix.CLONE_NEWNET); restoreErr != nil {
		return errors.Join(err, restoreErr) // no other goroutine may use the thread
	}
	runtime.UnlockOSThread()
	return err
}

// run runs command lines in the namespace, and stops at the first that fails.
func (ns namespace) run(ctx context.Context, lines ...string) error {
	return ns.do(func() error {
		for _, line := range lines {
			if out, err := command(ctx, strings.Fields(line)...).CombinedOutput(); err != nil {
				return fmt.Errorf("%s: %w: %s", line, err, strings.TrimSpace(string(out)))
			}
		}
		return nil
	})
}

// path returns a name for the namespace that other programs can open.
func (ns namespace) path() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), ns.file.Fd()) }
