package jsonschema

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	lib "github.com/santhosh-tekuri/jsonschema/v6"
	"github.com/santhosh-tekuri/jsonschema/v6/kind"

	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// maxValidationSteps limits the validation of a record. A step is at most about 100 ns.
const maxValidationSteps = 4_000_000

// budget limits work by counting, so that the outcome does not depend on the machine.
type budget struct{ left int }

// spend reports whether the budget had that many steps left.
func (b *budget) spend(steps int) bool {
	b.left -= steps
	return !b.exhausted()
}

func (b *budget) exhausted() bool { return b.left < 0 }

// mismatch says where a value does not match, and why. It is the library's type, so that records and schemas get the
// same messages.
type mismatch = lib.ValidationError

// notInEnum postpones sorting the values of an enum until they are needed for a message.
type notInEnum struct {
	kind.Enum
	values map[string]any
}

func validate(root *node, record *jsonscan.Value) error {
	c := validation{budget: budget{maxValidationSteps}, path: make([]string, 0, 4)}
	found := c.visit(root, record, nil)
	switch {
	case c.err != nil:
		return c.err
	case c.exhausted():
		return errors.New("validating the record against this schema would take too many steps")
	case found == nil:
		return nil
	}
	if enum, ok := found.ErrorKind.(*notInEnum); ok {
		for _, key := range sortedKeys(enum.values) {
			enum.Want = append(enum.Want, enum.values[key])
		}
	}
	return explain("#", found)
}

// validation checks one record. Once its budget is exhausted, the results of its methods mean nothing.
type validation struct {
	budget
	path        []string
	backtracked time.Duration // the time of the matches whose steps cannot be counted
	err         error         // why the record can be neither accepted nor refused
}

func (c *validation) giveUp(err error) {
	if !c.exhausted() {
		c.err = err
		c.left = -1
	}
}

func (c *validation) cannotValidate(reason string) {
	c.giveUp(fmt.Errorf("#%s: cannot be validated, because %s", pointer(c.path...), reason))
}

// mismatch returns a mismatch at the current value, or nil if reason is nil.
func (c *validation) mismatch(reason lib.ErrorKind) *mismatch {
	if reason == nil {
		return nil
	}
	return &mismatch{InstanceLocation: slices.Clone(c.path), ErrorKind: reason}
}

// visit returns the likeliest cause if v does not match n. If unevaluatedProperties or unevaluatedItems applies to v,
// visit sets evaluated[i] for each of v.Items that n evaluates. Otherwise evaluated is nil.
func (c *validation) visit(n *node, v *jsonscan.Value, evaluated []bool) *mismatch {
	if n == nil || !c.spend(6+len(c.path)/2) { // a mismatch has a copy of the path
		return nil
	}
	switch n.op {
	case opAll:
		return c.all(n, v, evaluated)
	case opKeywords:
		return c.keywords(n, v, evaluated)
	case opAny, opOne:
		return c.union(n, v, evaluated)
	case opNone:
		if c.visit(n.parts[0], v, nil) == nil {
			return c.mismatch(&kind.Not{})
		}
	case opIf:
		if c.visit(n.parts[0], v, evaluated) == nil {
			return c.visit(n.parts[1], v, evaluated)
		}
		return c.visit(n.parts[2], v, evaluated)
	case opUnevaluated:
		return c.unevaluated(n, v, evaluated)
	case opDynamic:
		c.cannotValidate("a $dynamicRef or $recursiveRef has several possible targets")
	}
	return nil
}

// enter visits the item or member at position i of parent, and marks it as evaluated unless n is nil.
func (c *validation) enter(n *node, parent *jsonscan.Value, i int, evaluated []bool) *mismatch {
	if n == nil {
		return nil
	}
	if evaluated != nil {
		evaluated[i] = true
	}
	name := parent.Items[i].Key
	if parent.Kind == '[' {
		name = strconv.Itoa(i)
	}
	c.path = append(c.path, name)
	found := c.visit(n, parent.Items[i], nil)
	c.path = c.path[:len(c.path)-1]
	return found
}

