package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/internal/layout"
)

const (
	// timeFormat is the layout of the UTC time in the name of a base backup.
	timeFormat = "20060102T150405.000Z"
	// Successive base backups upload the log's active segment incrementally, as up to maxParts objects. Each increment
	// is read into memory, so it is limited to maxPartBytes. Beyond either limit, the whole segment is uploaded again.
	maxParts     = 64
	maxPartBytes = 16 << 20
)

var (
	// baseName matches the name of a base backup, and captures its number and time: 000042-20270115T080000.000Z.
	baseName = regexp.MustCompile(`^(\d{6,15})-(\d{8}T\d{6}\.\d{3}Z)$`)
	// segmentKey matches the key of an uploaded segment: segments/<base backup>/<file name>-<id of the contents>. It
	// captures the base backup's name and the file name.
	segmentKey = regexp.MustCompile(`^` + segmentDir + `/([^/]+)/(\d{20}\.log)-[0-9a-f]{16}$`)
)

// BaseBackup is a copy of the whole log at one moment. It consists of segment objects and a manifest that lists them.
type BaseBackup struct {
	// Name consists of a sequence number and Time.
	Name string
	// Time is just after the snapshot was taken.
	Time time.Time
	// Cluster is the cluster that wrote the backup, and End is the position after its last entry. Both are zero if the
	// manifest is damaged.
	Cluster Cluster
	End     storage.Position
	// Err says why the backup cannot be restored, as far as a listing shows. It wraps ErrMissing or ErrDamaged.
	Err error

	number   int64
	manifest manifest // zero if it is damaged
}

// manifest is the JSON object that lists the files of a base backup. It is written last, so the backup exists only once
// it is complete. FORMAT.md describes the fields.
type manifest struct {
	document
	// Cluster is the cluster that has uploaded its own backup. For a manual backup with "zue-client backup" it is 0,
	// and SourceCluster is the cluster that was backed up.
	Cluster       Cluster `json:"cluster"`
	SourceCluster Cluster `json:"source_cluster,omitzero"`

	End jsonPosition `json:"end"` // after the last entry
	// RestorableIndex is the entry up to which the earlier backups could be restored when this one was taken.
	RestorableIndex uint64 `json:"restorable_index"`

	Files         []file        `json:"files"`                   // the objects that hold the segments
	ActiveSegment activeSegment `json:"active_segment,omitzero"` // how many of the last Files make up the active segment
	State         []byte        `json:"state"`                   // the contents of the log's state file

	Floors Floors `json:"floors,omitzero"` // which bundles of direct topics the backup needs
}

// hasValidFiles reports whether a downloaded manifest lists only valid keys and sizes, and enough files for the log's
// active segment. That segment can be stored as several files (parts), because a backup may upload only what was
// appended to it since the previous backup.
func (m *manifest) hasValidFiles() bool {
	for _, f := range m.Files {
		if !segmentKey.MatchString(f.Key) || !fs.ValidPath(f.Key) || !validSize(f.Size) {
			return false
		}
	}
	return 0 <= m.ActiveSegment.Parts && m.ActiveSegment.Parts <= len(m.Files)
}

// file refers to an object in the bucket that holds a log segment.
type file struct {
	Key  string `json:"key"`
	Size int64  `json:"size"`
}

// name returns the segment's file name in a data directory. For the key
// "segments/<backup>/00000000000000000001.log-<id>", that is "00000000000000000001.log".
func (f file) name() string { return segmentKey.FindStringSubmatch(f.Key)[2] }

// activeSegment describes how a base backup stores the segment that was still receiving appends, so that the next
// backup can upload only the new entries. It is zero if the cleaner has rewritten the last segment.
type activeSegment struct {
	Parts int   `json:"parts"` // how many of the manifest's last files make up the segment
	Bytes int64 `json:"bytes"` // the total size of the segment's entries
}

// Key returns the key of the manifest.
func (b *BaseBackup) Key() string { return baseDir + "/" + b.Name }

