package rebuild

import (
	"context"
	"fmt"

	"github.com/zue-log/zue/replication/core"
)

// Replace builds the new log in the data directory dir, which may be the source's own. The log that is now in dir moves
// to oldDir, a result of [OldPath]. Replace closes the source. After a crash, call [Resume], and start again if it had
// nothing to finish.
func (s *Source) Replace(ctx context.Context, dir, oldDir string) (core.Identity, error) {
	if err := s.Close(); err != nil { // Swap takes the lock
		return core.Identity{}, err
	}
	return s.swap(ctx, dir, oldDir)
}

// Install builds the new log in dir, which must pass [CheckVacant]. The source stays as it is, and is closed. After a
// crash, call [Resume], and start again if it had nothing to finish.
func (s *Source) Install(ctx context.Context, dir string) (core.Identity, error) {
	defer s.Close()
	return s.swap(ctx, dir, "")
}

// swap checks that the source is usable, builds a new log from it, and puts that log into dir. The log that is now in
// dir moves to oldDir. If oldDir is "", dir must not contain a log.
func (s *Source) swap(ctx context.Context, dir, oldDir string) (id core.Identity, err error) {
	if err := s.check(); err != nil {
		return id, err
	}
	err = Swap(s.o.FS, dir, oldDir, func(part string) error {
		id, err = s.build(ctx, part)
		return err
	})
	if err != nil {
		return id, fmt.Errorf("build a new log in %s from %s: %w", dir, s.dir, err)
	}
	return id, nil
}
