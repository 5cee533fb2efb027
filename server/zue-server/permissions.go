package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/internal/program"
)

// withPermissionAdvice adds a line to err for each file or directory to which the server was denied access.
func withPermissionAdvice(err error) error {
	for _, advice := range slices.Compact(permissionAdvice(err)) {
		err = fmt.Errorf("%w\n%s", err, advice)
	}
	return err
}

// permissionAdvice visits all errors that err wraps, because [errors.As] would find only the first file.
func permissionAdvice(err error) (lines []string) {
	switch err := err.(type) {
	case *fs.PathError:
		if errors.Is(err, syscall.EACCES) {
			return []string{explainDenial(err.Path)}
		}
	case program.ValueError:
		return permissionAdvice(err.Err)
	case interface{ Unwrap() error }:
		return permissionAdvice(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, cause := range err.Unwrap() {
			lines = append(lines, permissionAdvice(cause)...)
		}
	}
	return lines
}

// explainDenial names the server's user, the owner of path, and the remedy. If the server cannot see path, or could not
// create it, the obstacle is the nearest directory above it that the server can see.
func explainDenial(path string) string {
	info, err := os.Stat(path)
	for err != nil && path != filepath.Dir(path) {
		path = filepath.Dir(path)
		info, err = os.Stat(path)
	}
	self := describeUser(os.Geteuid())
	if err != nil {
		return "the server runs as " + self + ": start it in a directory to which this user has access"
	}
	return fmt.Sprintf("the server runs as %s, but %s belongs to %s and has mode %04o: "+
		"give the server's user access with chown or chmod (on the host, if it is mounted into a container)",
		self, path, describeUser(int(info.Sys().(*syscall.Stat_t).Uid)), info.Mode().Perm())
}

// describeUser returns text such as "user zue (998)", or "user 65532" if the user has no name.
func describeUser(id int) string {
	if account, err := user.LookupId(fmt.Sprint(id)); err == nil {
		return fmt.Sprintf("user %s (%d)", account.Username, id)
	}
	return fmt.Sprint("user ", id)
}

// checkWritable fails if the server may not create files in dir. If it may write the existing ones, it would otherwise
// notice only when a segment is full.
func checkWritable(dir string) error {
	if err := unix.Faccessat(unix.AT_FDCWD, dir, unix.W_OK, unix.AT_EACCESS); errors.Is(err, syscall.EACCES) {
		return &fs.PathError{Op: "write to", Path: dir, Err: err}
	}
	return nil
}

// warnUnreadable warns of the files that Go and the AWS SDK skip in silence if they may not read them.
func (c *config) warnUnreadable() {
	for _, variable := range []string{"SSL_CERT_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"} {
		path := os.Getenv(variable)
		if errors.Is(unix.Access(path, unix.R_OK), syscall.EACCES) {
			c.warnings = append(c.warnings, warning{
				"the file of this variable has no effect: " + explainDenial(path),
				[]any{"variable", variable},
			})
		}
	}
}
