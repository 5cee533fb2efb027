package work

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
)

const (
	// exitReject is the exit code with which a command rejects its job for good. It is EX_DATAERR of sysexits.h.
	exitReject = 65
	// A shell exits with these codes if it cannot run or find a program.
	exitCannotRun, exitNotFound = 126, 127
	// maxVariableBytes limits $ZUE_KEY, $ZUE_HEADERS, and the sum of the variables for single headers, because Linux
	// refuses to start a command with an environment variable of 128 KiB, and also limits the whole environment.
	maxVariableBytes = 64 << 10
)

var (
	// optionalVariable matches the variables that only some jobs have. A command must not inherit them from the worker.
	optionalVariable = regexp.MustCompile(`^ZUE_(KEY=|HEADERS=|HEADERS_FILE=|HEADER_|VALUE_SCHEMA_ID=|VALUE_MESSAGE=)`)
	// plainHeaderName matches the names of the headers that get a variable of their own.
	plainHeaderName = regexp.MustCompile(`^[A-Za-z0-9_.-]+$`)
	toUnderscores   = strings.NewReplacer("-", "_", ".", "_")
)

// commandHandler runs a command for each job.
type commandHandler struct {
	app  *app
	args []string // including the program
}

func (*commandHandler) name() string        { return "the command" }
func (*commandHandler) howToReject() string { return fmt.Sprint("exit code ", exitReject) }

func (c *commandHandler) handle(j *job, output io.Writer) error {
	cmd := exec.Command(c.args[0], c.args[1:]...)
	cmd.Stdin = bytes.NewReader(j.DecodedValue.Or(j.Value))
	cmd.Stdout, cmd.Stderr = cmp.Or(output, c.app.Stdout), c.app.Stderr
	cmd.Env = c.environment(j)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // a terminal sends Ctrl-C to the whole process group

	if headers := recordtext.AppendHeaders(nil, j.Headers, nil); len(headers) <= maxVariableBytes {
		cmd.Env = append(cmd.Env, "ZUE_HEADERS="+string(headers))
	} else if path, err := writeTemporary(headers); err == nil {
		defer os.Remove(path)
		cmd.Env = append(cmd.Env, "ZUE_HEADERS_FILE="+path)
	} else { // the job does not fail, because most commands need no headers
		c.app.Warn("%v: neither ZUE_HEADERS nor ZUE_HEADERS_FILE is set, because the headers have more than %s: %v",
			j, units.ExactSize(maxVariableBytes), err)
	}

	if err := cmd.Start(); err != nil {
		return fatalError{fmt.Errorf("start the command: %w", err)}
	}
	err := cmd.Wait()
	switch cmd.ProcessState.ExitCode() {
	case exitReject:
		return rejectionError{err}
	case exitCannotRun, exitNotFound:
		return permanentError{err}
	}
	return err
}

// environment returns the variables of a job's command, except for the list of all headers.
func (c *commandHandler) environment(j *job) []string {
	all := append(slices.DeleteFunc(os.Environ(), optionalVariable.MatchString),
		"ZUE_TOPIC="+j.Topic,
		fmt.Sprint("ZUE_PARTITION=", j.Partition),
		fmt.Sprint("ZUE_OFFSET=", j.Offset),
		fmt.Sprint("ZUE_DELIVERY_COUNT=", j.deliveries))
	switch key := j.DecodedKey.Or(j.Key); {
	case len(key) > maxVariableBytes || bytes.IndexByte(key, 0) >= 0:
		c.app.Warn("%v: ZUE_KEY is not set, because the key has a zero byte or more than %s",
			j, units.ExactSize(maxVariableBytes))
	case key != nil:
		all = append(all, "ZUE_KEY="+string(key))
	}
	if value := j.DecodedValue; value != nil {
		all = append(all, fmt.Sprint("ZUE_VALUE_SCHEMA_ID=", value.SchemaID), "ZUE_VALUE_MESSAGE="+value.Message)
	}
	return append(all, headerVariables(j)...)
}

// headerVariables returns a variable such as ZUE_HEADER_TRACE_ID for each header that fits into one. Of several headers
// with the same variable, only the last counts, even if it does not fit, so that a command never sees a replaced value.
func headerVariables(j *job) (variables []string) {
	seen := map[string]bool{}
	bytesLeft := maxVariableBytes
	for _, h := range slices.Backward(j.Headers) {
		if !plainHeaderName.Match(h.Key) {
			continue
		}
		name := "ZUE_HEADER_" + toUnderscores.Replace(strings.ToUpper(string(h.Key)))
		size := len(name) + len("=") + len(h.Value)
		isText := h.Value != nil && bytes.IndexByte(h.Value, 0) < 0
		if !seen[name] && isText && size <= bytesLeft {
			variables = append(variables, name+"="+string(h.Value))
			bytesLeft -= size
		}
		seen[name] = true
	}
	return variables
}

// writeTemporary writes data to a new file that only this user can read. The caller must remove the file.
func writeTemporary(data []byte) (path string, err error) {
	f, err := os.CreateTemp("", "zue-headers-*.json")
	if err != nil {
		return "", err
	}
	_, err = f.Write(data)
	if err = cmp.Or(err, f.Close()); err != nil {
		return "", errors.Join(err, os.Remove(f.Name()))
	}
	return f.Name(), nil
}
