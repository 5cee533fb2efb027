package repository

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// VisitLater visits the undamaged entries after index in the newest base backup and the archived segments that follow
// it. Unlike a restore, it continues past gaps and damage, and then also reads older base backups, so entries may come
// in any order and more than once. complete is false if entries may be missing for a reason other than log cleaning.
func (c *Contents) VisitLater(
	ctx context.Context, index uint64, visit func(*storage.Entry),
) (complete bool, err error) {
	newest := c.head.Index
	for _, p := range c.archived {
		newest = max(newest, p.Last.Index)
	}
	intact := map[string]bool{} // for each key that was read
	for i, base := range slices.Backward(c.BaseBackups) {
		newest = max(newest, base.End.Index)
		if !base.readable() {
			continue
		}
		_, end := c.archived.follow(base.End)
		complete = end.Index >= newest && (base.Cluster != 0 || i == len(c.BaseBackups)-1)
		for _, f := range c.filesAfter(base, index) {
			if _, read := intact[f.Key]; !read {
				if intact[f.Key], err = c.visitFile(ctx, f, index, visit); err != nil {
					return false, err
				}
			}
			complete = complete && intact[f.Key]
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
			if f.name() <= layout.SegmentName(index+1) { // so all earlier segments end before
				files = nil
			}
			files = append(files, planFile{name: f.name(), file: f})
		}
	}
	for _, p := range c.archived {
		if p.Last.Index > max(index, base.End.Index) {
			files = append(files, planFile{name: layout.SegmentName(p.Before + 1), file: file{p.Key(), p.Size}})
		}
	}
	return files
}

// visitFile visits the entries after an index in one object. If the object is damaged, it relies on the checksum of
// each entry.
func (c *Contents) visitFile(
	ctx context.Context, f planFile, index uint64, visit func(*storage.Entry),
) (intact bool, err error) {
	var data []byte
	damage := Transfer{}.get(ctx, c.bucket, f.Key, f.Size, func(r io.Reader) (err error) {
		data, err = io.ReadAll(r) // f.Size may be far too large
		return err
	})
	if damage != nil && !isDamage(damage) {
		return false, damage
	}
	fsys := loadedSegment{&View{}, f.name, data}
	err = inspect.WalkSegment(fsys, f.name, inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Index > index {
			visit(&e.Entry)
		}
		return nil
	})
	return cmp.Or(damage, err) == nil, nil
}

// loadedSegment is a file system with one segment, which is in memory.
type loadedSegment struct {
	*View
	name string
	data []byte
}

// Open implements [vfs.FS].
func (s loadedSegment) Open(name string, writable bool) (vfs.File, error) {
	if name != s.name {
		return s.View.Open(name, writable)
	}
	return &viewFile{view: s.View, data: bytes.NewReader(s.data)}, nil
}
