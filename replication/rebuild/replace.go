package rebuild

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// Names of unfinished directories: <data_dir><suffix>.
const (
	// newSuffix is for a log that replaces the one in the data directory. It is complete if there is no data directory.
	newSuffix = ".new"
	// partSuffix is for a log that is built where none is yet.
	partSuffix = ".part"
)

// Replace builds the new log, and puts it in the place of the old one, which gets the name aside. Nothing may have this
// name yet. The source is closed afterwards. After a crash, call [Resume], and start again if it had nothing to do.
func (s *Source) Replace(ctx context.Context, aside string) (core.Identity, error) {
	defer s.Close()
	if err := s.check(); err != nil {
		return core.Identity{}, err
	}
	id, err := s.build(ctx, s.dir+newSuffix)
	if err == nil {
		err = s.o.FS.SyncDir(s.dir) // the process that used it may have been killed before it did this
	}
	if err == nil {
		if err = rename(s.o.FS, s.dir, aside); err == nil {
			err = rename(s.o.FS, s.dir+newSuffix, s.dir)
		}
	}
	if err != nil {
		return id, fmt.Errorf("build a new log from %s: %w", s.dir, err)
	}
	return id, nil
}

// Install builds the new log in dir, which must not exist, or be empty. The source stays as it is, and is closed. After a
// crash, there is no log in dir, and Install can be called again.
func (s *Source) Install(ctx context.Context, dir string) (core.Identity, error) {
	defer s.Close()
	if err := s.check(); err != nil {
		return core.Identity{}, err
	}
	dir = filepath.Clean(dir)
	if err := CheckVacant(s.o.FS, dir); err != nil {
		return core.Identity{}, err
	}
	if err := s.o.FS.MkdirAll(filepath.Dir(dir)); err != nil {
		return core.Identity{}, err
	}
	id, err := s.build(ctx, dir+partSuffix)
	if err == nil {
		if err = removeDir(s.o.FS, dir); err == nil {
			err = rename(s.o.FS, dir+partSuffix, dir)
		}
	}
	if err != nil {
		return id, fmt.Errorf("build a new log in %s from %s: %w", dir, s.dir, err)
	}
	return id, nil
}

// CheckVacant returns an error unless dir does not exist, or is empty. It wraps [fs.ErrExist] if dir has files.
func CheckVacant(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if len(names) > 0 {
		return fmt.Errorf("%s: %w: choose another directory, or move this one away", dir, fs.ErrExist)
	}
	return nil
}

// Resume finishes a call of [Source.Replace] that a crash has interrupted between the renames. It reports whether there was
// one.
func Resume(fsys vfs.FS, dir string) (bool, error) {
	dir = filepath.Clean(dir)
	if _, err := fsys.List(dir); !errors.Is(err, fs.ErrNotExist) {
		return false, err
	}
	if _, err := fsys.List(dir + newSuffix); err != nil {
		if errors.Is(err, fs.ErrNotExist) {
			err = nil
		}
		return false, err
	}
	return true, rename(fsys, dir+newSuffix, dir)
}

// rename renames a directory durably.
func rename(fsys vfs.FS, from, to string) error {
	if err := fsys.Rename(from, to); err != nil {
		return err
	}
	return fsys.SyncDir(filepath.Dir(to))
}
