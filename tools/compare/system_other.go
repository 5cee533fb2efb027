//go:build !linux

package main

import (
	"context"
	"errors"
	"os"
	"os/exec"
)

var errNeedsLinux = errors.New("the comparison needs Linux, because it reads the servers' processor time and disk traffic from /proc")

func checkMachine(options) error { return errNeedsLinux }

func command(ctx context.Context, args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, args[0], args[1:]...)
}

func evict(string) error { return errNeedsLinux }

type namespace struct{ file *os.File }

func newNamespace() (namespace, error) { return namespace{}, errNeedsLinux }

func (namespace) do(f func() error) error { return f() }

func (namespace) run(context.Context, ...string) error { return errNeedsLinux }

func (namespace) path() string { return "" }