// Size returns the total size of the backup's segments, in bytes.
func (b *BaseBackup) Size() (bytes int64) {
	for _, f := range b.manifest.Files {
		bytes += f.Size
	}
	return bytes
}

// SourceCluster returns the cluster whose log "zue-client backup" has copied. It is 0 for a backup that a server has
// uploaded, or if the manifest is damaged.
func (b *BaseBackup) SourceCluster() Cluster { return b.manifest.SourceCluster }

// hasManifest reports whether the backup's manifest, its list of files, was read and is intact. Otherwise b.manifest is
// zero.
func (b *BaseBackup) hasManifest() bool { return b.manifest.Version != 0 }

// isManual reports whether a user has made the backup with "zue-client backup", rather than a cluster uploading its
// own. The backup's manifest must have been read.
func (b *BaseBackup) isManual() bool { return b.Cluster == 0 }

// SplitLocation splits a location of the form <repository>/base/<name> into the repository and the name of the base
// backup. Any other location is returned unchanged, with an empty name.
func SplitLocation(location string) (repository, name string) {
	whole, options := bucket.CutOptions(location)
	dir, name := path.Split(whole)
	// The leading "/" lets the relative path "base/<name>" match too. It is removed again below.
	repository, found := strings.CutSuffix("/"+dir, "/"+baseDir+"/")
	if !found || !baseName.MatchString(name) {
		return location, ""
	}
	if repository == "" {
		return ".", name
	}
	return cmp.Or(repository[1:], "/") + options, name
}

// parseBaseKey returns the base backup that a manifest's key names, without reading the manifest. It returns false for
// other keys.
func parseBaseKey(key string) (*BaseBackup, bool) {
	name, found := strings.CutPrefix(key, baseDir+"/")
	match := baseName.FindStringSubmatch(name)
	if !found || match == nil {
		return nil, false
	}
	number, _ := strconv.ParseInt(match[1], 10, 64) // it has at most 15 digits
	at, err := time.Parse(timeFormat, match[2])
	return &BaseBackup{Name: name, Time: at, number: number}, err == nil
}

// uploadingBackupOf returns the base backup that first uploaded the segment with this key, without reading its
// manifest. It returns false if the key is not a segment's.
func uploadingBackupOf(key string) (*BaseBackup, bool) {
	match := segmentKey.FindStringSubmatch(key)
	if match == nil {
		return nil, false
	}
	return parseBaseKey(baseDir + "/" + match[1])
}

// readManifest downloads the backup's manifest, its list of files, into b. If the manifest is missing or damaged, it
// sets b.Err and returns nil.
func (b *BaseBackup) readManifest(ctx context.Context, from bucket.Bucket) error {
	var m manifest
	err := getJSON(ctx, from, b.Key(), &m)
	if err == nil && !m.hasValidFiles() {
		err = damagedError(b.Key(), "its list of files is invalid")
	}
	if isDamage(err) {
		b.Err = err
		return nil
	}
	b.manifest = m
	b.Cluster = m.Cluster
	b.End = storage.Position(m.End)
	return err
}

// Source gives access to the files of a log snapshot that is to be backed up. The snapshot may be on another machine.
type Source struct {
	// Files are as in [storage.Snapshot.Files]. They may come from an untrusted source.
	Files []storage.SnapshotFile
	// ReadAt fills p from a file, by its position in Files. It may be called concurrently.
	ReadAt func(file int, p []byte, offset int64) error
}

// sourceFile is an io.ReaderAt for one file of the log snapshot that is being backed up.
type sourceFile struct {
	source    *Source
	fileIndex int // the file's index in source.Files
}

// ReadAt implements io.ReaderAt. The range must lie within the file.
func (f sourceFile) ReadAt(p []byte, offset int64) (int, error) {
	if err := f.source.ReadAt(f.fileIndex, p, offset); err != nil {
		return 0, err
	}
	return len(p), nil
}

// open returns a reader for s.Files[i].
func (s *Source) open(i int) *io.SectionReader {
	return io.NewSectionReader(sourceFile{s, i}, 0, s.Files[i].Size)
}

