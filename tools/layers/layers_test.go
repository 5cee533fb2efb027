// Package layers checks the rules of ARCHITECTURE.md on the source. It needs the whole tree, so "go test" runs it, and
// Bazel does not.
package layers

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const module = "github.com/zue-log/zue/"

// readAllowed returns the patterns of imports.txt for each package, with paths that are relative to the repository.
func readAllowed(t *testing.T) map[string][]string {
	text, err := os.ReadFile("imports.txt")
	require.NoError(t, err)
	allowed := map[string][]string{}
	var dir string
	for line := range strings.Lines(string(text)) {
		names := strings.Fields(strings.Replace(line, ":", " ", 1))
		if len(names) == 0 || line[0] == '#' {
			continue
		}
		if line[0] == '[' {
			dir = strings.Trim(names[0], "[]")
			continue
		}
		for i, name := range names {
			if name[0] == '.' {
				names[i] = path.Join(dir, name)
			}
		}
		allowed[names[0]] = append(allowed[names[0]], names[1:]...)
	}
	return allowed
}

func matches(patterns []string, pkg string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		dir, below := strings.CutSuffix(pattern, "...")
		return pkg == pattern || below && strings.HasPrefix(pkg+"/", dir)
	})
}

// source is a parsed Go file.
type source struct {
	*ast.File
	pkg   string // such as "net/wire"
	text  []byte
	files *token.FileSet
}

// parseTree parses the Go files of all modules in a tree, without tests, and regardless of their build tags.
func parseTree(tree fs.FS) (sources []source, err error) {
	files := token.NewFileSet()
	err = fs.WalkDir(tree, ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && name != "." && strings.ContainsAny(entry.Name()[:1], "._") {
			return fs.SkipDir // the go command ignores these, too
		}
		if err != nil || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return err
		}
		text, err := fs.ReadFile(tree, name)
		if err != nil {
			return err
		}
		f, err := parser.ParseFile(files, name, text, parser.SkipObjectResolution)
		sources = append(sources, source{File: f, pkg: path.Dir(name), text: text, files: files})
		return err
	})
	return sources, err
}

var parseRepository = sync.OnceValues(func() ([]source, error) { return parseTree(os.DirFS("../..")) })

// eachFile visits the Go files in a directory and below it, without tests. It passes visit the file's package, such as
// "net/wire".
func eachFile(t *testing.T, dir string, visit func(pkg string, f *ast.File, at func(ast.Node) token.Position)) {
	sources, err := parseRepository()
	require.NoError(t, err)
	count := 0
	for _, s := range sources {
		if matches([]string{path.Join(dir, "...")}, s.pkg) {
			visit(s.pkg, s.File, func(n ast.Node) token.Position { return s.files.Position(n.Pos()) })
			count++
		}
	}
	require.NotZero(t, count)
}

// importsOf returns the packages of this repository that a file imports.
func importsOf(f *ast.File) (own []string) {
	for _, spec := range f.Imports {
		full, _ := strconv.Unquote(spec.Path.Value) // the parser has checked it
		if name, ok := strings.CutPrefix(full, module); ok {
			own = append(own, name)
		}
	}
	return own
}

func TestImports(t *testing.T) {
	allowed := readAllowed(t)
	seen := map[string]bool{}
	eachFile(t, "", func(pkg string, f *ast.File, at func(ast.Node) token.Position) {
		patterns, known := allowed[pkg]
		if !known && !seen[pkg] {
			t.Errorf("imports.txt has no line for %s", pkg)
		}
		seen[pkg] = true
		if !matches([]string{"net/...", "replication/...", "storage/..."}, pkg) {
			patterns = append(patterns, "internal/units", "internal/usertext")
		}
		for _, name := range importsOf(f) {
			if !matches(patterns, name) {
				t.Errorf("%s: must not import %s", at(f).Filename, name)
			}
		}
	})
	for pkg := range allowed {
		assert.True(t, seen[pkg], "imports.txt has a line for %s, which does not exist", pkg)
	}
}

// The client imports only these directories, and so do they. So it never depends on the replication or the server.
func TestImportsOfClient(t *testing.T) {
	dirs := []string{"client", "internal", "net", "storage"}
	for _, dir := range dirs {
		eachFile(t, dir, func(_ string, f *ast.File, at func(ast.Node) token.Position) {
			for _, name := range importsOf(f) {
				top, _, _ := strings.Cut(name, "/")
				assert.Contains(t, dirs, top, "%s: must not import %s", at(f).Filename, name)
			}
		})
	}
}

// An if begins only with the statement whose result it tests.
func TestIfHidesNoAssignment(t *testing.T) {
	eachFile(t, "", func(_ string, f *ast.File, at func(ast.Node) token.Position) {
		for n := range ast.Preorder(f) {
			s, ok := n.(*ast.IfStmt)
			if !ok || s.Init == nil {
				continue
			}
			assign, ok := s.Init.(*ast.AssignStmt)
			tested := func(e ast.Expr) bool { return strings.Contains(types.ExprString(s.Cond), types.ExprString(e)) }
			related := ok && (assign.Tok == token.DEFINE || len(assign.Rhs) == 1) && slices.ContainsFunc(assign.Lhs, tested)
			assert.True(t, related, "%s: put the statement on its own line", at(s))
		}
	})
}
