package inspect

import (
	"context"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// Report summarises what [Verify] or [Walk] found in a log's files. The zero Report is empty.
type Report struct {
	storage.Report
	// Torn is the number of bytes after the last entries that recovery will cut off. Beyond is the number of segments
	// that do not belong to the log, because the log ends before them or starts after them.
	Torn   int64
	Beyond int
	// Indexes counts the index files by their health.
	Indexes [IndexWrong + 1]int
}

// Add counts an item that [Walk] has found, and records it if it is damage.
func (r *Report) Add(item Item) {
	switch item := item.(type) {
	case *SegmentItem:
		switch {
		case item.AfterLogEnd || item.Obsolete:
			// The segment is not part of the log: it lies after the log's end, or is obsolete.
			r.Beyond++
		case item.Sealed:
			r.Sealed++
			fallthrough
		default:
			r.Segments++
		}
	case *EntryItem:
		r.AddEntry(&item.Entry)
	case *DamageItem:
		r.Damage = append(r.Damage, item.Corruption())
	case *GapItem:
		r.Damage = append(r.Damage, item.Corruption())
	case *SpaceItem:
		r.Torn += item.TornBytes
	case *IndexItem:
		r.Indexes[item.Health]++
	}
}

// Verify checks the data directory dir and reports each damaged range in it. Like [Walk], it is safe to use while
// another process has the log open. Damage goes into the report and is not an error. Verify returns an error if ctx is
// done, or if the directory or a file in it cannot be opened. The report then covers the files checked so far.
func Verify(ctx context.Context, fsys vfs.FS, dir string, o Options) (Report, error) {
	var r Report
	err := Walk(fsys, dir, o, func(item Item) error {
		r.Add(item)
		return ctx.Err()
	})
	return r, err
}
