package program

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
)

// Interruptible returns a reader of r whose Read fails with the context's error when ctx ends, also while it waits for a
// terminal or a pipe. The read from r then goes on, and its data is lost: use it only in a program that ends with ctx.
func Interruptible(ctx context.Context, r io.Reader) io.Reader {
	return &interruptible{ctx: ctx, r: r, buffer: make([]byte, 64<<10)}
}

type interruptible struct {
	ctx    context.Context
	r      io.Reader
	buffer []byte // an interrupted read must not write to the caller's memory later
}

// Read implements io.Reader.
func (i *interruptible) Read(p []byte) (int, error) {
	if err := i.ctx.Err(); err != nil {
		return 0, err
	}
	var n int
	done := make(chan error, 1)
	go func() {
		var err error
		n, err = i.r.Read(i.buffer[:min(len(p), len(i.buffer))])
		done <- err
	}()
	select {
	case err := <-done:
		return copy(p, i.buffer[:n]), err
	case <-i.ctx.Done():
		return 0, i.ctx.Err()
	}
}

// FirstLine returns the first line of a file that is not empty, without the characters of cutset at its ends.
func FirstLine(path, cutset string) (string, error) {
	b, err := os.ReadFile(FromCaller(path))
	if err != nil {
		return "", fmt.Errorf("read the password or key: %w", err)
	}
	for line := range strings.Lines(string(b)) {
		if line = strings.Trim(line, cutset); line != "" {
			return line, nil
		}
	}
	return "", fmt.Errorf("read the password or key: %s is empty", path)
}

// The lengths of a new password, in bytes.
const minPassword, MaxPassword = 8, 1024

// CheckPassword returns an error if a new password is too short or too long.
func CheckPassword(password string) error {
	if len(password) < minPassword || len(password) > MaxPassword {
		return fmt.Errorf("the new password must have %d to %d characters", minPassword, MaxPassword)
	}
	return nil
}