// all checks a subschema. What it evaluates counts for the enclosing subschema only if it matches.
func (c *validation) all(n *node, v *jsonscan.Value, outer []bool) (found *mismatch) {
	if v.Kind == '0' {
		c.spend(len(v.Text) / 16) // an exponent can have any number of leading zeros
	}
	var evaluated []bool
	if outer != nil || len(n.parts) > 0 && isOp(opUnevaluated)(n.parts[len(n.parts)-1]) {
		c.spend(3 * len(v.Items))
		evaluated = make([]bool, len(v.Items))
	}
	for _, part := range n.parts {
		if isOp(opKeywords)(part) && !hasType(v, part.types) {
			return c.wrongType(part, v)
		}
		found = likelier(found, c.visit(part, v, evaluated))
	}
	if found == nil {
		for i := range outer {
			outer[i] = outer[i] || evaluated[i]
		}
	}
	return found
}

func (c *validation) union(n *node, v *jsonscan.Value, evaluated []bool) (found *mismatch) {
	first := -1 // the branch that matches
	for i, part := range n.parts {
		switch branch := c.visit(part, v, evaluated); {
		case branch != nil:
			found = likelier(found, branch)
		case n.op == opAny && evaluated == nil:
			return nil
		case n.op == opOne && first >= 0:
			return c.mismatch(&kind.OneOf{Subschemas: []int{first, i}})
		default:
			first = i
		}
	}
	if first >= 0 {
		return nil
	}
	return found
}

func (c *validation) unevaluated(n *node, v *jsonscan.Value, evaluated []bool) (found *mismatch) {
	rest := n.rest
	if v.Kind == '{' {
		rest = n.additional
	}
	for i := range v.Items {
		if !evaluated[i] {
			found = likelier(found, c.enter(rest, v, i, evaluated))
		}
	}
	return found
}

var jsonTypes = [...]struct {
	set  typeSet
	name string
}{
	'n': {typeNull, "null"}, 't': {typeBoolean, "boolean"}, 'f': {typeBoolean, "boolean"}, '0': {typeNumber, "number"},
	'"': {typeString, "string"}, '[': {typeArray, "array"}, '{': {typeObject, "object"},
}

func hasType(v *jsonscan.Value, types typeSet) bool {
	if v.Kind == '0' && types&typeNumber == typeInteger {
		number, _ := jsonscan.ParseNumber(v.Text)
		return number.Exponent >= 0
	}
	return types&jsonTypes[v.Kind].set != 0
}

func (c *validation) wrongType(n *node, v *jsonscan.Value) *mismatch {
	if n.types == 0 {
		return c.mismatch(&kind.FalseSchema{})
	}
	return c.mismatch(&kind.Type{Got: jsonTypes[v.Kind].name, Want: n.source.Types.ToStrings()})
}

// explain reduces the library's tree of errors to one line, whose path begins with root.
func explain(root string, err error) error {
	tree, ok := errors.AsType[*lib.ValidationError](err)
	if !ok {
		return err
	}
	cause := mainCause(tree)
	reason := "is not allowed"
	if unknown, ok := cause.ErrorKind.(*kind.AdditionalProperties); ok {
		slices.Sort(unknown.Properties)
	}
	if _, isFalse := cause.ErrorKind.(*kind.FalseSchema); !isFalse {
		withoutPath := lib.ValidationError{ErrorKind: cause.ErrorKind}
		reason = strings.TrimPrefix(withoutPath.Error(), "at '': ")
	}
	return fmt.Errorf("%s%s: %.500s", root, pointer(cause.InstanceLocation...), reason)
}

// mainCause picks the likeliest of the errors in a tree.
func mainCause(tree *lib.ValidationError) *lib.ValidationError {
	switch tree.ErrorKind.(type) {
	case *kind.PropertyNames, *kind.Contains, *kind.MinContains:
		return tree
	}
	var best *mismatch
	for _, cause := range tree.Causes {
		best = likelier(best, mainCause(cause))
	}
	return cmp.Or(best, tree)
}

// likelier picks the mismatch that is deeper in the value. In a union, that is usually the branch that was meant.
// Either may be nil.
func likelier(a, b *mismatch) *mismatch {
	if a == nil || b == nil {
		return cmp.Or(a, b)
	}
	rank := func(m *mismatch) int {
		if _, wrongType := m.ErrorKind.(*kind.Type); wrongType {
			return 2 * len(m.InstanceLocation)
		}
		return 2*len(m.InstanceLocation) + 1
	}
	if cmp.Or(rank(a)-rank(b), slices.Compare(b.InstanceLocation, a.InstanceLocation)) < 0 {
		return b
	}
	return a
}
