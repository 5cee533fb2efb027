package repository

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
)

// archivedSegmentFormat is the key of a piece. The last index comes first, so that a listing can begin at an index.
const archivedSegmentFormat = logDir + "/%016x/%020d-%d-%d-%016x-%d-%d-%d-%d-%t"

// ArchivedSegment describes an object with consecutive entries. Its key has all fields but the last two.
type ArchivedSegment struct {
	Cluster Cluster
	// Before is the index before its first entry, and Last the place after its last one.
	Before uint64
	Last   storage.Position
	// Size is the length of its segment, in bytes.
	Size int64
	// Confirmed is an index up to which the repository could restore before the piece was written, or 0.
	Confirmed uint64
	// Passed is a Unix time in milliseconds, or 0. All entries after the piece were appended later.
	Passed int64
	// Deletes says that an entry deletes a topic.
	Deletes bool

	// Modified is the time of the upload, by the bucket's clock.
	Modified time.Time
	// Err says why the object is damaged, as far as that is known. It wraps ErrChanged or ErrMissing.
	Err error
}

// Key returns the key of the object.
func (p *ArchivedSegment) Key() string {
	return fmt.Sprintf(archivedSegmentFormat, uint64(p.Cluster), p.Last.Index, p.Last.Term, p.Last.Offset, p.Last.ChainHash, p.Before, p.Size, p.Confirmed, p.Passed, p.Deletes)
}

// parseArchivedSegment returns false if an object is no piece.
func parseArchivedSegment(o bucket.Object) (p ArchivedSegment, ok bool) {
	_, err := fmt.Sscanf(o.Key, archivedSegmentFormat, (*uint64)(&p.Cluster), &p.Last.Index, &p.Last.Term, &p.Last.Offset, &p.Last.ChainHash, &p.Before, &p.Size,
		&p.Confirmed, &p.Passed, &p.Deletes)
	p.Modified = o.Modified
	p.Err = checkSize(o, p.Size)
	return p, err == nil && p.Key() == o.Key && p.Before < p.Last.Index && validSize(p.Size)
}

// validSize reports whether a segment can have this many bytes.
func validSize(size int64) bool { return size > 0 && size <= 4<<30 }

func checkSize(o bucket.Object, size int64) error {
	if o.Size != size+trailerBytes {
		return changed(o.Key, fmt.Sprintf("it has %d bytes instead of %d", o.Size, size+trailerBytes))
	}
	return nil
}

// Upload is a piece with its entries.
type Upload struct {
	// Piece needs no Before, Last and Size, which follow from Entries.
	ArchivedSegment
	Entries *storage.Excerpt
}

// Key returns the key under which [WriteArchivedSegments] stores the piece.
func (u Upload) Key() string {
	u.Before, u.Last, u.Size = u.Entries.Before.Index, u.Entries.Last, u.Entries.Size()
	return u.ArchivedSegment.Key()
}

// WriteArchivedSegments stores consecutive pieces. It tries all of them, and returns the number of pieces before the first failed one, and its error.
func WriteArchivedSegments(ctx context.Context, b bucket.Bucket, uploads []Upload, t Transfer) (stored int, err error) {
	errs, done := make([]error, len(uploads)), make([]bool, len(uploads))
	err = t.each(ctx, len(uploads), func(ctx context.Context, i int) error {
		entries := uploads[i].Entries
		errs[i] = t.put(ctx, b, uploads[i].Key(), entries.Size(), entries.Write)
		done[i] = errs[i] == nil
		return nil
	})
	if failed := slices.Index(done, false); failed >= 0 {
		return failed, cmp.Or(errs[failed], err)
	}
	return len(uploads), nil
}

// pieces are sorted by Before.
type pieces []ArchivedSegment

func (all pieces) sort() {
	slices.SortStableFunc(all, func(a, b ArchivedSegment) int { return cmp.Compare(a.Before, b.Before) })
}

// follow returns undamaged pieces that continue the log after a place without a gap, as far as possible, and where they end.
func (all pieces) follow(from storage.Position) (run []*ArchivedSegment, end storage.Position) {
	for end = from; ; {
		var longest *ArchivedSegment
		for ; len(all) > 0 && all[0].Before <= end.Index; all = all[1:] {
			if p := &all[0]; p.Err == nil && p.Last.Index > end.Index && (longest == nil || p.Last.Index > longest.Last.Index) {
				longest = p
			}
		}
		if longest == nil {
			return run, end
		}
		run, end = append(run, longest), longest.Last
	}
}

// Tail returns the place up to which the repository of a cluster can restore, according to its head and the pieces after it. It takes few
// requests, but does not notice the loss of other objects. The place is zero if the head confirms nothing, or is damaged.
func Tail(ctx context.Context, b bucket.Bucket, c Cluster) (storage.Position, error) {
	var h head
	err := getJSON(ctx, b, headKey(c), &h)
	if isDamage(err) || err == nil && h.Confirmed.Index == 0 {
		return storage.Position{}, nil
	}
	if err != nil {
		return storage.Position{}, err
	}
	first := ArchivedSegment{Cluster: c, Last: storage.Position{Index: h.Confirmed.Index}}
	after, _, _ := strings.Cut(first.Key(), "-")
	objects, err := b.List(ctx, logDir+"/"+c.String(), after)
	var later pieces
	for _, o := range objects {
		if p, ok := parseArchivedSegment(o); ok {
			later = append(later, p)
		}
	}
	later.sort()
	_, end := later.follow(storage.Position(h.Confirmed))
	return end, err
}

// excerpt returns the entries of a piece that come after a place, or all entries if the place is zero.
func (p *ArchivedSegment) excerpt(ctx context.Context, b bucket.Bucket, after storage.Position, t Transfer) (*storage.Excerpt, error) {
	if p.Err != nil { // load would allocate the size in the key
		return nil, p.Err
	}
	data, err := t.load(ctx, b, p.Key(), p.Size)
	if err != nil {
		return nil, err
	}
	file := bytes.NewReader(data)
	segment, err := storage.DescribeSegment(file, p.Size)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", p.Key(), err)
	}
	entries, err := storage.ExcerptOf(file, p.Size, 0, cmp.Or(after, segment.Before))
	if err != nil {
		return nil, fmt.Errorf("%s does not continue the log: %w", p.Key(), err)
	}
	return entries, nil
}
