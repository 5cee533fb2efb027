package machine

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"

	"github.com/pkg/sftp"
)

// sftpServer starts OpenSSH's sftp server, which is not in PATH. The ssh server could start it, too, but not as root.
// The umask lets the user of the service enter new directories, and keeps other users from opening a new secret before
// its mode is set.
const sftpServer = `umask 026
for dir in /usr/lib/openssh /usr/libexec/openssh /usr/lib/ssh /usr/libexec; do
	[ -x $dir/sftp-server ] && exec $dir/sftp-server
done
echo "sftp-server is missing: install openssh-sftp-server" >&2
exit 1`

// files returns the client for the machine's files. Machine.Close ends it.
func (m *Machine) files() (*sftp.Client, error) {
	m.filesMu.Lock()
	defer m.filesMu.Unlock()
	if m.sftp != nil {
		return m.sftp, nil
	}
	s, err := m.client().NewSession()
	if err != nil {
		return nil, fmt.Errorf("%s: start sftp: %w", m.name, err)
	}
	var stderr bytes.Buffer
	s.Stderr = &stderr
	stdin, err := s.StdinPipe()
	stdout, err2 := s.StdoutPipe()
	if err = errors.Join(err, err2); err == nil {
		err = s.Start(m.commandLine([]string{"sh", "-c", sftpServer}))
	}
	if err == nil {
		var c *sftp.Client
		if c, err = sftp.NewClientPipe(stdout, stdin, sftp.UseConcurrentWrites(true)); err == nil {
			m.sftp = c
			return c, nil
		}
		_ = stdin.Close()
		_ = s.Wait() // its output says more
	}
	_ = s.Close()
	return nil, fmt.Errorf("%s: start sftp as root: %w\n  %s", m.name, err, lastLines(stderr.String()))
}

// readAhead is the size of a read from a file. The client divides it into requests that are in flight together.
const readAhead = 1 << 20

// Open opens a file for reading. If it does not exist, the error is fs.ErrNotExist.
func (m *Machine) Open(name string) (io.ReadCloser, error) {
	c, err := m.files()
	if err != nil {
		return nil, err
	}
	f, err := c.Open(name)
	if err != nil {
		return nil, fmt.Errorf("%s: open %s: %w", m.name, name, err)
	}
	return struct {
		io.Reader
		io.Closer
	}{bufio.NewReaderSize(f, readAhead), f}, nil
}

// ReadFile returns the content of a file. If it does not exist, the error is fs.ErrNotExist.
func (m *Machine) ReadFile(name string) ([]byte, error) {
	f, err := m.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	content, err := io.ReadAll(f)
	if err != nil {
		return nil, fmt.Errorf("%s: read %s: %w", m.name, name, err)
	}
	return content, nil
}

// ReadLink returns the target of a symbolic link.
func (m *Machine) ReadLink(name string) (string, error) {
	c, err := m.files()
	if err != nil {
		return "", err
	}
	target, err := c.ReadLink(name)
	if err != nil {
		return "", fmt.Errorf("%s: read the link %s: %w", m.name, name, err)
	}
	return target, nil
}

// Exists reports whether there is a file or a directory with this name.
func (m *Machine) Exists(name string) (bool, error) {
	c, err := m.files()
	if err != nil {
		return false, err
	}
	_, err = c.Lstat(name)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	} else if err != nil {
		return false, fmt.Errorf("%s: look at %s: %w", m.name, name, err)
	}
	return true, nil
}

// Stage writes a file next to name, durably. [Machine.Commit] renames it, so that the machine has either the old or the
// new content at any time. The file belongs to root and to the group with the number gid.
func (m *Machine) Stage(name string, content io.Reader, mode fs.FileMode, gid int) (err error) {
	c, err := m.files()
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("%s: write %s: %w", m.name, name, err)
		}
	}()
	if err := c.MkdirAll(path.Dir(name)); err != nil {
		return err
	}
	f, err := c.Create(staged(name))
	if err != nil {
		return err
	}
	err = f.Chmod(mode) // before it has content
	if err == nil {
		err = c.Chown(staged(name), 0, gid)
	}
	if err == nil {
		_, err = f.ReadFromWithConcurrency(content, 0) // ReadFrom waits for each packet unless it knows the size
	}
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// Commit gives a file of [Machine.Stage] its name.
func (m *Machine) Commit(name string) error {
	return m.Rename(staged(name), name)
}

// StageLink is like [Machine.Stage] for a symbolic link to target.
func (m *Machine) StageLink(target, name string) error {
	c, err := m.files()
	if err != nil {
		return err
	}
	_ = c.Remove(staged(name)) // may be left from a failure
	if err := c.Symlink(target, staged(name)); err != nil {
		return fmt.Errorf("%s: link %s to %s: %w", m.name, name, target, err)
	}
	return nil
}

// Rename renames a file or a directory. It replaces a file that has the new name.
func (m *Machine) Rename(from, to string) error {
	c, err := m.files()
	if err != nil {
		return err
	}
	if err := c.PosixRename(from, to); err != nil {
		return fmt.Errorf("%s: rename %s to %s: %w", m.name, from, to, err)
	}
	return nil
}

// List returns the names of the files in a directory.
func (m *Machine) List(dir string) (names []string, err error) {
	c, err := m.files()
	if err != nil {
		return nil, err
	}
	files, err := c.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("%s: list %s: %w", m.name, dir, err)
	}
	for _, f := range files {
		names = append(names, f.Name())
	}
	return names, nil
}

// Remove removes a file, or a directory with all files in it.
func (m *Machine) Remove(name string) error {
	c, err := m.files()
	if err != nil {
		return err
	}
	if err := c.RemoveAll(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s: remove %s: %w", m.name, name, err)
	}
	return nil
}

// StagedSuffix is the end of the names of staged files.
const StagedSuffix = ".zue-deploy"

func staged(name string) string { return name + StagedSuffix }