// Check returns an error unless the files have the names of a log's files, so that they are safe to use as paths.
func (s *Source) Check() error {
	seen := map[string]bool{}
	for _, f := range s.Files {
		_, ext, ok := layout.ParseName(f.Name)
		isState := f.Name == layout.StateName && f.Size <= layout.StateFileSize
		isSegmentOrIndex := ok && (ext == ".log" || ext == ".index")
		if !(isState || isSegmentOrIndex) || !validSize(f.Size) {
			return fmt.Errorf("a file of the backup has the name %q, and %d bytes", f.Name, f.Size)
		}
		if seen[f.Name] {
			return fmt.Errorf("two files of the backup have the name %q", f.Name)
		}
		seen[f.Name] = true
	}
	if !seen[layout.StateName] {
		return errors.New("the backup has no state")
	}
	return nil
}

// Copy writes the file s.Files[i] to w. It verifies a segment while copying it, and returns a
// [*storage.CorruptionError] for a damaged one.
func (s *Source) Copy(w io.Writer, i int) error {
	if f := s.Files[i]; isSegment(f.Name) {
		return inspect.CheckSegment(f.Name, f.Size, io.TeeReader(s.open(i), smallWrites{w}))
	}
	_, err := io.CopyBuffer(w, s.open(i), make([]byte, min(s.Files[i].Size, copyBytes)))
	return err
}

// smallWrites splits each write into chunks of at most copyBytes, because large writes to a file can be much slower on
// Linux.
type smallWrites struct{ to io.Writer }

// Write implements io.Writer.
func (w smallWrites) Write(data []byte) (int, error) {
	for part := range slices.Chunk(data, copyBytes) {
		if _, err := w.to.Write(part); err != nil {
			return 0, err
		}
	}
	return len(data), nil
}

func isSegment(name string) bool { return strings.HasSuffix(name, ".log") }

// BaseBackupOptions configure [Contents.WriteBaseBackup].
type BaseBackupOptions struct {
	Transfer
	// Cluster is the cluster that uploads its own backup, or 0 if the tool zue-client makes the backup.
	Cluster Cluster
	// Time is the date of the backup. It must not be earlier than the snapshot of the log that is being backed up.
	Time time.Time
	// SourceCluster is the cluster whose log zue-client backs up, if Cluster is 0.
	SourceCluster Cluster
	// RestorableIndex is an entry index up to which the earlier backups could be restored when the snapshot was taken,
	// or 0. If they later end before that index, objects have been lost.
	RestorableIndex uint64
	// Floors says which bundles of direct topics the backup needs. They must have been computed before the snapshot.
	Floors Floors
	// IfChanged skips the backup if the newest base backup has the same files.
	IfChanged bool
	// Sending, if set, is called with the number of bytes to send, before the first one.
	Sending func(bytes int64)
	// BeforeManifest, if set, is called just before the write that completes the backup. An error aborts the backup.
	BeforeManifest func() error
}

// WriteBaseBackup uploads a snapshot as a new base backup, and adds it to c. It uploads and verifies only the segments
// that the repository does not have yet; sent is their size in bytes. After an error, c is out of date. A retry with a
// new listing reuses the objects that were completed.
//
// Errors: an error of the source; a [*storage.CorruptionError] if it is damaged; [ErrForeign].
func (c *Contents) WriteBaseBackup(
	ctx context.Context, source Source, o BaseBackupOptions,
) (base *BaseBackup, sent int64, err error) {
	if err := errors.Join(c.CheckOwner(o.Cluster), source.Check()); err != nil {
		return nil, 0, err
	}
	// Refuse to mix the backups of two clusters. If an empty new cluster took over the bucket, its backups would make
	// the old cluster's backups expire.
	previous := c.newestBaseBackup()
	if previous != nil && previous.SourceCluster() != o.SourceCluster {
		return nil, 0, fmt.Errorf(
			"%w: it has backups of cluster %s, and this server belongs to cluster %s; "+
				"choose another directory or prefix",
			ErrForeign, previous.SourceCluster(), o.SourceCluster)
	}
	base = newBaseBackup(c.lastBackupNumber+1, o)
	w := baseWriter{contents: c, source: &source, base: base, reusable: c.reusableSegments()}
	if err := w.plan(); err != nil {
		return nil, 0, err
	}
	if o.IfChanged && previous != nil && slices.Equal(previous.manifest.Files, base.manifest.Files) {
		return previous, 0, nil
	}
	if sent, err = w.upload(ctx, o); err != nil {
		return nil, 0, err
	}
	for _, f := range w.toUpload {
		c.segments[f.Key] = bucket.Object{Key: f.Key, Size: f.Size + trailerBytes, Modified: base.Time}
	}
	c.BaseBackups = append(c.BaseBackups, base)
	c.lastBackupNumber = base.number
	return base, sent, nil
}

