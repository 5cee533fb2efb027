package rebuild

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// copyBytes is how much of a file is copied at a time.
const copyBytes = 1 << 20

// build writes a new log with the entries of s to the empty directory dir, and returns the identity of the new
// single-node cluster that it belongs to.
func (s *Source) build(ctx context.Context, dir string) (id core.Identity, err error) {
	// Link or copy the oldest segments as whole files. fillNewLog rewrites the remaining ones entry by entry.
	reusedSegments, err := s.linkOrCopySegments(ctx, dir)
	if err != nil {
		return id, err
	}
	log, err := storage.Open(dir, storage.Options{
		ManualCommit:  true,
		AdoptSegments: true,
		SegmentBytes:  s.opts.SegmentBytes,
		FS:            s.opts.FS,
		Executor:      s.opts.Executor,
	})
	if err != nil {
		return id, err
	}
	id, err = s.fillNewLog(ctx, log, reusedSegments)
	if err = errors.Join(err, log.Close()); err != nil {
		return id, err
	}
	if s.ExtraRecords != nil {
		// The caller's extra records come with an empty flag file in the new directory.
		err = CreateMarker(s.opts.FS, filepath.Join(dir, s.ExtraRecords.FlagFile))
	}
	return id, err
}

// fillNewLog completes a new log that so far has only the first reusedSegments segments of the old one. It copies the
// remaining entries, and makes the log that of a new single-node cluster, whose identity it returns.
func (s *Source) fillNewLog(ctx context.Context, log *storage.Log, reusedSegments int) (id core.Identity, err error) {
	// An empty log must be told where the old one began.
	if reusedSegments == 0 && s.First != (storage.Position{}) {
		if err := log.Reset(s.First, storage.State{}); err != nil {
			return id, err
		}
	}
	if err := log.Commit(log.LastPosition().Index); err != nil {
		return id, err
	}
	if err := s.rewrite(ctx, log, s.segments[reusedSegments:]); err != nil {
		return id, err
	}
	if err := s.removeAbortedBatches(ctx, log); err != nil {
		return id, err
	}
	if !s.converting && s.isLibraryLog() {
		return id, nil // the log stays with a program that embeds the storage library, so it needs no cluster
	}
	if mayMissFirings(s) {
		catalog.PauseSchedules(s.catalog)
	}
	id, err = core.Rebootstrap(log, &s.Former, s.catalog, s.opts.Rand, s.opts.Now())
	if err != nil {
		return id, err
	}
	return id, s.appendExtraRecords(log)
}

// CreateMarker creates an empty flag file, such as ExtraRecords.FlagFile, in the directory of a log that is being
// built. It does not sync the directory, because [Swap] does.
func CreateMarker(fsys vfs.FS, path string) error {
	f, err := fsys.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

// linkOrCopySegments hard-links or copies the leading segments of the old log into dir, and returns their number. Only
// sealed, undamaged and committed segments qualify, because neither log ever changes them. The last segment is never
// shared.
func (s *Source) linkOrCopySegments(ctx context.Context, dir string) (n int, err error) {
	for ; n < len(s.segments); n++ {
		seg := &s.segments[n]
		// All entries count as committed if the log is a backup, or if its node was the cluster's only voter.
		committed := s.Alone || s.Backup || seg.last.Index <= s.CommitIndex
		immutable := seg.sealed && !seg.damaged && committed
		isLast := seg.last.Index >= s.End.Index
		if !immutable || isLast || s.converting { // a conversion changes the format of every entry
			break
		}
		to := filepath.Join(dir, filepath.Base(seg.path))
		if s.opts.Copy || s.opts.FS.Link(seg.path, to) != nil {
			if err := s.copyFile(ctx, seg.path, to); err != nil {
				return n, err
			}
		}
		// Index files are copied, not linked, because the new log writes to them. They are caches, and may be absent.
		for _, ext := range []string{".index", ".partitions"} {
			err := s.copyFile(ctx, strings.TrimSuffix(seg.path, ".log")+ext, strings.TrimSuffix(to, ".log")+ext)
			if err != nil && !errors.Is(err, fs.ErrNotExist) {
				return n, err
			}
		}
	}
	return n, s.opts.FS.SyncDir(dir)
}

// copyFile copies a file and syncs the copy. The caller must sync the directory.
func (s *Source) copyFile(ctx context.Context, from, to string) (err error) {
	src, err := s.opts.FS.Open(from, false)
	if err != nil {
		return err
	}
	defer src.Close() // only read, so the error does not matter
	dst, err := s.opts.FS.Create(to)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, dst.Close()) }()
	b := make([]byte, copyBytes)
	for at := int64(0); ctx.Err() == nil; {
		n, err := io.CopyBuffer(io.NewOffsetWriter(dst, at), io.NewSectionReader(src, at, copyBytes), b)
		if err != nil {
			return err
		}
		if n == 0 {
			return dst.Sync()
		}
		at += n
		s.opts.Progress(int(n))
	}
	return ctx.Err()
}

