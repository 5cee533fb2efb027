// Package layers checks the rules of ARCHITECTURE.md on the source. It needs the whole tree, so "go test" runs it, and Bazel does not.
package layers

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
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
	module    = "github.com/zue-log/zue/"
	layers    = "server/internal/"
	maxFields = 20
)

// allowed has what each layer may import of this repository. A name without a slash is a layer. A name that ends in a slash
// stands for a module or directory with all its packages.
var allowed = map[string]string{
	"fault":       "net/wire",
	"argument":    "fault internal/recordtext",
	"limit":       "fault",
	"auth":        "fault net/ replication/ storage/ internal/",
	"assignor":    "",
	"share":       "fault limit assignor replication/statelog storage/batch",
	"groups":      "fault limit assignor share replication/statelog storage/batch",
	"txn":         "fault limit groups replication/catalog replication/statelog storage/batch",
	"cluster":     "fault auth net/ replication/ storage/",
	"conn":        "fault limit auth net/ storage/batch",
	"broker":      "fault limit argument auth cluster internal/health net/ replication/ storage/",
	"coordinator": "fault limit auth assignor broker groups share txn net/api net/wire replication/ storage/batch",
	"native":      "fault limit auth broker conn coordinator net/api net/wire storage/batch",
	"kafka":       "fault limit auth assignor broker conn coordinator groups share txn net/scram net/api net/wire storage/batch",
	"web":         "fault limit argument auth broker conn coordinator share net/api net/wire storage/batch internal/",
	"local":       "server replication/conf replication/core", // not a layer: it runs several members
}

// eachFile parses the Go files in a directory and below it, without tests. It passes visit the file's package, such as "net/wire".
func eachFile(t *testing.T, dir string, visit func(pkg string, f *ast.File, at func(ast.Node) token.Position)) {
	const root = "../../"
	files, count := token.NewFileSet(), 0
	require.NoError(t, filepath.WalkDir(root+dir, func(name string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return err
		}
		f, err := parser.ParseFile(files, name, nil, 0)
		if err == nil {
			visit(path.Dir(strings.TrimPrefix(name, root)), f, func(n ast.Node) token.Position { return files.Position(n.Pos()) })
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

func TestImportsOfLayers(t *testing.T) {
	eachFile(t, layers, func(pkg string, f *ast.File, at func(ast.Node) token.Position) {
		rules, known := allowed[strings.TrimPrefix(pkg, layers)]
		assert.True(t, known, "%s has no rules", pkg)
		rules += " internal/units" // it only formats numbers for messages
		for _, name := range importsOf(f) {
			permits := func(rule string) bool {
				return name == rule || name == layers+rule || strings.HasSuffix(rule, "/") && strings.HasPrefix(name+"/", rule)
			}
			assert.True(t, slices.ContainsFunc(strings.Fields(rules), permits), "%s: must not import %s", at(f).Filename, name)
		}
	})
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

func TestSizeOfStructs(t *testing.T) {
	eachFile(t, "server", func(_ string, f *ast.File, at func(ast.Node) token.Position) {
		for n := range ast.Preorder(f) {
			if s, ok := n.(*ast.StructType); ok {
				assert.LessOrEqual(t, s.Fields.NumFields(), maxFields, "%s: too many fields", at(s))
			}
		}
	})
}

// An if begins only with the statement whose result it tests.
func TestIfHidesNoAssignment(t *testing.T) {
	eachFile(t, "server", func(_ string, f *ast.File, at func(ast.Node) token.Position) {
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
