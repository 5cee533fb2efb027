// Package release checks that another module can use Zue's modules when they are tagged. It is a module of its own, so
// that users of Zue do not depend on golang.org/x/mod. It needs git and the whole tree, so Bazel does not run it.
package release

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/mod/modfile"
	"golang.org/x/mod/module"
	"golang.org/x/mod/zip"
)

const (
	root       = "../.."
	rootModule = "github.com/zue-log/zue"
	examples   = "testdata"
)

// read returns a file of the repository.
func read(t *testing.T, name string) string {
	b, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	return string(b)
}

// run returns the output of a command.
func run(t *testing.T, dir string, env []string, args ...string) string {
	var stderr bytes.Buffer
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir, cmd.Env, cmd.Stderr = dir, append(os.Environ(), env...), &stderr
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s%s", cmd, out, &stderr)
	return string(out)
}

// versions returns the version of each module by its directory: that of the server for the root, and for the libraries
// the ones that the go.mod files require.
func versions(t *testing.T) map[string]string {
	server := regexp.MustCompile(`Version = "(.*)"`).FindStringSubmatch(read(t, "server/version.go"))
	all := map[string]string{".": "v" + server[1]}
	for dirs := []string{"."}; len(dirs) > 0; dirs = dirs[1:] {
		f, err := modfile.Parse("go.mod", []byte(read(t, dirs[0]+"/go.mod")), nil)
		require.NoError(t, err)
		for _, r := range f.Require {
			dir, own := strings.CutPrefix(r.Mod.Path, rootModule+"/")
			if own && all[dir] == "" {
				all[dir], dirs = r.Mod.Version, append(dirs, dir)
			} else if own {
				require.Equal(t, all[dir], r.Mod.Version, "%s/go.mod requires another version of %s", dirs[0], dir)
			}
		}
	}
	return all
}

// file is a file of the repository, with its path in a module.
type file struct{ dir, path string }

func (f file) Path() string                 { return f.path }
func (f file) Lstat() (fs.FileInfo, error)  { return os.Lstat(filepath.Join(f.dir, f.path)) }
func (f file) Open() (io.ReadCloser, error) { return os.Open(filepath.Join(f.dir, f.path)) }

// publish adds the module in dir to a proxy. The module has the files that git tracks, as they are in the work tree.
func publish(t *testing.T, proxy, dir, version string) {
	var files []zip.File
	for name := range strings.SplitSeq(strings.TrimSuffix(run(t, filepath.Join(root, dir), nil, "git", "-c", "safe.directory=*", "ls-files", "-z"), "\x00"), "\x00") {
		files = append(files, file{filepath.Join(root, dir), name})
	}
	m := module.Version{Path: path.Join(rootModule, dir), Version: version}
	var archive bytes.Buffer
	require.NoError(t, zip.Create(&archive, m, files), "it checks names and sizes, and leaves out other modules")

	serve(t, proxy, m, read(t, dir+"/go.mod"), archive.String())
}

// publishAvro adds the Avro library that an example imports to a proxy, in the version that tests/kafka requires. Zue's
// own modules do not require that library, so "go get" asks for its latest version. This machine's cache cannot answer
// that reliably, because it has only the files that earlier commands happened to need.
func publishAvro(t *testing.T, proxy string) {
	var downloaded struct{ Path, Version, GoMod, Zip string }
	out := run(t, filepath.Join(root, "tests/kafka"), []string{"GOWORK=off"}, "go", "mod", "download", "-json", "github.com/twmb/avro")
	require.NoError(t, json.Unmarshal([]byte(out), &downloaded))
	goMod, err := os.ReadFile(downloaded.GoMod)
	require.NoError(t, err)
	archive, err := os.ReadFile(downloaded.Zip)
	require.NoError(t, err)
	serve(t, proxy, module.Version{Path: downloaded.Path, Version: downloaded.Version}, string(goMod), string(archive))
}

// serve writes the files with which a proxy offers m as the only version of its module.
func serve(t *testing.T, proxy string, m module.Version, goMod, archive string) {
	to := filepath.Join(proxy, m.Path, "@v")
	require.NoError(t, os.MkdirAll(to, 0o755))
	for name, content := range map[string]string{
		"list":              m.Version + "\n",
		m.Version + ".info": fmt.Sprintf(`{"Version": %q}`, m.Version),
		m.Version + ".mod":  goMod,
		m.Version + ".zip":  archive,
	} {
		require.NoError(t, os.WriteFile(filepath.Join(to, name), []byte(content), 0o644))
	}
}

// A new module runs the examples of docs/start/testing.md. It gets Zue from a proxy with the tagged modules, and Zue's
// dependencies from this machine's cache, so it uses no network. Its own cache is thrown away.
func TestAnotherModule(t *testing.T) {
	proxy, user := t.TempDir(), t.TempDir()
	for dir, version := range versions(t) {
		publish(t, proxy, dir, version)
	}
	publishAvro(t, proxy)
	run(t, root, []string{"GOWORK=off"}, "go", "mod", "download") // fills the cache on a new machine
	downloads := filepath.Join(strings.TrimSpace(run(t, root, nil, "go", "env", "GOMODCACHE")), "cache", "download")
	env := []string{
		"GOPROXY=file://" + proxy + ",file://" + downloads, "GOMODCACHE=" + t.TempDir(), "GOSUMDB=off", "GONOPROXY=none", "GOWORK=off",
		"GOFLAGS=-modcacherw -trimpath -buildvcs=false", // with -trimpath, later runs can use the build cache
		"CGO_ENABLED=0", "GOTOOLCHAIN=local",
	}
	require.NoError(t, os.CopyFS(user, os.DirFS(examples)))
	run(t, user, env, "go", "mod", "init", "example.com/shop")
	for _, command := range []string{"go get " + rootModule + "/server/zuetest", "go get -t ."} {
		require.Contains(t, read(t, "docs/start/testing.md"), command)
		run(t, user, env, strings.Fields(command)...)
	}
	out := run(t, user, env, "go", "test", "-v")
	require.Contains(t, out, "--- PASS: TestOrderSurvivesACrash")
	require.Contains(t, out, "--- PASS: TestAvroOrder")
}

func TestDocsShowTheExample(t *testing.T) {
	for _, name := range []string{"orders_test.go", "avro_test.go"} {
		example := read(t, path.Join("tests/release", examples, name))
		require.Contains(t, read(t, "docs/start/testing.md"), "```go\n"+example+"```\n")
	}
}

func TestDocsNameTheTags(t *testing.T) {
	for dir, version := range versions(t) {
		require.Contains(t, read(t, "docs/contributing.md"), "`"+path.Join(dir, version)+"`")
	}
}
