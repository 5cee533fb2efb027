package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"time"
)

// memoryLimitKiB stops a mutant that allocates in an endless loop before it exhausts the machine.
const memoryLimitKiB = 6 << 20

// errFailed and errTimedOut are the two ways in which a test or a simulator run can kill a mutant.
var (
	errFailed   = errors.New("fails")
	errTimedOut = errors.New("times out")
)

// check is a command that may detect a mutant: it runs one test function, or the cluster simulator with one seed.
type check struct {
	name      string
	dir       string
	command   []string
	simulated bool

	// The run without a mutant sets these fields.
	duration time.Duration
	reaches  map[string]bool // the IDs of the mutants that can change the check's outcome
}

// calibrate runs a test or a simulator seed with no mutant active, to learn how long it takes and which mutated code it
// executes. The run must pass, or else it would seem to detect every mutant.
func (c *check) calibrate(ctx context.Context, scratch string) error {
	dir, err := os.MkdirTemp(scratch, "")
	if err != nil {
		return err
	}
	began := time.Now()
	if err := c.run(ctx, scratch, "ZUE_MUTANTS_REACHED="+dir, 10*time.Minute); err != nil {
		return fmt.Errorf("without a mutant: %w", err)
	}
	c.duration = time.Since(began)
	// The run has created one file for each mutant that it reached, named after the mutant's ID.
	files, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	c.reaches = map[string]bool{}
	for _, file := range files {
		c.reaches[file.Name()] = true
	}
	return nil
}

// run executes the command of a test or a simulator seed, with limits on its time and memory. variable, such as
// "ZUE_MUTANT=<id>", is added to its environment. If the command does not pass, the error wraps errFailed or
// errTimedOut.
func (c *check) run(ctx context.Context, scratch, variable string, timeout time.Duration) error {
	temp, err := os.MkdirTemp(scratch, "") // a test that crashes does not remove its files
	if err != nil {
		return err
	}
	defer os.RemoveAll(temp)
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	shell := []string{"-c", `ulimit -d "$0"; exec "$@"`, strconv.Itoa(memoryLimitKiB)}
	cmd := exec.CommandContext(limited, "sh", append(shell, c.command...)...)
	cmd.Dir = c.dir
	cmd.Env = append(cmd.Environ(), variable, "TMPDIR="+temp)
	if c.simulated {
		cmd.Env = append(cmd.Env, "GOGC=800") // the simulator is faster with fewer garbage collections
	}
	// Use a process group, so that a timeout also kills the command's children.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	err = cmd.Run()
	switch {
	case err == nil || ctx.Err() != nil:
		return ctx.Err()
	case limited.Err() != nil:
		return fmt.Errorf("%s %w", c.name, errTimedOut)
	case cmd.ProcessState != nil:
		return fmt.Errorf("%s %w", c.name, errFailed)
	}
	return fmt.Errorf("start %s: %w", c.name, err)
}

// outcome is the result of testing a mutant. A mutant is killed if it makes a test or a simulator run fail.
type outcome string

// The outcomes of mutation testing for one mutant. "Not reached" means that no test or simulator run exercises it.
const (
	killedByTest outcome = "killed by a test"
	killedBySeed outcome = "killed by the simulator"
	survived     outcome = "survived"
	notReached   outcome = "not reached"
)

// try tests whether the mutant (a deliberate code change) with the given id is detected. It runs the tests and
// simulator seeds that execute the changed code, until one of them fails or times out. detail then names that run.
func try(ctx context.Context, scratch, id string, checks []*check) (result outcome, detail string, err error) {
	passed := 0
	for _, c := range checks {
		if !c.reaches[id] {
			continue
		}
		err := c.run(ctx, scratch, "ZUE_MUTANT="+id, 15*time.Second+5*c.duration)
		switch {
		case err == nil:
			passed++
		case !errors.Is(err, errFailed) && !errors.Is(err, errTimedOut):
			return "", "", err
		case c.simulated:
			return killedBySeed, err.Error(), nil
		default:
			return killedByTest, err.Error(), nil
		}
	}
	if passed == 0 {
		return notReached, "", nil
	}
	return survived, fmt.Sprintf("checks that reach it: %d", passed), nil
}
