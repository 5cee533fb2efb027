//go:build upgrade

package compatibility

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
)

// writeSingleServer runs a server without users or a bucket, whose log begins differently from that of a cluster. The
// server is killed twice, and has cut a torn write from its log after the first time.
func (g *generator) writeSingleServer() {
	const reads, writes = "single-contents.json", "single-changes.json"
	n := harness.NewNode(g.t, 1, "--segment-size", "16KiB")
	n.Dir = filepath.Join(g.dir, "single")
	c := &cluster{generator: g, nodes: []*harness.Node{n}}
	c.connect("")
	c.writeSummarizedSegments(reads)
	c.writeRecords(reads, writes)
	n.Kill()
	c.tearLastWrite(n.Dir)
	start(g.t, n)
	c.writeOffsets(reads, writes)
	c.createTopic("payments", 1, nil)
	c.writeOpenTransaction("payments", 0, reads, writes)
	identities := c.identities()
	n.Kill()
	g.manifest.Scenarios = append(g.manifest.Scenarios, scenario{
		Name: "single server", Commands: []string{"verify $DIR/single"}, Nodes: []string{"single"}, Flags: keepFlags,
		Identities: identities, Reads: []string{reads}, Writes: []string{writes},
	})
}

// writeSummarizedSegments fills so many segments that the log saves a summary of them.
func (c *cluster) writeSummarizedSegments(script string) {
	const segments, textBytes = 70, 8
	for i := range segments {
		text := fmt.Sprintf("record%02d", i)
		c.append("default", 0, text+strings.Repeat(".", 12_000))
		if i%23 == 0 {
			c.expect(script, step{
				Request:  fmt.Sprintf("GET /v1/topics/default/records?offset=%d&limit=1&cut=%d", i, textBytes),
				Response: object{"records": list{object{"offset": i, "value": text}}, "remaining": segments - i - 1},
			})
		}
	}
	c.await("a summary", func() error {
		if files, _ := filepath.Glob(filepath.Join(c.nodes[0].Dir, "*.summary")); len(files) == 0 {
			return os.ErrNotExist
		}
		return nil
	})
}

// tearLastWrite puts the beginning of an entry after the end of a log, as a power failure can.
func (g *generator) tearLastWrite(dir string) {
	var end inspect.SpaceItem
	require.NoError(g.t, inspect.Walk(vfs.OS{}, dir, inspect.Options{}, func(item inspect.Item) error {
		if space, ok := item.(*inspect.SpaceItem); ok {
			end = *space
		}
		return nil
	}))
	f, err := os.OpenFile(end.Path, os.O_WRONLY, 0)
	require.NoError(g.t, err)
	_, err = f.WriteAt([]byte("a torn write"), end.From)
	require.NoError(g.t, err)
	require.NoError(g.t, f.Close())
}

// writeLibraryLogs writes two logs with package storage, which libzue wraps. The first was closed, and a server can
// take it over. The second was still open, and has control entries and a state, with which a server refuses it.
func (g *generator) writeLibraryLogs() {
	dir := filepath.Join(g.t.TempDir(), "log")
	var records list
	for _, codec := range codecs() {
		log, err := storage.Open(dir, storage.Options{Compression: codec, SegmentBytes: 16 << 10})
		require.NoError(g.t, err)
		_, err = log.Roll()
		require.NoError(g.t, err)
		first, err := log.Append(variedRecords(codec)...)
		require.NoError(g.t, err)
		require.NoError(g.t, log.Close())
		records = append(records, describeFrom(first, variedRecords(codec))...)
	}
	g.addLibraryLog("library", dir, object{"records": records, "controls": list{}, "state": ""})
	const reads, writes = "library-contents.json", "library-changes.json"
	g.expect(reads, readAll("default", 0, records...))
	g.expect(writes, appendAt("default", len(records)))
	g.manifest.Scenarios = append(g.manifest.Scenarios, scenario{
		Name: "server on library log", Nodes: []string{"library"}, Reads: []string{reads}, Writes: []string{writes},
	})

	log, err := storage.Open(dir, storage.Options{SegmentBytes: 16 << 10})
	require.NoError(g.t, err)
	defer log.Close()
	const control, state = "a control entry of the application", "the state of the application"
	// The log now begins with the records of the last codec.
	require.NoError(g.t, log.TruncatePrefix(log.LastPosition().Index))
	records = records[log.FirstOffset():]
	require.Len(g.t, records, len(variedRecords(batch.CodecNone)))
	_, err = log.AppendControl([]byte(control)).Wait()
	require.NoError(g.t, err)
	require.NoError(g.t, log.SetState(storage.State{Data: []byte(state)}))
	g.addLibraryLog("library-open", dir, object{"records": records, "controls": list{control}, "state": state})
}

// addLibraryLog copies the log in dir into the fixture. The copy of an open log is what kill -9 leaves.
func (g *generator) addLibraryLog(name, dir string, expected object) {
	require.NoError(g.t, os.CopyFS(filepath.Join(g.dir, name), os.DirFS(dir)))
	g.files[name+".json"] = expected
	g.manifest.Libraries = append(g.manifest.Libraries, libraryLog{Dir: name, Contents: name + ".json"})
}
