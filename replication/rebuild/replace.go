package rebuild

import (
	"context"
	"fmt"

	"github.com/zue-log/zue/replication/core"
)

// Replace builds a new cluster's log from the old log s, puts it into the data directory dir, and closes s. dir may be
// the directory of s itself. The log that is now in dir moves to oldDir, a path that [OldPath] has chosen.
//
// After a crash, call [Resume], which moves a completely built log into place. If there is none, start over.
func (s *Source) Replace(ctx context.Context, dir, oldDir string) (core.Identity, error) {
	if err := s.Close(); err != nil { // releases the directory's lock, which swap needs
		return core.Identity{}, err
	}
	return s.swap(ctx, dir, oldDir)
}

// Install builds a new cluster's log from the old log s. It goes into dir, which must pass [CheckVacant]. Install
// closes s, and leaves its files unchanged. After a crash, call [Resume]; if that finds nothing to finish, start over.
func (s *Source) Install(ctx context.Context, dir string) (core.Identity, error) {
	defer s.Close()
	return s.swap(ctx, dir, noOldLog)
}

// swap checks that the old log s is usable, builds a new log from it, and puts that log into dir. The log that is now
// in dir moves to oldDir. If oldDir is "", dir must not contain a log.
func (s *Source) swap(ctx context.Context, dir, oldDir string) (id core.Identity, err error) {
	if err := s.checkUsable(); err != nil {
		return id, err
	}
	err = Swap(s.opts.FS, dir, oldDir, func(buildDir string) error {
		id, err = s.build(ctx, buildDir)
		return err
	})
	if err != nil {
		return id, fmt.Errorf("build a new log in %s from %s: %w", dir, s.dir, err)
	}
	return id, nil
}
