package layers

import (
	"go/ast"
	"go/scanner"
	"go/token"
	"go/types"
	"path"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// The units of a quantity.
const (
	methods         = "methods"
	fields          = "fields"
	linesOfCode     = "lines"
	plantedSwitches = "planted-switches"
)

// quantity is something that has a limit, such as the methods of "replication/core.Core", or the lines of "product".
type quantity struct{ unit, of string }

var (
	productLines    = quantity{linesOfCode, "product"}
	productSwitches = quantity{plantedSwitches, "product"}
)

// isProduct reports whether a package belongs to what users run or import, as opposed to tests, tools and examples.
func isProduct(pkg string) bool {
	product := []string{"client/...", "internal/...", "net/...", "replication/...", "server/...", "storage/..."}
	return matches(product, pkg) && !matches([]string{"server/sim/...", "server/internal/servertest"}, pkg)
}

// measure returns the size of the product, and of each type.
func measure(sources []source) map[quantity]int {
	sizes := map[quantity]int{productLines: 0, productSwitches: 0}
	index := typeIndex{declared: map[string][]typeExpr{}, methods: map[string][]string{}}
	for i := range sources {
		s := &sources[i]
		index.addTypes(s)
		if isProduct(s.pkg) {
			sizes[productLines] += countLines(s.text)
			sizes[productSwitches] += countSwitches(s.File)
		}
	}
	for i := range sources {
		index.addMethods(&sources[i])
	}
	for name, variants := range index.declared {
		for _, typ := range variants {
			if typ.isAlias && index.resolve(typ) != "" {
				continue // the other type is measured
			}
			c := members{index: &index, methods: map[string]bool{}, visiting: map[string]bool{name: true}}
			c.addMethodsOf(name)
			c.add(typ)
			sizes[quantity{fields, name}] = max(sizes[quantity{fields, name}], c.fields)
			sizes[quantity{methods, name}] = max(sizes[quantity{methods, name}], len(c.methods))
		}
	}
	return sizes
}

// countLines returns the number of lines that have more than spaces and comments.
func countLines(text []byte) int {
	file := token.NewFileSet().AddFile("", -1, len(text))
	var s scanner.Scanner
	s.Init(file, text, nil, 0)
	lines := map[int]bool{}
	for {
		position, kind, literal := s.Scan()
		if kind == token.EOF {
			return len(lines)
		}
		if kind == token.SEMICOLON {
			continue // an implicit one can follow a comment of several lines
		}
		for i := range strings.Count(literal, "\n") + 1 {
			lines[file.Line(position)+i] = true
		}
	}
}

// countSwitches returns the number of places that ask whether a planted bug is on. Package storage has its own function
// for that.
func countSwitches(f *ast.File) (count int) {
	for n := range ast.Preorder(f) {
		if call, ok := n.(*ast.CallExpr); ok {
			if name := types.ExprString(call.Fun); name == "planted.Bug" || name == "planted" {
				count++
			}
		}
	}
	return count
}

// typeExpr is a type as it is written in some place.
type typeExpr struct {
	expr    ast.Expr
	source  *source
	scope   string // the name of the enclosing top-level declaration, such as "net/wire.Decode"
	isAlias bool
}

// typeIndex has all types by their full names, such as "net/wire.Error". A type inside another declaration has that
// declaration's name as a prefix, and one without a name is called "struct" or "interface".
type typeIndex struct {
	declared map[string][]typeExpr // a name can have several declarations, for example one for each build tag
	methods  map[string][]string
}

func (x *typeIndex) addTypes(s *source) {
	for _, decl := range s.Decls {
		switch decl := decl.(type) {
		case *ast.FuncDecl:
			x.addNested(s, s.pkg+"."+decl.Name.Name, decl)
		case *ast.GenDecl:
			for _, spec := range decl.Specs {
				switch spec := spec.(type) {
				case *ast.TypeSpec:
					x.addNested(s, s.pkg+"."+spec.Name.Name, spec)
				case *ast.ValueSpec:
					x.addNested(s, s.pkg+"."+spec.Names[0].Name, spec)
				}
			}
		}
	}
}

// addNested adds the types in root, the top-level declaration with the name scope.
func (x *typeIndex) addNested(s *source, scope string, root ast.Node) {
	named := map[ast.Expr]bool{}
	for n := range ast.Preorder(root) {
		switch n := n.(type) {
		case *ast.TypeSpec:
			name := scope
			if n != root {
				name += "." + n.Name.Name
			}
			named[n.Type] = true
			x.declared[name] = append(x.declared[name], typeExpr{n.Type, s, scope, n.Assign.IsValid()})
		case *ast.StructType, *ast.InterfaceType:
			name := scope + ".interface"
			if _, isStruct := n.(*ast.StructType); isStruct {
				name = scope + ".struct"
			}
			if expr := n.(ast.Expr); !named[expr] {
				x.declared[name] = append(x.declared[name], typeExpr{expr: expr, source: s, scope: scope})
			}
		}
	}
}

// addMethods must follow addTypes for all files, because a receiver can be an alias.
func (x *typeIndex) addMethods(s *source) {
	for _, decl := range s.Decls {
		if f, ok := decl.(*ast.FuncDecl); ok && f.Recv != nil {
			receiver := x.resolve(typeExpr{expr: f.Recv.List[0].Type, source: s, scope: s.pkg})
			x.methods[receiver] = append(x.methods[receiver], f.Name.Name)
		}
	}
}

// resolve returns the full name of the type that typ names or points to, or "" if the tree does not declare it.
func (x *typeIndex) resolve(typ typeExpr) string {
	written, _, _ := strings.Cut(strings.TrimPrefix(types.ExprString(typ.expr), "*"), "[")
	candidates := []string{typ.scope + "." + written, typ.source.pkg + "." + written}
	if qualifier, name, isImported := strings.Cut(written, "."); isImported {
		candidates = []string{importedAs(typ.source.File, qualifier) + "." + name}
	}
	for _, name := range candidates {
		variants := x.declared[name]
		if len(variants) == 0 {
			continue
		}
		if variants[0].isAlias {
			if target := x.resolve(variants[0]); target != "" {
				return target
			}
		}
		return name
	}
	return ""
}

// importedAs returns the package of this repository that a file knows under a name, or "".
func importedAs(f *ast.File, name string) string {
	for _, spec := range f.Imports {
		full, _ := strconv.Unquote(spec.Path.Value) // the parser has checked it
		local := path.Base(full)
		if spec.Name != nil {
			local = spec.Name.Name
		}
		if pkg, isOwn := strings.CutPrefix(full, module); isOwn && local == name {
			return pkg
		}
	}
	return ""
}

// members counts what a type has, including all that it gets by embedding, because a reader of the code must know that
// too. An embedded type from outside the repository counts as one field, since none of our code can hide in it.
type members struct {
	index    *typeIndex
	fields   int
	methods  map[string]bool // by name, so that a method that overrides another counts once
	visiting map[string]bool // a type can embed a pointer to itself
}

func (c *members) addMethodsOf(name string) {
	for _, method := range c.index.methods[name] {
		c.methods[method] = true
	}
}

// add adds the members of typ, but not the methods that are declared for its name: "type A B" does not inherit those.
func (c *members) add(typ typeExpr) {
	var list *ast.FieldList
	switch e := typ.expr.(type) {
	case *ast.StructType:
		list = e.Fields
		c.fields += list.NumFields()
	case *ast.InterfaceType:
		list = e.Methods
	default:
		if name := c.index.resolve(typ); name != "" && !c.visiting[name] {
			c.visiting[name] = true
			c.addLargest(c.index.declared[name])
			delete(c.visiting, name)
		}
		return
	}
	_, isInterface := typ.expr.(*ast.InterfaceType)
	for _, field := range list.List {
		if field.Names == nil {
			embedded := typeExpr{expr: field.Type, source: typ.source, scope: typ.scope}
			c.addMethodsOf(c.index.resolve(embedded))
			c.add(embedded)
		} else if isInterface {
			c.methods[field.Names[0].Name] = true
		}
	}
}

// addLargest adds the methods of all variants of a type, but only the fields of the one that has the most.
func (c *members) addLargest(variants []typeExpr) {
	before, most := c.fields, c.fields
	for _, typ := range variants {
		c.fields = before
		c.add(typ)
		most = max(most, c.fields)
	}
	c.fields = most
}

// measureFiles measures a tree whose files have these texts after their package clauses.
func measureFiles(t *testing.T, texts map[string]string) map[quantity]int {
	tree := fstest.MapFS{}
	for name, text := range texts {
		tree[name] = &fstest.MapFile{Data: []byte("package p\n" + text)}
	}
	sources, err := parseTree(tree)
	require.NoError(t, err)
	return measure(sources)
}

func TestMeasureTypes(t *testing.T) {
	const inner = `
		type Inner struct{ a, b int }
		func (Inner) M() {}
		func (*Inner) N() {}`
	for name, c := range map[string]struct {
		text, typ       string
		fields, methods int
	}{
		"plain":           {``, "Inner", 2, 2},
		"named field":     {`type T struct{ i Inner }`, "T", 1, 0},
		"embedded":        {`type T struct{ Inner; c int }; func (T) O() {}`, "T", 4, 3},
		"two levels":      {`type T struct{ *U }; type U struct{ *Inner }`, "T", 4, 2},
		"overridden":      {`type T struct{ Inner }; func (T) M() {}`, "T", 3, 2},
		"other package":   {`import "` + module + `net/q"; type T struct{ q.Inner }`, "T", 3, 2},
		"renamed import":  {`import r "` + module + `net/q"; type T struct{ *r.Inner }`, "T", 3, 2},
		"foreign package": {`import "example.com/q"; type T struct{ q.Inner }`, "T", 1, 0},
		"generic":         {`type T struct{ G[int] }; type G[E any] struct{ e E }; func (G[E]) M() {}`, "T", 2, 1},
		"embedded alias":  {`type T struct{ A }; type A = Inner`, "T", 3, 2},
		"alias receiver":  {`type A = Inner; func (A) O() {}`, "Inner", 2, 3},
		"defined type":    {`type T Inner; func (T) O() {}`, "T", 2, 1},
		"cycle":           {`type T struct{ *U }; type U struct{ *T }; func (U) M() {}`, "T", 2, 1},
		"interface":       {`type T interface{ I; B() }; type I interface{ A() }`, "T", 0, 2},
		"embedded iface":  {`type T struct{ I }; type I interface{ A(); B() }`, "T", 1, 2},
		"local":           {`func f() { type U struct{ Inner }; type T struct{ U } }`, "f.T", 4, 2},
		"unnamed":         {`var v = []struct{ Inner }{}`, "v.struct", 3, 2},
		"nested":          {`type T struct{ n struct{ a, b, c int } }`, "T.struct", 3, 0},
	} {
		sizes := measureFiles(t, map[string]string{"p/t.go": c.text, "p/inner.go": inner, "net/q/inner.go": inner})
		assert.Equal(t, c.fields, sizes[quantity{fields, "p." + c.typ}], "fields: %s", name)
		assert.Equal(t, c.methods, sizes[quantity{methods, "p." + c.typ}], "methods: %s", name)
	}
}

func TestMeasureTypeWithBuildTags(t *testing.T) {
	sizes := measureFiles(t, map[string]string{
		"p/t.go":        `type T struct{ file }`,
		"p/t_test.go":   `func (T) OnlyInTests() {}`,
		"p/t_darwin.go": `type file struct{ a, b int }; func (file) Sync() {}`,
		"p/t_linux.go":  `type file struct{ a int }; func (file) Sync() {}`,
	})
	assert.Equal(t, 3, sizes[quantity{fields, "p.T"}])
	assert.Equal(t, 1, sizes[quantity{methods, "p.T"}])
}

func TestMeasureProduct(t *testing.T) {
	const text = `
// A comment with planted.Bug("no").
func f() { /* a comment
	of two lines */
	if planted.Bug("a") || planted("b") { // code before a comment
		planted.Rare("not a switch")
	}

	_ = ` + "`a string\n// of two lines`" + `
}`
	sizes := measureFiles(t, map[string]string{
		"server/a.go": text, "server/a_test.go": text, "server/sim/a.go": text, "tools/a.go": text, "net/_a/a.go": text,
	})
	assert.Equal(t, 8, sizes[productLines])
	assert.Equal(t, 2, sizes[productSwitches])
}
