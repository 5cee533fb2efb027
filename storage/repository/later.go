package repository

import (
	"bytes"
	"context"
	"io"
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// VisitLater calls visit for the undamaged entries after the given index, so that a restore can see what happened after
// its target. It reads the newest base backup and the archived segments that follow it. If those have gaps or damage,
// it also reads older base backups, so entries may come in any order and more than once. It returns false if entries
// may be missing for a reason other than log cleaning.
func (c *Contents) VisitLater(
	ctx context.Context, index uint64, visit func(*storage.Entry),
) (complete bool, err error) {
	newestIndex := c.headPosition.Index // the highest that any object mentions; a complete visit must get that far
	for _, segment := range c.archived {
		newestIndex = max(newestIndex, segment.Last.Index)
	}
	intactByKey := map[string]bool{}
	for i, base := range slices.Backward(c.BaseBackups) {
		newestIndex = max(newestIndex, base.End.Index)
		if !base.hasManifest() {
			continue
		}
		_, restorableEnd := c.archived.contiguousAfter(base.End)
		// No archived segments continue a manual backup, so any later backup makes it outdated.
		outdated := base.isManual() && i < len(c.BaseBackups)-1
		complete = restorableEnd.Index >= newestIndex && !outdated
		for _, f := range c.filesAfter(base, index) {
			if _, visited := intactByKey[f.Key]; !visited {
				if intactByKey[f.Key], err = c.visitFile(ctx, f, index, visit); err != nil {
					return false, err
				}
			}
			complete = complete && intactByKey[f.Key]
		}
		if complete || base.End.Index <= index {
			break
		}
	}
	return complete, nil
}

// filesAfter returns the segments of a base backup, and the archived segments after it, that may contain entries after
// index.
func (c *Contents) filesAfter(base *BaseBackup, index uint64) (files []planFile) {
	if base.End.Index > index {
		for _, f := range base.manifest.Files {
			// Segments are named after their first entry. If this one begins early enough, the earlier ones are not
			// needed.
			if f.name() <= layout.SegmentName(index+1) {
				files = nil
			}
			files = append(files, planFile{name: f.name(), file: f})
		}
	}
	for _, segment := range c.archived {
		if segment.Last.Index > max(index, base.End.Index) {
			files = append(files, segment.asFile())
		}
	}
	return files
}

// visitFile downloads a segment, and calls visit for its entries after the given index. A missing or damaged object is
// no error: visitFile still visits the entries whose own checksums are valid, and returns false.
func (c *Contents) visitFile(
	ctx context.Context, f planFile, index uint64, visit func(*storage.Entry),
) (intact bool, err error) {
	var data []byte
	damage := Transfer{}.get(ctx, c.bucket, f.Key, f.Size, func(r io.Reader) (err error) {
		data, err = io.ReadAll(r) // do not preallocate f.Size, which may be wrong
		return err
	})
	if damage != nil && !isDamage(damage) {
		return false, damage
	}
	fsys := loadedSegment{View: &View{}, name: f.name, data: data}
	err = inspect.WalkSegment(fsys, f.name, inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Index > index {
			visit(&e.Entry)
		}
		return nil
	})
	return damage == nil && err == nil, nil
}

// loadedSegment presents one downloaded segment as a file system, so that package inspect can read it.
type loadedSegment struct {
	*View // empty; it only supplies the other methods of vfs.FS
	name  string
	data  []byte
}

// Open implements [vfs.FS]. It serves the segment s.name from memory, and all other files from the underlying view.
func (s loadedSegment) Open(name string, writable bool) (vfs.File, error) {
	if name != s.name {
		return s.View.Open(name, writable)
	}
	return &viewFile{view: s.View, data: bytes.NewReader(s.data)}, nil
}
