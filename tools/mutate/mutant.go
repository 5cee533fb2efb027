package main

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"slices"
	"strings"
)

// mutant is one small change of the code that a test should notice.
type mutant struct {
	// id is a hash of the file's name, the function and the change. It does not depend on the line, so that a sample
	// stays nearly the same while the code around it changes.
	id     string
	file   string
	line   int
	change string // for example "negate: n > 0"
	edits  []edit // insert the change into the source, in a form that can be activated at run time
}

// edit replaces the bytes of a file from start to end with text.
type edit struct {
	start, end int
	text       string
	order      int // orders insertions at the same position, so that the brackets they add nest correctly
}

// offByOne maps each comparison to the one that differs from it only if both sides are equal.
var offByOne = map[token.Token]token.Token{
	token.LSS: token.LEQ,
	token.LEQ: token.LSS,
	token.GTR: token.GEQ,
	token.GEQ: token.GTR,
}

// finder walks the syntax tree of one Go file, and collects the mutants (small deliberate changes) that it allows.
type finder struct {
	file     *token.File
	source   []byte
	function string
	repeats  map[string]int // how often each change has occurred in each function
	mutants  []mutant
}

// findMutants returns all mutants of the functions in a Go file.
func findMutants(name string, source []byte) ([]mutant, error) {
	files := token.NewFileSet()
	tree, err := parser.ParseFile(files, name, source, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	f := finder{file: files.File(tree.Pos()), source: source, repeats: map[string]int{}}
	for _, declaration := range tree.Decls {
		if function, ok := declaration.(*ast.FuncDecl); ok {
			f.function = function.Name.Name
			ast.Inspect(function, f.visit)
		}
	}
	return f.mutants, nil
}

// visit is the callback for ast.Inspect. It adds the mutants of node, and reports whether to visit its children.
func (f *finder) visit(node ast.Node) bool {
	switch n := node.(type) {
	case *ast.GenDecl:
		return n.Tok != token.CONST // mutants are activated at run time, so constants cannot have any
	case *ast.ExprStmt:
		return !isIgnored(n)
	case *ast.IfStmt:
		return f.visitIf(n)
	case *ast.ForStmt:
		if n.Cond != nil {
			f.negate(n.Cond)
		}
	case *ast.SwitchStmt:
		if n.Tag != nil {
			break // the cases are values, not conditions
		}
		for _, clause := range n.Body.List {
			for _, condition := range clause.(*ast.CaseClause).List {
				f.negate(condition)
			}
		}
	case *ast.BinaryExpr:
		f.moveBound(n)
	case *ast.BlockStmt:
		f.dropEach(n.List)
	case *ast.CommClause:
		f.dropEach(n.Body)
	case *ast.CaseClause:
		// Skip a case that exists only to inject a bug in test builds.
		if slices.ContainsFunc(n.List, needsPlantedBug) {
			return false
		}
		f.dropEach(n.Body)
	}
	return true
}

// visitIf adds the mutants of an if statement, and reports whether to visit its children. It skips a branch that is
// empty, that only logs or counts, or that belongs to a bug which test builds inject on purpose.
func (f *finder) visitIf(n *ast.IfStmt) bool {
	body := n.Body.List
	if needsPlantedBug(n.Cond) || len(body) == 0 || len(body) == 1 && isIgnored(body[0]) {
		if n.Else != nil {
			ast.Inspect(n.Else, f.visit)
		}
		return false
	}
	f.negate(n.Cond)
	// Only an early return can be dropped, because a function does not compile without its last one.
	if last, ok := body[len(body)-1].(*ast.ReturnStmt); ok && n.Else == nil {
		f.drop(last)
	}
	return true
}

// negate adds a mutant that inverts a condition. It rewrites x to mutantActive(id) != (x), which equals x unless the
// mutant is active.
func (f *finder) negate(condition ast.Expr) {
	f.add("negate", condition, "mutantActive(%q) != (", ")")
}

// moveBound adds an off-by-one mutant, such as <= instead of <, if n is an ordering comparison.
// It rewrites a < b to mutantCompare(id, a, "<", b), which chooses the operator at run time.
func (f *finder) moveBound(n *ast.BinaryExpr) {
	moved, ok := offByOne[n.Op]
	if !ok {
		return
	}
	m := f.add("use "+moved.String(), n, "mutantCompare(%q, ", ")")
	at := f.file.Offset(n.OpPos)
	m.edits = append(m.edits, edit{start: at, end: at + len(n.Op.String()), text: fmt.Sprintf(", %q,", n.Op)})
}

// drop adds a mutant that skips a statement.
func (f *finder) drop(statement ast.Stmt) {
	f.add("drop", statement, "if !mutantActive(%q) { ", " }")
}

// dropEach adds a mutant that skips the statement, for each of the simple statements in a block. It leaves out those
// that the code may need in order to compile, such as declarations and panics.
func (f *finder) dropEach(statements []ast.Stmt) {
	for _, statement := range statements {
		optional := false
		switch s := statement.(type) {
		case *ast.IncDecStmt, *ast.SendStmt, *ast.DeferStmt, *ast.GoStmt:
			optional = true
		case *ast.AssignStmt:
			optional = s.Tok != token.DEFINE
		case *ast.BranchStmt:
			optional = s.Tok == token.BREAK || s.Tok == token.CONTINUE
		case *ast.ExprStmt:
			optional = callee(s.X) != "panic" && !isIgnored(s)
		}
		if optional {
			f.drop(statement)
		}
	}
}

// add records a mutant that wraps the source of n in a prefix and a suffix, such as "if !mutantActive(%q) { " and " }".
// The %q in prefixFormat receives the mutant's ID.
func (f *finder) add(kind string, n ast.Node, prefixFormat, suffix string) *mutant {
	start, end := f.file.Offset(n.Pos()), f.file.Offset(n.End())
	firstLine, _, _ := strings.Cut(string(f.source[start:end]), "\n")
	change := kind + ": " + firstLine
	// Count identical changes within the function, so that each gets its own ID.
	f.repeats[f.function+change]++
	id := hash(f.file.Name(), f.function, change, f.repeats[f.function+change])
	// An outer node is added before the nodes in it, so its bracket opens first and closes last.
	order := len(f.mutants) + 1
	edits := []edit{{start, start, fmt.Sprintf(prefixFormat, id), order}, {end, end, suffix, -order}}
	f.mutants = append(f.mutants, mutant{
		id:     id,
		file:   f.file.Name(),
		line:   f.file.Line(n.Pos()),
		change: change,
		edits:  edits,
	})
	return &f.mutants[len(f.mutants)-1]
}

// isIgnored reports whether a statement is not worth mutating, because it only logs at the debug or info level, or
// tells the simulator that a rare branch was reached.
func isIgnored(statement ast.Stmt) bool {
	s, ok := statement.(*ast.ExprStmt)
	if !ok {
		return false
	}
	name := callee(s.X)
	return name == "planted.Rare" || strings.HasSuffix(name, ".Debug") || strings.HasSuffix(name, ".Info")
}

// needsPlantedBug reports whether a condition can be true only if planted.Bug is, which switches on a deliberate bug in
// test builds. Such code never runs in production, so it is not mutated.
func needsPlantedBug(condition ast.Expr) bool {
	if and, ok := condition.(*ast.BinaryExpr); ok && and.Op == token.LAND {
		return needsPlantedBug(and.X) || needsPlantedBug(and.Y)
	}
	return callee(condition) == "planted.Bug"
}

// callee returns the function that an expression calls, as it is written, or "" if the expression is not a call.
func callee(e ast.Expr) string {
	if call, ok := e.(*ast.CallExpr); ok {
		return types.ExprString(call.Fun)
	}
	return ""
}

// hash returns a hash of the printed values, as ten hex digits.
func hash(values ...any) string {
	return fmt.Sprintf("%.5x", sha256.Sum256(fmt.Appendln(nil, values...)))
}

// sample returns up to n mutants at random, in their original order. It picks those with the lowest hashes of seed and
// ID, so that adding or removing one mutant changes at most one member of the sample.
func sample(mutants []mutant, n int, seed uint64) []mutant {
	if n >= len(mutants) {
		return mutants
	}
	hashes := map[string]string{}
	for _, m := range mutants {
		hashes[m.id] = hash(seed, m.id)
	}
	cutoff := slices.Sorted(maps.Values(hashes))[n]
	return slices.DeleteFunc(slices.Clone(mutants), func(m mutant) bool { return hashes[m.id] >= cutoff })
}

// applyEdits returns the source with the edits. No edit adds a line, so stack traces keep their line numbers.
func applyEdits(source []byte, edits []edit) []byte {
	slices.SortFunc(edits, func(a, b edit) int { return cmp.Or(a.start-b.start, a.order-b.order) })
	var result []byte
	copied := 0
	for _, e := range edits {
		result = append(result, source[copied:e.start]...)
		result = append(result, e.text...)
		copied = e.end
	}
	return append(result, source[copied:]...)
}

// switchSource is a file, without its package clause, that is added to each mutated package. ZUE_MUTANT selects the
// active mutant. If ZUE_MUTANTS_REACHED names a directory, each mutant that would have changed the run creates a file
// there.
const switchSource = `
import (
	"cmp"
	"os"
	"sync"
)

var (
	mutantID       = os.Getenv("ZUE_MUTANT")
	mutantDir      = os.Getenv("ZUE_MUTANTS_REACHED")
	mutantsReached sync.Map
)

func mutantActive(id string) bool {
	if mutantDir == "" {
		return id == mutantID
	}
	if _, known := mutantsReached.Load(id); !known {
		mutantsReached.Store(id, true)
		if err := os.WriteFile(mutantDir+"/"+id, nil, 0o600); err != nil {
			panic(err)
		}
	}
	return false
}

func mutantCompare[T cmp.Ordered](id string, a T, operator string, b T) bool {
	switch {
	case a == b:
		return mutantActive(id) != (operator == "<=" || operator == ">=")
	case operator[0] == '<':
		return a < b
	}
	return a > b
}
`
