package filter

import (
	"strings"

	"cel.dev/cel-go/common/ast"
	"cel.dev/cel-go/common/types"
	"cel.dev/cel-go/common/types/traits"
)

// field is the variable key or value, or a member of a JSON object in it that the expression selects with a dot. The
// fields form a tree: `value.total > 100 && size(value.customer.address) > 0` has value with the children total and
// customer, and customer with the child address.
//
// If the expression only selects the children of a field, it cannot see the other members. The field then stands in
// for the map of the object, which would take longer to build than the rest of the evaluation.
type field struct {
	traits.Mapper // noMembers, which reports the missing ones
	evaluation    *evaluation
	name          string
	children      []*field
	usedWhole     bool    // the expression does more with the field than to select its children
	element       element // in the current record; without a text if the field is missing
}

var noMembers = types.NewStringInterfaceMap(types.DefaultTypeAdapter, nil)

// fieldsOf returns the tree of the fields of a variable, or nil if the expression does not use the variable.
func fieldsOf(tree *ast.AST, variable string, e *evaluation) *field {
	selections := map[int64]ast.Expr{} // by the id of their operand
	var uses []ast.Expr
	ast.PostOrderVisit(tree.Expr(), ast.NewExprVisitor(func(node ast.Expr) {
		if node.Kind() == ast.SelectKind {
			selections[node.AsSelect().Operand().ID()] = node
		}
		if strings.TrimPrefix(node.AsIdent(), ".") == variable { // in CEL, ".key" is the global variable key
			uses = append(uses, node)
		}
	}))
	if len(uses) == 0 {
		return nil
	}
	root := &field{Mapper: noMembers, evaluation: e, name: variable}
	for _, use := range uses {
		f := root
		for node := selections[use.ID()]; node != nil; node = selections[node.ID()] {
			name := node.AsSelect().FieldName()
			if f.child([]byte(name)) == nil {
				f.children = append(f.children, &field{Mapper: noMembers, evaluation: e, name: name})
			}
			f = f.child([]byte(name))
		}
		f.usedWhole = true
	}
	return root
}

// child returns the child with a name, or nil.
func (f *field) child(name []byte) *field {
	for _, c := range f.children {
		if c.name == string(name) {
			return c
		}
	}
	return nil
}

// FindStringKey is how cel-go selects a member of a map.
func (f *field) FindStringKey(name string) (any, bool) {
	c := f.child([]byte(name))
	if c == nil || c.element.text == nil {
		return nil, false
	}
	return f.evaluation.NativeToValue(&c.element), true
}

// forget removes the current record from the tree. f may be nil.
func (f *field) forget() {
	if f == nil || f.element.text == nil {
		return
	}
	f.element = element{}
	for _, c := range f.children {
		c.forget()
	}
}
