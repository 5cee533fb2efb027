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

// archivedSegmentFormat is the format of the key of a backup object with new log entries. After the cluster id come the
// index, term, offset and chain hash at its end, and then the fields PreviousIndex, Size, RestorableIndex,
// CoversUntilMillis and DeletesTopic of [ArchivedSegment]. Keys thus sort by their last entry index, so that a listing
// can begin at an index.
const archivedSegmentFormat = logDir + "/%016x/%020d-%d-%d-%016x-%d-%d-%d-%d-%t"

// ArchivedSegment describes an object with consecutive log entries, like a file of PostgreSQL's archived WAL. Its key
// encodes all fields except Modified and Err, so a listing is enough to plan a restore.
type ArchivedSegment struct {
	Cluster Cluster
	// The object holds the entries from index PreviousIndex+1 to Last.Index.
	PreviousIndex uint64
	Last          storage.Position
	// Size is the length of its segment, in bytes.
	Size int64
	// RestorableIndex is the entry index up to which the backup was known to be restorable before this upload, or 0.
	RestorableIndex uint64
	// CoversUntilMillis is a time that had already passed when the entry after Last was appended, so a restore to that
	// time needs no later object. It is in Unix milliseconds, or 0 if unknown.
	CoversUntilMillis int64
	// DeletesTopic says that an entry deletes a topic.
	DeletesTopic bool

	// Modified is the time of the upload, by the bucket's clock.
	Modified time.Time
	// Err says why the object is damaged, as far as that is known. It wraps ErrDamaged or ErrMissing.
	Err error
}

// Key returns the object's name in the bucket. It contains p's metadata, so that a listing needs no downloads.
func (p *ArchivedSegment) Key() string {
	return fmt.Sprintf(archivedSegmentFormat, uint64(p.Cluster),
		p.Last.Index, p.Last.Term, p.Last.Offset, p.Last.ChainHash,
		p.PreviousIndex, p.Size, p.RestorableIndex, p.CoversUntilMillis, p.DeletesTopic)
}

// parseArchivedSegment decodes the key of an object in a bucket's listing. An archived segment is a backup of
// consecutive log entries, and its key holds its whole description. ok is false for any other object.
func parseArchivedSegment(o bucket.Object) (segment ArchivedSegment, ok bool) {
	_, err := fmt.Sscanf(o.Key, archivedSegmentFormat, (*uint64)(&segment.Cluster),
		&segment.Last.Index, &segment.Last.Term, &segment.Last.Offset, &segment.Last.ChainHash,
		&segment.PreviousIndex, &segment.Size, &segment.RestorableIndex,
		&segment.CoversUntilMillis, &segment.DeletesTopic)
	segment.Modified = o.Modified
	segment.Err = checkSize(o, segment.Size)
	// Sscanf is lenient, so encode the key again, and compare.
	validKey := err == nil && segment.Key() == o.Key
	return segment, validKey && segment.PreviousIndex < segment.Last.Index && validSize(segment.Size)
}

// validSize reports whether a segment can have this many bytes.
func validSize(size int64) bool { return size > 0 && size <= 4<<30 }

// checkSize returns an error unless the listed object has size bytes of contents, plus the checksum at its end.
func checkSize(o bucket.Object, size int64) error {
	if o.Size != size+trailerBytes {
		return damagedError(o.Key, fmt.Sprintf("it has %d bytes instead of %d", o.Size, size+trailerBytes))
	}
	return nil
}

// Upload is an archived segment that is ready to be uploaded, with its entries.
type Upload struct {
	// PreviousIndex, Last and Size need not be set, because they follow from Entries.
	ArchivedSegment
	Entries *storage.Excerpt
}

// Key returns the key under which [WriteArchivedSegments] stores the segment.
func (u Upload) Key() string {
	u.PreviousIndex = u.Entries.StartLogPos.Index
	u.Last = u.Entries.EndLogPos
	u.Size = u.Entries.Size()
	return u.ArchivedSegment.Key()
}

