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
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	module     = "github.com/zue-log/zue/"
	maxFields  = 20
	maxMethods = 50
)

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

// eachFile parses the Go files in a directory and below it, without tests. It passes visit the file's package, such as
// "net/wire".
func eachFile(t *testing.T, dir string, visit func(pkg string, f *ast.File, at func(ast.Node) token.Position)) {
	const root = "../../"
	files, count := token.NewFileSet(), 0
	require.NoError(t, filepath.WalkDir(root+dir, func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && name != root && strings.ContainsAny(entry.Name()[:1], "._") { // the go command ignores these, too
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return err
		}
		f, err := parser.ParseFile(files, name, nil, 0)
		if err == nil {
			visit(path.Dir(strings.TrimPrefix(name, root)), f,
				func(n ast.Node) token.Position { return files.Position(n.Pos()) })
			count++
		}
		return err
	}))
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

// largeStructs has the structs that had more than maxFields when the limit was extended to the whole tree. Do not add
// any.
var largeStructs = []string{
	"client.conn", "client.Producer", "client.Tail",
	"api.Status",
	"core.Append", "core.Config", "core.Core", "core.Status",
	"replication.Node", "rebuild.Source", "sim.Stats", "sim.node",
	"inspect.dirWalk", "storage.Log", "storage.Metrics", "storage.segment",
}

func TestSizeOfStructs(t *testing.T) {
	eachFile(t, "", func(_ string, f *ast.File, at func(ast.Node) token.Position) {
		ast.Inspect(f, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.TypeSpec:
				return !slices.Contains(largeStructs, f.Name.Name+"."+n.Name.Name)
			case *ast.StructType:
				assert.LessOrEqual(t, n.Fields.NumFields(), maxFields, "%s: too many fields", at(n))
			}
			return true
		})
	})
}

// The count includes the methods of embedded types of the same package, because a reader of the code must know those
// too.
func TestNumberOfMethods(t *testing.T) {
	nameOf := func(e ast.Expr) string {
		name, _, _ := strings.Cut(strings.TrimPrefix(types.ExprString(e), "*"), "[")
		return name
	}
	for _, dir := range []string{"replication/catalog", "replication/cleaner", "replication/watermark"} {
		own, embedded := map[string]int{}, map[string][]string{}
		eachFile(t, dir, func(_ string, f *ast.File, _ func(ast.Node) token.Position) {
			for n := range ast.Preorder(f) {
				switch n := n.(type) {
				case *ast.FuncDecl:
					if n.Recv != nil {
						own[nameOf(n.Recv.List[0].Type)]++
					}
				case *ast.TypeSpec:
					for _, e := range embeddedIn(n.Type) {
						embedded[n.Name.Name] = append(embedded[n.Name.Name], nameOf(e))
					}
				}
			}
		})
		var count func(name string) int
		count = func(name string) int {
			n := own[name]
			for _, inner := range embedded[name] {
				n += count(inner)
			}
			return n
		}
		for name := range own {
			assert.LessOrEqual(t, count(name), maxMethods, "%s: %s has too many methods", dir, name)
		}
	}
}

// embeddedIn returns the embedded fields of a type, if it is a struct.
func embeddedIn(typ ast.Expr) (embedded []ast.Expr) {
	if s, ok := typ.(*ast.StructType); ok {
		for _, field := range s.Fields.List {
			if field.Names == nil {
				embedded = append(embedded, field.Type)
			}
		}
	}
	return embedded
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
