package docs

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	// programFile matches the sources of the programs. The libraries cannot import package units.
	programFile = regexp.MustCompile(`^(client/(zue-client|internal)|internal|server|tools/(deploy|zuedump))/.*\.go$`)
	formatVerb  = regexp.MustCompile(`%[^a-zA-Z%]*[a-zA-Z]`)
	fixedPlural = regexp.MustCompile(`^%d (?:more |running |dead )?(?:arguments|batches|changes|connections|copies|deliveries|entries|groups|jobs|` +
		`letters|lines|members|nodes|objects|offsets|partitions|places|points|receipts|records|segments|times|topics|users|voters)\b`)
	// limitName matches the constants for limits, none of which is 1.
	limitName = regexp.MustCompile(`\b[mM]ax[A-Z]`)
)

// A format such as "on %d nodes" prints "on 1 nodes". units.Count chooses the right form.
func TestPlurals(t *testing.T) {
	for _, name := range tracked(t) {
		if !programFile.MatchString(name) || strings.HasSuffix(name, "_test.go") || strings.Contains(name, "server/sim/") {
			continue
		}
		files := token.NewFileSet()
		file, err := parser.ParseFile(files, filepath.Join(root, name), nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		for node := range ast.Preorder(file) {
			if call, ok := node.(*ast.CallExpr); ok {
				for _, found := range fixedPlurals(call) {
					t.Errorf("%s:%d: %s: use units.Count", name, files.Position(call.Pos()).Line, found)
				}
			}
		}
	}
}

// fixedPlurals describes each number that a call formats in front of a plural noun.
func fixedPlurals(call *ast.CallExpr) (found []string) {
	for i, arg := range call.Args {
		format := strings.ReplaceAll(literalText(arg), "%%", "")
		operands := call.Args[i+1:]
		for n, verb := range formatVerb.FindAllStringIndex(format, len(operands)) {
			plural := fixedPlural.FindString(format[verb[0]:])
			operand := types.ExprString(operands[n])
			if plural != "" && !limitName.MatchString(operand) {
				found = append(found, plural+" with "+operand)
			}
		}
	}
	return found
}

// literalText returns the source text of a literal, or of a concatenation of literals.
func literalText(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.BasicLit:
		return e.Value
	case *ast.BinaryExpr:
		return literalText(e.X) + literalText(e.Y)
	}
	return ""
}