// newBaseBackup returns a backup that has no files yet, named after its sequence number and its time.
func newBaseBackup(number int64, o BaseBackupOptions) *BaseBackup {
	takenAt := o.Time.UTC().Truncate(time.Millisecond)
	return &BaseBackup{
		Name:    fmt.Sprintf("%06d-%s", number, takenAt.Format(timeFormat)),
		Time:    takenAt,
		Cluster: o.Cluster,
		number:  number,
		manifest: manifest{
			document: document{version}, Cluster: o.Cluster, SourceCluster: o.SourceCluster, RestorableIndex: o.RestorableIndex,
			Floors: o.Floors,
		},
	}
}

// reusableSegments returns the segments in the bucket that a new base backup need not upload again. The map's keys are
// the object names without their directories. Only undamaged segments of the newest base backup, and of later
// interrupted ones, qualify. Any other segment may be about to be deleted.
func (c *Contents) reusableSegments() map[string]file {
	found := map[string]file{}
	for _, key := range c.interruptedBackupKeys() {
		if !c.damagedKeys[key] {
			found[path.Base(key)] = file{key, c.segments[key].Size - trailerBytes}
		}
	}
	if newest := c.newestBaseBackup(); newest != nil {
		for _, f := range newest.manifest.Files {
			if c.checkFile(f) == nil {
				found[path.Base(f.Key)] = f
			}
		}
	}
	return found
}

// baseWriter builds the manifest of a new base backup, and works out which segments must be uploaded.
type baseWriter struct {
	contents *Contents       // what the bucket has now
	source   *Source         // the files of the log
	base     *BaseBackup     // the new backup
	reusable map[string]file // segments that earlier backups have uploaded, by name
	toUpload []missingFile   // segments to upload
}

// missingFile is a segment that the repository does not have yet, with a function that writes its contents.
type missingFile struct {
	file
	write func(io.Writer) error
}

// plan fills in the manifest, and collects the segments to upload in w.toUpload. Index files are left out, because the
// log rebuilds them.
func (w *baseWriter) plan() error {
	var segments []int
	for i, f := range w.source.Files {
		if isSegment(f.Name) {
			segments = append(segments, i)
		}
		if f.Name == layout.StateName {
			w.base.manifest.State = make([]byte, f.Size)
			if err := w.source.ReadAt(i, w.base.manifest.State, 0); err != nil {
				return err
			}
		}
	}
	if len(segments) == 0 {
		return nil
	}
	for _, i := range segments[:len(segments)-1] {
		w.addWhole(i)
	}
	return w.addLast(segments[len(segments)-1]) // of this one, only the newly appended end may need an upload
}

// upload writes the segments that the bucket is missing, and then the manifest, which completes the backup. It returns
// the total size of those segments.
func (w *baseWriter) upload(ctx context.Context, o BaseBackupOptions) (sentBytes int64, err error) {
	for _, f := range w.toUpload {
		sentBytes += f.Size
	}
	if o.Sending != nil {
		o.Sending(sentBytes)
	}
	err = o.Transfer.forEach(ctx, len(w.toUpload), func(ctx context.Context, i int) error {
		f := w.toUpload[i]
		return o.Transfer.put(ctx, w.contents.bucket, f.Key, f.Size, f.write)
	})
	if err != nil {
		return 0, err
	}
	if o.BeforeManifest != nil {
		if err := o.BeforeManifest(); err != nil {
			return 0, err
		}
	}
	return sentBytes, putJSON(ctx, w.contents.bucket, w.base.Key(), w.base.manifest)
}

