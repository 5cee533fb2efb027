package offline

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/program"
)

// startWithRecords starts a server with three records.
func startWithRecords(t *testing.T) running {
	s := startIn(t, t.TempDir(), "")
	for range 3 {
		_, err := s.Append(t.Context(), nil, []byte("value"))
		require.NoError(t, err)
	}
	return s
}

func TestVerify(t *testing.T) {
	dir := t.TempDir()
	newest, archive := startWithRecords(t).backUp(dir)
	verify := func(code int, args ...string) (stdout, stderr string) {
		t.Helper()
		var out, errs bytes.Buffer
		require.Equal(t, code, run(t.Context(), append([]string{"verify"}, args...), &out, &errs), "%s", &errs)
		return out.String(), errs.String()
	}
	for _, given := range []string{dir, "file://" + dir, newest, archive} {
		text, _ := verify(0, given)
		require.Contains(t, text, given+" is complete and undamaged")
		require.Contains(t, text, "default  1           3")
		text, _ = verify(0, given, "--json")
		var c backupContents
		require.NoError(t, json.Unmarshal([]byte(text), &c))
		require.Equal(t, []backupTopic{{"default", 1, 3}}, c.Topics)
		require.EqualValues(t, 3, c.EndOffset)
		require.Len(t, c.Cluster, 16)
		require.Positive(t, c.Bytes)
	}

	b, err := os.ReadFile(archive)
	require.NoError(t, err)
	b[bytes.Index(b, []byte("ZUESEGM"))+100] ^= 1
	require.NoError(t, os.WriteFile(archive, b, 0o600))
	for path, want := range map[string]string{
		archive: "the log is damaged", filepath.Join(dir, "missing"): "no such file", t.TempDir(): "incomplete",
	} {
		_, stderr := verify(program.ExitFailed, path)
		require.Contains(t, stderr, want)
	}
	require.Contains(t, refused(t, "verify"), "missing: <backup>")
	require.Contains(t, refused(t, "verify", "a", "b"), "too many arguments")
}

func TestRestoreFromDirectory(t *testing.T) {
	dir := t.TempDir()
	s := startWithRecords(t)
	first, _ := s.backUp(dir)
	_, err := s.Append(t.Context(), nil, []byte("value"))
	require.NoError(t, err)
	second, _ := s.backUp(dir)
	for from, base := range map[string]string{
		dir: second, "file://" + dir + "/": second, first: first, "file://" + first: first,
	} {
		require.Contains(t, succeeds(t, "restore", from, t.TempDir()), "Using base backup "+filepath.Base(base))
		require.Regexp(t, `^{"data_dir":"[^"]+","changed":true,"cluster":"\w{16}","node":1,"end_offset":2}\n$`,
			succeeds(t, "restore", from, t.TempDir(), "--until", "2", "--json"))
	}

	bothFail := func(want string, from string) {
		t.Helper()
		for _, args := range [][]string{{"verify", from}, {"restore", from, t.TempDir()}} {
			require.Contains(t, fails(t, args...), want)
		}
	}
	bothFail("there is no backup in "+dir+"/other", "file://"+dir+"/other")
	bothFail("there is no backup 000009-20270115T080000.000Z", dir+"/base/000009-20270115T080000.000Z")
	segments, err := filepath.Glob(dir + "/segments/*/*")
	require.NoError(t, err)
	require.Len(t, segments, 2)
	good, err := os.ReadFile(segments[1])
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(segments[1], bytes.Replace(good, []byte("value"), []byte("other"), 1), 0o600))
	bothFail("an object is damaged: segments/"+filepath.Base(second), dir)
	require.NoError(t, os.Remove(segments[1]))
	bothFail("an object is missing: segments/"+filepath.Base(second), dir)
	succeeds(t, "verify", first)
	require.Contains(t, succeeds(t, "restore", first, t.TempDir(), "--json"), `"warnings":["an object is missing: `)

	third, _ := s.backUp(dir)
	require.Contains(t, fails(t, "verify", dir, "--json"), `"problems":["an object is missing: `)
	succeeds(t, "verify", third)
	require.NoError(t, os.Remove(second)) // as the guide says
	succeeds(t, "verify", dir)
}

// Two copies of a data directory have uploaded to one prefix before either has noticed the other.
func TestTwoHistoriesInOnePrefix(t *testing.T) {
	t.Parallel()
	dir, prefix := t.TempDir(), t.TempDir()
	s := startIn(t, dir, prefix)
	s.upload("common")
	s.stop()
	clone, common, merged := copyOf(t, dir), copyOf(t, prefix), t.TempDir()
	for dir, values := range map[string][]string{dir: {"original"}, clone: {"clone", "clone"}} {
		require.NoError(t, os.RemoveAll(prefix))
		require.NoError(t, os.CopyFS(prefix, os.DirFS(common)))
		s := startIn(t, dir, prefix)
		for _, value := range values {
			s.upload(value)
		}
		s.stop()
		for _, path := range filesWith(t, prefix+"/log/*/*", "") {
			require.NoError(t, os.Rename(path, filepath.Join(merged, filepath.Base(path))))
		}
	}
	archived, err := filepath.Glob(prefix + "/log/*")
	require.NoError(t, err)
	require.NoError(t, os.CopyFS(archived[0], os.DirFS(merged)))

	text := fails(t, "restore", prefix, t.TempDir())
	require.Contains(t, fails(t, "verify", prefix), "2 diverging histories")
	histories := regexp.MustCompile(`history (\w{16}) ends at global offset (\d)`).FindAllStringSubmatch(text, -1)
	require.Len(t, histories, 2, text)
	require.ElementsMatch(t, []string{"2", "3"}, []string{histories[0][2], histories[1][2]})
	for _, history := range histories {
		succeeds(t, "verify", prefix, "--history", history[1])
		require.Contains(t, succeeds(t, "restore", prefix, t.TempDir(), "--history", history[1]),
			"before global offset "+history[2])
	}
}
