// Package compatibility tests that this version of Zue can use the files that each release has left in testdata.
// docs/internals/compatibility.md has the design.
package compatibility

import (
	"archive/tar"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// The files of a fixture, besides its scripts.
const (
	archiveFile  = "files.tar.zst" // data directories, buckets and backups
	manifestFile = "manifest.json"
)

// manifest says how the files of a fixture are used. It is part of the fixture, so that this test needs no code for any
// particular release, and a later change of the generator cannot weaken what an earlier release expects.
type manifest struct {
	Scenarios []scenario   `json:"scenarios"`
	Libraries []libraryLog `json:"library_logs"`
}

// scenario starts servers on a fresh copy of a fixture's files. In commands and flags, $DIR is the path of that copy.
type scenario struct {
	Name string `json:"name"`
	// Commands are arguments of zue-server, such as "restore". They run before the nodes start, and must succeed.
	Commands []string `json:"commands,omitempty"`
	// Nodes are the data directories of nodes 1, 2, and so on.
	Nodes []string `json:"nodes"`
	// Identities has a part of "cluster" in the status of each node, unless the scenario forms a new cluster.
	Identities []object `json:"identities,omitempty"`
	Flags      string   `json:"flags"`
	Login      string   `json:"login,omitempty"`
	// Reads are scripts that change nothing, and run on each node. Writes run after them, on node 1.
	Reads  []string `json:"reads"`
	Writes []string `json:"writes,omitempty"`
}

// libraryLog is a directory that package storage has written, and the file with its expected contents.
type libraryLog struct {
	Dir      string `json:"dir"`
	Contents string `json:"contents"`
}

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

func TestFixtures(t *testing.T) {
	versions, err := os.ReadDir("testdata")
	require.NoError(t, err)
	require.NotEmpty(t, versions)
	for _, version := range versions {
		t.Run(version.Name(), func(t *testing.T) {
			t.Parallel()
			checkFixture(t, filepath.Join("testdata", version.Name()))
		})
	}
}

// checkFixture runs everything that the manifest of a fixture lists, in parallel subtests.
func checkFixture(t *testing.T, fixture string) {
	m := load[manifest](t, fixture, manifestFile)
	require.NotEmpty(t, m.Scenarios)
	for _, s := range m.Scenarios {
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			s.check(t, fixture)
		})
	}
	for _, l := range m.Libraries {
		t.Run(l.Dir, func(t *testing.T) {
			t.Parallel()
			l.check(t, fixture)
		})
	}
}

// load decodes a JSON file of a fixture.
func load[T any](t testing.TB, fixture, name string) (value T) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(fixture, name))
	require.NoError(t, err)
	convert(t, json.RawMessage(text), &value)
	return value
}

func (s scenario) check(t *testing.T, fixture string) {
	dir := unpack(t, fixture)
	for _, command := range s.Commands {
		harness.Command(t, harness.Server, expand(command, dir)...)
	}
	var nodes []*harness.Node
	for i, name := range s.Nodes {
		n := harness.NewNode(t, i+1, expand(s.Flags, dir)...)
		n.Dir = filepath.Join(dir, name)
		nodes = append(nodes, n)
	}
	start(t, nodes...)

	leader := session{t, nodes[0].Address(), s.Login}
	for _, n := range nodes {
		for _, script := range s.Reads {
			for _, st := range load[[]step](t, fixture, script) {
				// Only the leader serves Kafka's requests about groups and transactions.
				if n == nodes[0] || !st.isKafka() {
					session{t, n.Address(), s.Login}.check(script, st)
				}
			}
		}
	}
	for _, script := range s.Writes {
		for _, st := range load[[]step](t, fixture, script) {
			leader.check(script, st)
		}
	}
	// A node that takes its files for damaged gets the records from the others, and so passes all checks above. But it
	// counts its repairs, and takes a new identity if it gives up its log.
	for i, n := range nodes {
		status := session{t, n.Address(), s.Login}.run(step{Request: "GET /v1/node/status"})
		require.NotContains(t, status["cluster"], "repaired")
		require.NotContains(t, status["cluster"], "damaged")
		if s.Identities != nil {
			require.NoError(t, matchJSON(t, s.Identities[i], status["cluster"]))
		}
	}
}

// expand splits arguments at spaces, and replaces $DIR in them.
func expand(arguments, dir string) []string {
	fields := strings.Fields(arguments)
	for i := range fields {
		fields[i] = strings.ReplaceAll(fields[i], "$DIR", dir)
	}
	return fields
}

