package program

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/zue-log/zue/internal/usertext"
)

// Interruptible wraps r so that Read fails with the context's error when ctx ends, even while it is blocked on a
// terminal or a pipe. The underlying read continues and its data is lost, so use it only in a program that exits when
// ctx ends.
func Interruptible(ctx context.Context, r io.Reader) io.Reader {
	return &interruptible{ctx: ctx, r: r, buffer: make([]byte, 256<<10)}
}

// interruptible is a reader whose Read returns when ctx ends, even if r is still blocked.
type interruptible struct {
	ctx    context.Context
	r      io.Reader
	buffer []byte // an interrupted read must not write to the caller's memory later
}

// Read implements io.Reader. It reads in a goroutine, so that it can return as soon as the context ends. The goroutine
// has its own buffer, because it may outlive the call.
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

// FirstLine reads a password or a key from a file. It returns the first non-empty line, trimmed of the characters in
// cutset.
func FirstLine(path, cutset string) (string, error) {
	b, err := usertext.ReadFile(FromCaller(path))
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

// The minimum and maximum length of a new password, in bytes.
const minPassword, MaxPassword = 8, 1024

// CheckPassword returns an error if a new password is too short or too long.
func CheckPassword(password string) error {
	if len(password) < minPassword || len(password) > MaxPassword {
		return fmt.Errorf("the new password must have %d to %d characters", minPassword, MaxPassword)
	}
	return nil
}
