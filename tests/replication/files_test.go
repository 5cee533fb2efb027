package replication

import (
	"bytes"
	"os"
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// files describes the data directory of a node that is not running.
type files struct {
	segments []inspect.SegmentItem
	entries  []inspect.EntryItem
	keep     uint64 // index of the first entry of the newest checkpoint
}

func (n *node) files() (f files) {
	n.t.Helper()
	require.NoError(n.t, inspect.Walk(vfs.OS{}, n.Dir, inspect.Options{}, func(i inspect.Item) error {
		switch item := i.(type) {
		case *inspect.StateItem:
			f.keep = item.KeepFromIndex
		case *inspect.SegmentItem:
			f.segments = append(f.segments, *item)
		case *inspect.EntryItem:
			e := *item
			e.Entry.Body = bytes.Clone(e.Entry.Body)
			f.entries = append(f.entries, e)
		}
		return nil
	}))
	return f
}

// flip flips bits of the byte at a position of a file.
func (n *node) flip(path string, at int64, bits byte) {
	n.t.Helper()
	b, err := os.ReadFile(path)
	require.NoError(n.t, err)
	b[at] ^= bits
	require.NoError(n.t, os.WriteFile(path, b, 0o600))
}

// flipLast flips a bit in the last occurrence of text in the node's entries.
func (n *node) flipLast(text string) {
	n.t.Helper()
	for _, e := range slices.Backward(n.files().entries) {
		if at := bytes.LastIndex(e.Entry.Body, []byte(text)); at >= 0 {
			n.flip(e.Path, e.Position+64+int64(at), 0x10)
			return
		}
	}
	n.t.Fatalf("node %d has no entry with %q", n.ID, text)
}