// addWhole adds file i of the snapshot to the backup as a single object.
func (w *baseWriter) addWhole(i int) {
	f := w.source.Files[i]
	w.add(f.Name, f.ID, f.Size, func(to io.Writer) error { return w.source.Copy(to, i) })
}

// add adds a segment to the manifest, and queues it for upload unless the repository already has it.
// The object's name includes the file's id, to tell different contents with the same file name apart.
func (w *baseWriter) add(name string, id uint64, size int64, write func(io.Writer) error) {
	name = fmt.Sprintf("%s-%016x", name, id)
	f, found := w.reusable[name]
	if !found || f.Size != size {
		f = file{path.Join(segmentDir, w.base.Name, name), size}
		w.toUpload = append(w.toUpload, missingFile{f, write})
	}
	w.base.manifest.Files = append(w.base.manifest.Files, f)
}

// addLast adds the snapshot's last segment, which is file i. If the previous base backup has the beginning of that
// segment, only the new entries are uploaded.
func (w *baseWriter) addLast(i int) error {
	f := w.source.Files[i]
	m := &w.base.manifest
	segment, err := storage.DescribeSegment(w.source.open(i), f.Size)
	if err != nil {
		return fmt.Errorf("%s: %w", f.Name, err)
	}
	w.base.End, m.End = segment.EndLogPos, jsonPosition(segment.EndLogPos)
	increment, err := w.findIncrement(i, segment)
	if err != nil {
		return err
	}
	firstPart := len(m.Files)
	if increment == nil {
		w.addWhole(i)
	} else {
		m.Files = append(m.Files, increment.uploadedParts...)
		if entries := increment.newEntries; entries != nil {
			w.add(entries.Name(), f.ID, entries.Size(), entries.Write)
		}
	}
	if !segment.Cleaned {
		// Record how the segment is stored, so that the next backup can add to it.
		m.ActiveSegment = activeSegment{Parts: len(m.Files) - firstPart, Bytes: segment.Bytes}
	}
	return nil
}

// segmentIncrement divides the log's active segment into what the previous backup has uploaded, and what is new.
type segmentIncrement struct {
	uploadedParts []file           // the objects that hold the segment's beginning
	newEntries    *storage.Excerpt // nil if nothing was appended since
}

// findIncrement works out what was appended to the log's last segment, file i of the snapshot, since the previous base
// backup. It returns nil if the whole segment must be uploaded instead.
func (w *baseWriter) findIncrement(i int, segment storage.Segment) (*segmentIncrement, error) {
	previous := w.contents.newestBaseBackup()
	// Nothing can be reused without an intact previous backup, or if the cleaner has rewritten the segment.
	if previous == nil || previous.Err != nil || previous.manifest.ActiveSegment.Parts == 0 || segment.Cleaned {
		return nil, nil
	}
	f := w.source.Files[i]
	uploaded := previous.manifest.ActiveSegment
	parts := previous.manifest.Files[len(previous.manifest.Files)-uploaded.Parts:]
	switch {
	case parts[0].name() != f.Name: // the log has rolled to another segment
		return nil, nil
	case segment.EndLogPos == previous.End: // nothing was appended
		return &segmentIncrement{uploadedParts: parts}, nil
	case len(parts) >= maxParts || segment.Bytes-uploaded.Bytes > maxPartBytes:
		return nil, nil
	}
	entries, err := storage.ExcerptOf(w.source.open(i), f.Size, uploaded.Bytes, previous.End)
	if errors.Is(err, storage.ErrCorrupt) {
		// The entries do not continue the previous backup. If the reason is damage, the full upload reports it.
		return nil, nil
	}
	return &segmentIncrement{uploadedParts: parts, newEntries: entries}, err
}
