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

// sftpServer is a script that starts OpenSSH's sftp-server, which is not in PATH. Unlike ssh's sftp subsystem, a script
// can run as root through sudo.
// The umask lets the user of the service enter new directories, and keeps other users from opening a new secret before
// its mode is set.
const sftpServer = `umask 026
for dir in /usr/lib/openssh /usr/libexec/openssh /usr/lib/ssh /usr/libexec; do
	[ -x $dir/sftp-server ] && exec $dir/sftp-server
done
echo "sftp-server is missing: install openssh-sftp-server" >&2
exit 1`

// startSFTP opens the SFTP session through which the machine's files are accessed as root. Machine.Close ends it.
func (m *Machine) startSFTP() error {
	var stderr bytes.Buffer
	s, stdin, stdout, err := m.start([]string{"sh", "-c", sftpServer}, &stderr)
	if err != nil {
		return m.wrap(err, "start sftp")
	}
	if m.sftp, err = sftp.NewClientPipe(stdout, stdin, sftp.UseConcurrentWrites(true)); err != nil {
		_ = stdin.Close()
		_ = s.Wait() // its output says more
		return fmt.Errorf("%s: start sftp as root: %w\n  %s", m.name, err, lastLines(stderr.String()))
	}
	return nil
}

// wrap adds the name of the machine and the failed action to an error. It returns nil if err is nil.
func (m *Machine) wrap(err error, format string, args ...any) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %s: %w", m.name, fmt.Sprintf(format, args...), err)
}

// readAhead is the buffer size for reading a remote file. The SFTP client fills the buffer with concurrent requests.
const readAhead = 1 << 20

// Open opens a file for reading. If it does not exist, the error is fs.ErrNotExist.
func (m *Machine) Open(name string) (io.ReadCloser, error) {
	f, err := m.sftp.Open(name)
	if err != nil {
		return nil, m.wrap(err, "open %s", name)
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
	return content, m.wrap(err, "read %s", name)
}

// ReadLink returns the target of a symbolic link.
func (m *Machine) ReadLink(name string) (string, error) {
	target, err := m.sftp.ReadLink(name)
	return target, m.wrap(err, "read the link %s", name)
}

// Exists reports whether there is a file or a directory with this name.
func (m *Machine) Exists(name string) (bool, error) {
	_, err := m.sftp.Lstat(name)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, m.wrap(err, "look at %s", name)
}

// Stage writes and syncs a temporary file next to name, owned by root and the group gid. [Machine.Commit] then renames
// it to name, so that the file is replaced atomically.
func (m *Machine) Stage(name string, content io.Reader, mode fs.FileMode, gid int) (err error) {
	defer func() { err = m.wrap(err, "write %s", name) }()
	if err := m.sftp.MkdirAll(path.Dir(name)); err != nil {
		return err
	}
	f, err := m.sftp.Create(staged(name))
	if err != nil {
		return err
	}
	err = f.Chmod(mode) // before it has content
	if err == nil {
		err = m.sftp.Chown(staged(name), 0, gid)
	}
	if err == nil {
		_, err = f.ReadFromWithConcurrency(content, 0) // ReadFrom waits for each packet unless it knows the size
	}
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// Commit atomically replaces the file name with the temporary file that [Machine.Stage] has written for it.
func (m *Machine) Commit(name string) error {
	return m.Rename(staged(name), name)
}

// StageLink creates a symbolic link to target under a temporary name, which [Machine.Commit] renames to name.
func (m *Machine) StageLink(target, name string) error {
	_ = m.sftp.Remove(staged(name)) // may be left from a failure
	return m.wrap(m.sftp.Symlink(target, staged(name)), "link %s to %s", name, target)
}

// Rename renames a file or a directory. It replaces a file that has the new name.
func (m *Machine) Rename(from, to string) error {
	return m.wrap(m.sftp.PosixRename(from, to), "rename %s to %s", from, to)
}

// List returns the names of the files in a directory.
func (m *Machine) List(dir string) (names []string, err error) {
	files, err := m.sftp.ReadDir(dir)
	if err != nil {
		return nil, m.wrap(err, "list %s", dir)
	}
	for _, f := range files {
		names = append(names, f.Name())
	}
	return names, nil
}

// Remove removes a file, or a directory with all files in it.
func (m *Machine) Remove(name string) error {
	if err := m.sftp.RemoveAll(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return m.wrap(err, "remove %s", name)
	}
	return nil
}

// StagedSuffix is appended to a file's name to form the temporary name under which its new content is uploaded.
const StagedSuffix = ".zue-deploy"

// staged returns the temporary name under which the new content of a file is uploaded.
func staged(name string) string { return name + StagedSuffix }