// start starts a single server or the nodes of a cluster, and waits until they are ready. Node 1 leads
// afterwards. The election timeout is long, so that a busy machine does not move the leadership during a script.
func start(t testing.TB, nodes ...*harness.Node) {
	t.Helper()
	var addresses []string
	for _, n := range nodes {
		addresses = append(addresses, n.Address())
	}
	for _, n := range nodes {
		if len(nodes) > 1 {
			n.Configure(harness.ClusterConf(addresses...) + "election_timeout 4000\ntimeout 60000\n")
		}
		n.Start()
	}
	for _, n := range nodes {
		harness.Eventually(t, "a ready node", func() error {
			select {
			case <-n.Done:
				require.FailNow(t, "the node has exited", "%s", n.Log)
			default:
			}
			return get("http://" + n.Address() + "/readyz")
		})
	}
	if len(nodes) == 1 {
		return
	}
	harness.Eventually(t, "node 1 to lead", func() error {
		secret := nodes[0].Flags[slices.Index(nodes[0].Flags, "--cluster-secret-file")+1]
		transfer := harness.ClientArgs("cluster transfer", strings.Join(addresses, ","), "1", "--key-file", secret)
		if result := harness.RunClient(t, nil, transfer...); result.Code != 0 {
			return errors.New(result.Stderr)
		}
		return nil
	})
}

// get returns an error unless a URL responds with a success.
func get(url string) error {
	response, err := http.Get(url)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

// unpack extracts the archive of a fixture into a new directory. It keeps the times of modification, because they are
// the times of upload in a bucket that is a directory.
func unpack(t testing.TB, fixture string) string {
	t.Helper()
	f, err := os.Open(filepath.Join(fixture, archiveFile))
	require.NoError(t, err)
	defer f.Close()
	decompressed, err := zstd.NewReader(f)
	require.NoError(t, err)
	defer decompressed.Close()
	dir := t.TempDir()
	archive := tar.NewReader(decompressed)
	for {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return dir
		}
		require.NoError(t, err)
		path := filepath.Join(dir, header.Name)
		if header.Typeflag == tar.TypeDir {
			require.NoError(t, os.Mkdir(path, header.FileInfo().Mode()))
			continue
		}
		data, err := io.ReadAll(archive)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(path, data, header.FileInfo().Mode()))
		require.NoError(t, os.Chtimes(path, header.ModTime, header.ModTime))
	}
}

// check opens the log with package storage, compares its contents, and appends to it.
func (l libraryLog) check(t *testing.T, fixture string) {
	log, err := storage.Open(filepath.Join(unpack(t, fixture), l.Dir), storage.Options{})
	require.NoError(t, err)
	defer log.Close()
	got := object{"state": string(log.State().Data), "records": readRecords(t, log), "controls": readControls(t, log)}
	require.NoError(t, matchJSON(t, load[object](t, fixture, l.Contents), got))
	_, err = log.Verify(t.Context(), func(damage *storage.CorruptionError) { t.Error(damage) })
	require.NoError(t, err)

	end := log.EndOffset()
	offset, err := log.Append(storage.Record{Value: []byte("from a later version")})
	require.NoError(t, err)
	require.Equal(t, end, offset)
}

// readRecords returns the records of a log, as describe shows them.
func readRecords(t *testing.T, log *storage.Log) list {
	records := list{}
	for offset := log.FirstOffset(); offset < log.EndOffset(); offset++ {
		r, _, err := log.ReadInto(offset, nil)
		require.NoError(t, err)
		records = append(records, describe(r))
	}
	return records
}

// readControls returns the bodies of the control entries of a log.
func readControls(t *testing.T, log *storage.Log) list {
	bodies := list{}
	for index := log.Origin().Index + 1; index <= log.LastPosition().Index; index++ {
		e, lease, err := log.ReadEntry(index)
		require.NoError(t, err)
		if e.Kind == storage.KindControl {
			bodies = append(bodies, string(e.Body))
		}
		lease.Release()
	}
	return bodies
}

// describe returns a record, which must consist of text, in the form of the HTTP API.
func describe(r storage.Record) object {
	text := func(b []byte) any {
		if b == nil {
			return nil
		}
		return string(b)
	}
	described := object{
		"offset":    r.Offset,
		"timestamp": time.UnixMilli(r.Timestamp).UTC().Format("2006-01-02T15:04:05.000Z"),
		"key":       text(r.Key),
		"value":     text(r.Value),
	}
	var headers list
	for _, h := range r.Headers {
		headers = append(headers, object{"key": text(h.Key), "value": text(h.Value)})
	}
	if headers != nil {
		described["headers"] = headers
	}
	return described
}