// rewriter copies entries into the new log. It writes the segment format of the log cleaner, which allows gaps between
// entries.
type rewriter struct {
	log          *storage.Log
	w            *storage.SegmentWriter
	copiedEnd    storage.Position // after the last copied entry
	segmentBytes int64            // the size at which a segment is full
	addTables    bool             // the old entries name no partitions, so add the table of batches that a server needs
}

// add appends an entry to the current segment, and starts a new segment when that one is full.
func (r *rewriter) add(e *storage.Entry) error {
	// A program that embeds the storage library writes entries without partitions. A server needs a table in each entry
	// that names the partition of each batch, so add one.
	if r.addTables {
		converted, err := e.WithTable(r.copiedEnd.ChainHash)
		if err != nil {
			return err
		}
		e = &converted
	}
	err := r.w.AddEntry(e)
	if errors.Is(err, storage.ErrTooLarge) {
		if err = r.rollSegment(); err == nil {
			err = r.w.AddEntry(e)
		}
	}
	if err != nil {
		return err
	}
	r.copiedEnd = positionAfter(e)
	if r.w.Bytes() >= r.segmentBytes {
		return r.rollSegment()
	}
	return nil
}

// rollSegment finishes the current segment and starts a new one.
func (r *rewriter) rollSegment() error {
	if err := r.w.Finish(r.copiedEnd); err != nil {
		return err
	}
	w, err := r.log.Extend()
	if err == nil {
		r.w = w
	}
	return err
}

// finish completes the last segment of the new log. endPosition is where the log must end, which may be after the last
// copied entry.
func (r *rewriter) finish(endPosition storage.Position) error {
	// If copying has added a table of partitions to each entry, the entries' bytes have changed, so the old log's
	// running hash no longer applies.
	if r.addTables && endPosition.Index == r.copiedEnd.Index {
		endPosition.ChainHash = r.copiedEnd.ChainHash
	}
	if endPosition == r.log.LastPosition() {
		// The log already ends there, so the segment that was just begun is not needed.
		return r.w.Discard()
	}
	err := r.w.Finish(endPosition)
	if errors.Is(err, storage.ErrTooLarge) {
		// A segment must span fewer than 2^32 offsets and entries, so cover the rest with a new, empty one.
		if err = r.rollSegment(); err == nil {
			err = r.w.Finish(endPosition)
		}
	}
	return err
}

// rewrite copies the entries of the given old segments to the new log, up to s.End. It marks the new segments as output
// of the log cleaner. Raft treats such segments like a snapshot, so its log begins after them.
func (s *Source) rewrite(ctx context.Context, log *storage.Log, segments []segment) error {
	w, err := log.Extend()
	if err != nil {
		return err
	}
	r := &rewriter{
		log:          log,
		w:            w,
		copiedEnd:    log.LastPosition(),
		segmentBytes: s.opts.SegmentBytes,
		addTables:    s.converting,
	}
	alreadyCopiedIndex := r.copiedEnd.Index
	lastIndex := s.End.Index
	if planted.Bug("end not recovered") { // a deliberate bug, only in test builds
		lastIndex = min(lastIndex, s.CommitIndex)
	}
	visit := func(item inspect.Item) error {
		s.reportProgress(item)
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Index > lastIndex {
			return errStopWalk
		} else if ok && e.Entry.Index > alreadyCopiedIndex {
			return errors.Join(r.add(&e.Entry), ctx.Err())
		}
		return ctx.Err()
	}
	// Read a damaged log as a whole. That finds more entries after the damage than reading each segment on its own.
	if len(s.Damage) > 0 {
		err = inspect.Walk(s.opts.FS, s.dir, inspect.Options{}, visit)
	} else {
		for _, seg := range segments {
			if err = inspect.WalkSegment(s.opts.FS, seg.path, inspect.Options{}, visit); err != nil {
				break
			}
		}
	}
	if err == nil || errors.Is(err, errStopWalk) {
		err = r.finish(s.End)
	}
	if err != nil {
		return errors.Join(fmt.Errorf("copy entries after %d: %w", r.copiedEnd.Index, err), r.w.Discard())
	}
	return nil
}