// WriteArchivedSegments uploads consecutive archived segments. It tries all of them, and returns how many precede the
// first failure, and that failure's error.
func WriteArchivedSegments(ctx context.Context, b bucket.Bucket, uploads []Upload, t Transfer) (stored int, err error) {
	errs := make([]error, len(uploads))
	done := make([]bool, len(uploads)) // also false for an upload that never began, because ctx had ended
	err = t.forEach(ctx, len(uploads), func(ctx context.Context, i int) error {
		entries := uploads[i].Entries
		errs[i] = t.put(ctx, b, uploads[i].Key(), entries.Size(), entries.Write)
		done[i] = errs[i] == nil
		return nil // an error would cancel the other uploads
	})
	if failed := slices.Index(done, false); failed >= 0 {
		return failed, cmp.Or(errs[failed], err)
	}
	return len(uploads), nil
}

// archivedSegments is a list of archived segments, sorted by their first entry. They may overlap.
type archivedSegments []ArchivedSegment

func (all archivedSegments) sort() {
	slices.SortStableFunc(all, func(a, b ArchivedSegment) int { return cmp.Compare(a.PreviousIndex, b.PreviousIndex) })
}

// contiguousAfter returns the undamaged archived segments that continue the log after start, as far as they have no
// gap. It also returns the position at which they end, which is start if there are none.
func (all archivedSegments) contiguousAfter(start storage.Position) (run []*ArchivedSegment, end storage.Position) {
	end = start
	for {
		// Segments may overlap. Of those that connect, take the one that reaches furthest.
		var longest *ArchivedSegment
		for ; len(all) > 0 && all[0].PreviousIndex <= end.Index; all = all[1:] {
			segment := &all[0]
			extends := segment.Err == nil && segment.Last.Index > end.Index
			if extends && (longest == nil || segment.Last.Index > longest.Last.Index) {
				longest = segment
			}
		}
		if longest == nil {
			return run, end
		}
		run = append(run, longest)
		end = longest.Last
	}
}

// FindRestorableEnd returns the log position up to which a cluster's backup can be restored. It starts at the position
// that the leader last saved in the small "head" object, and lists only the later archived segments. It therefore needs
// few requests, but does not notice the loss of earlier objects. The result is zero if the head is missing, is damaged
// or has no position.
func FindRestorableEnd(ctx context.Context, b bucket.Bucket, c Cluster) (storage.Position, error) {
	var h head
	err := getJSON(ctx, b, headKey(c), &h)
	if isDamage(err) || err == nil && h.RestorableEnd.Index == 0 {
		return storage.Position{}, nil
	}
	if err != nil {
		return storage.Position{}, err
	}
	// A segment's name begins with its last entry index and a "-", so the listing can start at that prefix.
	first := ArchivedSegment{Cluster: c, Last: storage.Position{Index: h.RestorableEnd.Index}}
	after, _, _ := strings.Cut(first.Key(), "-")
	objects, err := b.List(ctx, logDir+"/"+c.String(), after)
	var later archivedSegments
	for _, o := range objects {
		if p, ok := parseArchivedSegment(o); ok {
			later = append(later, p)
		}
	}
	later.sort()
	_, end := later.contiguousAfter(storage.Position(h.RestorableEnd))
	return end, err
}

// downloadEntriesAfter downloads the archived segment, and returns its entries after the log position start. If start
// is zero, it returns all entries.
func (p *ArchivedSegment) downloadEntriesAfter(
	ctx context.Context, b bucket.Bucket, start storage.Position, t Transfer,
) (*storage.Excerpt, error) {
	if p.Err != nil { // p.Size may be wrong, and load would allocate that many bytes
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
	entries, err := storage.ExcerptOf(file, p.Size, 0, cmp.Or(start, segment.StartLogPos))
	if err != nil {
		return nil, fmt.Errorf("%s does not continue the log: %w", p.Key(), err)
	}
	return entries, nil
}
