package jsonschema

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	lib "github.com/santhosh-tekuri/jsonschema/v6"
	"github.com/santhosh-tekuri/jsonschema/v6/kind"
)

// maxValidationSteps limits the validation of a record. A step is roughly 100 ns, or 16 bytes of error values.
const maxValidationSteps = 4_000_000

// budget limits work by counting, so that the outcome does not depend on the machine.
type budget struct{ left int }

// spend reports whether the budget had that many steps left.
func (b *budget) spend(steps int) bool {
	b.left -= steps
	return !b.exhausted()
}

func (b *budget) exhausted() bool { return b.left < 0 }

func validate(root *node, value any) (err error) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case backtrackingError:
			err = cause
		default:
			panic(cause)
		}
	}()
	e := estimate{budget: budget{maxValidationSteps}, path: make([]string, 0, 4)}
	e.visit(root, value, 0)
	if e.err != nil {
		return e.err
	}
	if e.exhausted() {
		return errors.New("validating the record against this schema would take too many steps")
	}
	return explain("#", root.source.Validate(value))
}

// estimate visits each pair of a subschema and a value that the library may visit, as if no branch could be skipped.
type estimate struct {
	budget
	path []string
	// tracking says that unevaluatedProperties or unevaluatedItems applies to the current value, for which the library
	// copies the value's keys in each subschema.
	tracking    bool
	backtracked time.Duration // the time of the matches that could not be estimated
	err         error
}

func (e *estimate) refuse(reason string) {
	if !e.exhausted() {
		e.err = fmt.Errorf("#%s: cannot be validated, because %s", pointer(e.path...), reason)
		e.left = -1
	}
}

// visit charges for one node. chain is the number of enclosing nodes for the same value, which the library searches.
func (e *estimate) visit(n *node, value any, chain int) {
	if n == nil || !e.spend(1) {
		return
	}
	switch n.op {
	case opDynamic:
		e.refuse("a $dynamicRef or $recursiveRef has several possible targets")
		return
	case opUnevaluated:
		e.keywords(n, value)
		return
	case opKeywords:
		e.keywords(n, value)
	case opAll:
		e.spend(e.errorSteps() + chain/16)
		e.tracking = e.tracking || len(n.parts) > 0 && isOp(opUnevaluated)(n.parts[len(n.parts)-1])
		if e.tracking {
			object, _ := value.(map[string]any)
			items, _ := value.([]any)
			e.spend(3 * len(items))
			for name := range object {
				e.spend(4 + len(name)/256)
			}
		}
	default:
		e.spend(e.errorSteps())
	}
	for _, part := range n.parts {
		e.visit(part, value, chain+1)
		if n.op == opAll && isOp(opKeywords)(part) && part.types&typeOf(value) == 0 {
			return // the library stops at a wrong type
		}
	}
}

// errorSteps is the cost of one error of the library, which has a copy of the path.
func (e *estimate) errorSteps() int { return 10 + len(e.path) }

func (e *estimate) enter(n *node, name string, value any) {
	if n == nil {
		return
	}
	tracking := e.tracking
	e.tracking = false
	e.path = append(e.path, name)
	e.visit(n, value, 0)
	e.path = e.path[:len(e.path)-1]
	e.tracking = tracking
}

func (e *estimate) keywords(n *node, value any) {
	types := typeOf(value)
	if n.types&types == 0 {
		return
	}
	if n.enum != nil || n.unique {
		e.spend(e.errorSteps() + len(valueKey(value)))
	}
	for i := range limits {
		if limits[i].types == types && limits[i].of(n.source) != nil {
			e.spend(e.errorSteps())
		}
	}
	switch value := value.(type) {
	case json.Number:
		_, digits, scale := splitNumber(string(value))
		e.spend(4 + (len(digits)+max(scale, -scale))/2)
		if divisor := n.source.MultipleOf; divisor != nil {
			e.spend(e.errorSteps() + arithmeticSteps(divisor))
		}
	case string:
		e.spend(len(value) / 32)
		if n.pattern != nil {
			e.pattern(n.pattern, value)
		}
	case []any:
		for i := 0; i < len(value) && e.spend(1); i++ {
			name := strconv.Itoa(i)
			e.enter(n.item(i), name, value[i])
			e.enter(n.contains, name, value[i])
		}
	case map[string]any:
		e.object(n, value)
	}
}

