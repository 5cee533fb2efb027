//go:build upgrade

package compatibility

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// fileKinds has a pattern for the path of each kind of file that a fixture must have. A file that matches none of them
// is of a new kind, which must be added here.
var fileKinds = []string{
	`/\d{20}\.log$`, `\.index$`, `\.partitions$`, `\.summary$`, `/cut-.*\.saved$`, `/state$`, `/\.?lock$`,
	`/admin\.key$`, `/login-required$`, `/bucket-checked$`, `/peers-seen$`, `/secret$`, `\.tar$`,
	`/writer/.*/promoted$`, `/cluster-\w+/log/`, `/head/`, `/base/`, `/segments/`, `/bucket/log/`, `/tier/`, `/writer/`,
	`/direct/`, `/keeps-backups-longer$`,
}

// temporaryFile matches the files that a killed server may or may not leave behind.
var temporaryFile = regexp.MustCompile(`\.tmp$|\.part$|\.unfinished-|/check/`)

// recordKinds has the beginning of the key of each kind of record in the internal topics.
var recordKinds = []string{
	"\x00\x01", "\x00\x02", "gm", "gp", "gt", "gs", "qp", "qs", "tx", "to", // __consumer_offsets
	"header", "user\t", "acl\t", "quota\t", // __zue_users
	"schema/", "version/", "settings/", "ids", // __zue_schemas
}

// otherKinds has the variants of segments, entries and batches that kindsIn recognizes.
var otherKinds = []string{
	"cleaned segment", "gap row", "batch with gaps", "empty batch", "control batch", "transactional batch", "stub",
}

// controlKind names a type of control entry.
func controlKind(controlType byte) string { return fmt.Sprintf("control entry %#02x", controlType) }

// missingKinds returns the kinds of files, entries and records that Zue can write, but that are not in dir.
func missingKinds(t *testing.T, dir string) (missing []string) {
	wanted := slices.Concat(fileKinds, recordKinds, otherKinds)
	for _, codec := range codecs() {
		wanted = append(wanted, codec.String())
	}
	for i := range math.MaxUint8 {
		if kind := storage.Kind(i + 1); !strings.ContainsAny(kind.String(), "0123456789") { // it has a name
			wanted = append(wanted, "entry of kind "+kind.String())
		}
		if isWritten(byte(i + 1)) {
			wanted = append(wanted, controlKind(byte(i+1)))
		}
	}
	found := kindsIn(t, dir)
	return slices.DeleteFunc(wanted, func(kind string) bool { return found[kind] })
}

// isWritten reports whether this version of Zue can write a type of control entry. It asks the catalog, so that a new
// type is wanted as soon as it is defined.
func isWritten(controlType byte) bool {
	const confChangeV1 = 0x02
	if controlType == confChangeV1 { // Zue proposes only raftpb.ConfChangeV2
		return false
	}
	entry := storage.NewEntry(1, 1, storage.KindControl, []byte{controlType})
	return !errors.Is(catalog.New(1, catalog.DefaultPolicy).Add(&entry, 0), catalog.ErrNewerFormat)
}

// kindsIn returns the kinds of files, entries and records in dir and its subdirectories.
func kindsIn(t *testing.T, dir string) map[string]bool {
	found := map[string]bool{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || temporaryFile.MatchString(path) {
			return err
		}
		kind := slices.IndexFunc(fileKinds, func(pattern string) bool {
			return regexp.MustCompile(pattern).MatchString(path)
		})
		if kind < 0 {
			t.Errorf("%s is a new kind of file", path)
			return nil
		}
		found[fileKinds[kind]] = true
		switch {
		case strings.HasSuffix(path, ".log"):
			noteSegment(t, found, path)
		case strings.Contains(path, "/bucket/log/"):
			noteSegment(t, found, extractArchivedSegment(t, path))
		}
		return nil
	}))
	return found
}

// extractArchivedSegment copies the segment in an object of the bucket to a file, and returns its path. The bucket has
// all entries, including those that the nodes have removed.
func extractArchivedSegment(t *testing.T, object string) string {
	const checksumBytes = 9
	data, err := os.ReadFile(object)
	require.NoError(t, err)
	data = data[:len(data)-checksumBytes]
	segment, err := storage.DescribeSegment(strings.NewReader(string(data)), int64(len(data)))
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), fmt.Sprintf("%020d.log", segment.StartLogPos.Index+1))
	require.NoError(t, os.WriteFile(path, data, 0o600))
	return path
}

// noteSegment adds the kinds in a segment file to found.
func noteSegment(t *testing.T, found map[string]bool, path string) {
	require.NoError(t, inspect.WalkSegment(vfs.OS{}, path, inspect.Options{}, func(item inspect.Item) error {
		switch item := item.(type) {
		case *inspect.SegmentItem:
			found["cleaned segment"] = found["cleaned segment"] || item.Cleaned
		case *inspect.EntryItem:
			e := &item.Entry
			found["entry of kind "+e.Kind.String()] = true
			if e.Kind == storage.KindControl {
				found[controlKind(e.Body[0])] = true
			}
			for row, body := range e.Batches() {
				if row.IsGap() {
					found["gap row"] = true
				} else if e.Kind == storage.KindBatches {
					noteBatch(t, found, row, body)
				}
			}
		}
		return nil
	}))
}

// noteBatch adds the kinds in a server's batch to found.
func noteBatch(t *testing.T, found map[string]bool, row batch.Row, body []byte) {
	if batch.IsStub(body) {
		found["stub"] = true
		return
	}
	reader, err := batch.Open(body, 0, math.MaxInt32)
	require.NoError(t, err)
	header := reader.Header()
	for kind, applies := range map[string]bool{
		batch.CodecOf(body).String(): true,
		"batch with gaps":            header.Count > 0 && uint32(header.Count) < row.Count,
		"empty batch":                header.Count == 0,
		"control batch":              batch.Control(body),
		"transactional batch":        header.Transactional(),
	} {
		found[kind] = found[kind] || applies
	}
	for {
		var r batch.Record
		more, err := reader.Next(&r)
		require.NoError(t, err)
		if !more {
			return
		}
		for _, prefix := range recordKinds {
			found[prefix] = found[prefix] || r.Value != nil && strings.HasPrefix(string(r.Key), prefix)
		}
	}
}
