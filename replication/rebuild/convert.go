package rebuild

import (
	"context"
	"errors"
	"fmt"
	"math"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// docs/internals/conversion.md has the design of this file.

// ErrNotConvertible means that a log, written by a program that embeds the storage library, has entries that a server
// cannot use.
var ErrNotConvertible = errors.New("the log has entries that a server cannot take over")

// NeedsConversion reports whether log was written by a program that embeds the storage library, rather than by a
// server. A server can use such a log only after [Convert].
func NeedsConversion(log *storage.Log) bool {
	if log.State().HasTopics {
		return false
	}
	// Only the library writes entries of KindData. And only the library removes all entries of a log, because a server
	// always keeps at least its first entry or a copy of its metadata.
	const noRecords = 0
	emptied := log.RecordKind() == noRecords && log.CleanedEnd() == log.LastPosition() && log.LastPosition().Offset > 0
	return log.RecordKind() == storage.KindData || emptied
}

// Convert turns the log in dir, which was written by a program that embeds the storage library, into the log of a new
// single-node cluster. The records keep their offsets, in partition 0 of the topic "default". The original files move
// to oldDir, a result of [OldPath]. Options.Until and Options.Salvage must not be set.
//
// The error wraps vfs.ErrLocked if a process uses the directory, storage.ErrCorrupt if the log is damaged, or
// [ErrNotConvertible]. After an error or a crash, call [Resume], which moves a completely built log into place. If
// there is none, start over.
func Convert(ctx context.Context, dir, oldDir string, o Options) error {
	s := &Source{dir: dir, opts: o.withDefaults(), stopIndex: math.MaxUint64, converting: true}
	// Read the old log inside the callback, while Swap has locked dir, so that the library cannot append a record that
	// the new log would miss.
	err := Swap(s.opts.FS, dir, oldDir, func(buildDir string) error {
		if err := s.load(ctx); err != nil {
			return err
		}
		if s.Peer != noNodeIdentity {
			return fmt.Errorf("%w: node %d has used it", ErrNotConvertible, s.Peer.Node())
		}
		if len(s.Damage) > 0 {
			return s.Damage[0]
		}
		s.Level = catalog.MaxLevel // like any new cluster, because no older server has ever used the log
		_, err := s.build(ctx, buildDir)
		return err
	})
	if err != nil {
		return fmt.Errorf("convert the storage library's log in %s: %w", dir, err)
	}
	return nil
}

// isLibraryLog reports whether the log was written by a program that embeds the storage library, rather than by a
// server. Salvaging keeps such a log in its format, because that program may still need it.
func (s *Source) isLibraryLog() bool {
	// libraryBatchBytes counts the batches without a partition, which only the library writes.
	return s.converting || s.libraryBatchBytes > 0 || s.untouchedByNodes()
}

// untouchedByNodes reports whether the log has an intact state file and shows no sign of use by a server: no node
// identity, no topics or batches, and no term after the first.
func (s *Source) untouchedByNodes() bool {
	hasServerData := s.state.HasTopics || len(s.endOffsets) > 0
	return !s.stateFileLost() && s.Peer == noNodeIdentity && !hasServerData && s.End.Term <= 1
}

// useSingleTopicCatalog resets the catalog to a single topic, "default", that holds all records. This is how a server
// sees a log that the embedded storage library has written.
func (s *Source) useSingleTopicCatalog() {
	allRecords := catalog.Usage{Start: s.First.Offset, End: s.End.Offset, Bytes: s.libraryBatchBytes}
	s.catalog.ResetToDefaultTopic(s.End, allRecords)
}