func (e *estimate) object(n *node, object map[string]any) {
	e.spend(n.steps - len(n.properties) + len(n.required))
	for _, names := range n.dependentRequired {
		e.spend(e.errorSteps() + len(names))
	}
	for _, name := range sortedKeys(object) {
		if !e.spend(4 + len(name)/64) {
			return
		}
		if n.propertyNames != nil { // making the name a value allocates
			e.enter(n.propertyNames, name, name)
		}
		property, covered := n.properties[name]
		e.enter(property, name, object[name])
		for _, p := range n.patterns {
			if e.pattern(p.pattern, name) && e.spend(p.steps(name)) && p.MatchString(name) {
				covered = true
				e.enter(p.schema, name, object[name])
			}
		}
		if !covered {
			e.enter(n.additional, name, object[name])
		}
	}
}

// pattern charges for one match, and reports whether it may take place.
func (e *estimate) pattern(p *pattern, text string) bool {
	switch {
	case p.compiled != nil:
	case p.backtracking == nil:
		e.refuse(fmt.Sprintf("the pattern %.200q is too large, or is not an expression of ECMAScript", p.text))
	case !e.exhausted():
		began := time.Now()
		p.MatchString(text) // only to learn how long the library will need
		e.backtracked += time.Since(began)
		if e.backtracked > maxBacktrackingTime {
			panic(backtrackingError{p.text})
		}
	}
	return e.spend(p.steps(text))
}

// takeOver replaces the library's checks of enum, const and uniqueItems, which can take quadratic time. It also makes
// format an annotation in all drafts.
func (k *keywords) takeOver(s *lib.Schema) {
	s.Format = nil
	s.Enum = nil
	s.Const = nil
	s.UniqueItems = false
	if k.enum != nil || k.unique {
		values := &valueCheck{keywords: k}
		for _, key := range sortedKeys(k.enum) {
			values.mismatch.Want = append(values.mismatch.Want, k.enum[key])
		}
		s.Extensions = append(s.Extensions, values)
	}
}

type valueCheck struct {
	*keywords
	mismatch kind.Enum
}

// Validate implements [lib.SchemaExt].
func (v *valueCheck) Validate(context *lib.ValidatorContext, value any) {
	if v.enum != nil {
		if _, ok := v.enum[valueKey(value)]; !ok {
			context.AddError(&v.mismatch)
		}
	}
	if items, ok := value.([]any); ok && v.unique {
		positions := map[string]int{}
		for i, item := range items {
			key := valueKey(item)
			if first, ok := positions[key]; ok {
				context.AddError(&kind.UniqueItems{Duplicates: [2]int{first, i}})
				return
			}
			positions[key] = i
		}
	}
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

// mainCause picks the error that is deepest in the value. In a union, that is usually the branch that was meant.
func mainCause(tree *lib.ValidationError) *lib.ValidationError {
	switch tree.ErrorKind.(type) {
	case *kind.PropertyNames, *kind.Contains, *kind.MinContains:
		return tree
	}
	rank := func(err *lib.ValidationError) int {
		if _, wrongType := err.ErrorKind.(*kind.Type); wrongType {
			return 2 * len(err.InstanceLocation)
		}
		return 2*len(err.InstanceLocation) + 1
	}
	best := tree
	for i, cause := range tree.Causes {
		cause = mainCause(cause)
		if i == 0 || cmp.Or(rank(best)-rank(cause), slices.Compare(cause.InstanceLocation, best.InstanceLocation)) < 0 {
			best = cause
		}
	}
	return best
}
