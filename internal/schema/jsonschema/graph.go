package jsonschema

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	lib "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/zue-log/zue/internal/schema/format"
)

// typeSet is a set of JSON types.
type typeSet uint8

const (
	typeNull typeSet = 1 << iota
	typeBoolean
	typeInteger
	typeFraction // the numbers that are not integers
	typeString
	typeArray
	typeObject
	typeNumber = typeInteger | typeFraction
	typeAny    = typeObject<<1 - 1
)

var typesByName = map[string]typeSet{
	"null": typeNull, "boolean": typeBoolean, "integer": typeInteger, "number": typeNumber,
	"string": typeString, "array": typeArray, "object": typeObject,
}

// String lists the types for a message.
func (t typeSet) String() string {
	names := slices.DeleteFunc(sortedKeys(typesByName), func(name string) bool {
		return typesByName[name]&^t != 0 || name == "integer" && t&typeFraction != 0
	})
	return cmp.Or(strings.Join(names, " or "), "no value")
}

func typeOf(value any) typeSet {
	switch value.(type) {
	case bool:
		return typeBoolean
	case json.Number:
		return typeNumber
	case string:
		return typeString
	case []any:
		return typeArray
	case map[string]any:
		return typeObject
	}
	return typeNull
}

// operator says how a node combines its parts, all of which apply to the same value as the node.
type operator uint8

const (
	opAll         operator = iota // each subschema is one, with its keywords, its $ref and its allOf as parts
	opKeywords                    // the node's keywords hold; the parts are its dependent schemas
	opAny                         // at least one part matches
	opOne                         // exactly one part matches
	opNone                        // no part matches
	opIf                          // the parts are if, then and else
	opUnevaluated                 // additional and rest apply to what the parts have not evaluated
	opDynamic                     // a reference whose target depends on the path to it
)

// node is a condition on a value. A nil node is an absent subschema, which allows everything.
type node struct {
	*keywords  // only for opKeywords and opUnevaluated
	op         operator
	hasDefault bool
	source     *lib.Schema
	parts      []*node
	// Two nodes mean the same if they have equal labels, and their children mean the same.
	label    [sha256.Size]byte
	children []*node
	steps    int // the cost of looking at all that the label and the list of children have
}

// keywords has those keywords of a subschema that the library does not have in a convenient form.
type keywords struct {
	types             typeSet
	enum              map[string]any // also for const, by valueKey; nil allows all values
	pattern           *pattern
	properties        map[string]*node
	patterns          []patternProperty
	additional        *node
	propertyNames     *node
	required          map[string]bool
	dependentRequired map[string][]string
	dependentSchemas  map[string]*node
	tuple             []*node
	rest              *node // for the items after the tuple
	contains          *node
	unique            bool
	limitSteps        int // the cost of comparing the limits, whose numbers can be long
}

type patternProperty struct {
	*pattern
	schema *node
}

// item returns the schema for a position in an array.
func (k *keywords) item(i int) *node {
	if i < len(k.tuple) {
		return k.tuple[i]
	}
	return k.rest
}

var (
	anything = combine(opAll)
	nothing  = ofType[0]
	// ofType has a node for each set of types, without other conditions.
	ofType = func() (nodes [typeAny + 1]*node) {
		source := new(lib.Schema)
		for types := range typeAny + 1 {
			nodes[types] = seal(&node{op: opKeywords, source: source, keywords: &keywords{types: types}})
		}
		return nodes
	}()
)

func combine(op operator, parts ...*node) *node {
	return seal(&node{op: op, parts: parts})
}

// seal derives the label and the children from the rest of a node, without annotations.
func seal(n *node) *node {
	n.children = n.parts
	text := fmt.Append(nil, n.op, len(n.parts))
	if n.keywords != nil {
		n.children = slices.Concat(n.parts, n.tuple, []*node{n.rest, n.contains, n.additional, n.propertyNames})
		names := sortedKeys(n.properties)
		for _, name := range names {
			n.children = append(n.children, n.properties[name])
		}
		text = fmt.Appendf(text, " %d %d %t %t %q%q%q%q%q", n.types, len(n.tuple), n.unique, n.enum == nil,
			sortedKeys(n.enum), names, sortedKeys(n.required), n.dependentRequired, sortedKeys(n.dependentSchemas))
		for _, p := range n.patterns {
			n.children = append(n.children, p.schema)
			text = appendString(text, p.text)
		}
		for _, l := range limits {
			if value := l.of(n.source); value != nil {
				text = fmt.Append(text, l.keyword, value)
				n.limitSteps += arithmeticSteps(value)
			}
		}
		if n.pattern != nil {
			text = fmt.Appendf(text, "pattern%q", n.pattern.text)
		}
		if divisor := n.source.MultipleOf; divisor != nil {
			text = fmt.Append(text, "multipleOf", divisor)
			n.limitSteps += arithmeticSteps(divisor)
		}
		least, most := containsRange(n.source)
		text = fmt.Appendf(text, " %d %x", least, most)
	}
	n.label = sha256.Sum256(text)
	n.steps = 1 + len(n.children) + len(text)/16
	return n
}

// builder converts the library's subschemas to nodes, in an order that is the same each time.
type builder struct {
	documents    *documents
	nodes        map[*lib.Schema]*node
	queue        []*node // instead of recursion, because chains of references can be long
	patterns     map[string]*pattern
	instructions budget
	backtracking budget // for the lengths of the patterns that Go cannot evaluate
	err          error
}

func buildGraph(compiled *lib.Schema, d *documents) (*node, error) {
	b := builder{
		documents:    d,
		nodes:        map[*lib.Schema]*node{},
		patterns:     map[string]*pattern{},
		instructions: budget{10_000 + min(d.size.bytes, 100_000)},
		backtracking: budget{maxBacktrackingTotal},
	}
	root := b.node(compiled)
	for i := 0; i < len(b.queue); i++ {
		n := b.queue[i]
		n.parts = b.parts(n.source)
		if b.err != nil {
			return nil, fmt.Errorf("%s: %w", displayURL(n.source.Location), b.err)
		}
		seal(n)
	}
	heights := map[*node]int{}
	for _, n := range b.queue {
		if height(n, 0, heights) > format.MaxDepth {
			return nil, fmt.Errorf("%s: $ref is circular, or leads through more than %d schemas, "+
				"without entering a property or an item", displayURL(n.source.Location), format.MaxDepth)
		}
	}
	return root, nil
}

// height returns the length of the longest chain of parts, or more than MaxDepth if that chain is too long or endless.
func height(n *node, depth int, known map[*node]int) int {
	if n == nil {
		return 0
	}
	if depth > format.MaxDepth {
		return depth
	}
	if h, ok := known[n]; ok {
		return h
	}
	known[n] = format.MaxDepth + 1 // what a cycle finds
	h := 0
	for _, part := range n.parts {
		h = max(h, 1+height(part, depth+1, known))
	}
	known[n] = h
	return h
}

// node returns the node of a subschema, which the library may also store as a bool. Its parts are filled in later.
func (b *builder) node(subschema any) *node {
	switch subschema {
	case true:
		return anything
	case false:
		return nothing
	}
	s, _ := subschema.(*lib.Schema)
	if s != nil && b.nodes[s] == nil {
		b.nodes[s] = &node{source: s, hasDefault: b.documents.hasDefault(s)}
		b.queue = append(b.queue, b.nodes[s])
	}
	return b.nodes[s]
}

func (b *builder) list(subschemas ...*lib.Schema) []*node {
	var nodes []*node
	for _, s := range subschemas {
		nodes = append(nodes, b.node(s))
	}
	return nodes
}

func (b *builder) parts(s *lib.Schema) []*node {
	if s.Bool != nil && !*s.Bool {
		return []*node{nothing}
	}
	if s.Ref != nil && s.DraftVersion < 2019 {
		return b.list(s.Ref) // these drafts ignore all keywords next to $ref
	}
	var parts []*node
	if own := b.keywords(s); own != nil {
		parts = append(parts, own)
	}
	if s.Ref != nil {
		parts = append(parts, b.node(s.Ref))
	}
	if s.RecursiveRef != nil {
		parts = append(parts, b.dynamicRef(s.RecursiveRef, "", s.RecursiveRef.RecursiveAnchor))
	}
	if ref := s.DynamicRef; ref != nil {
		parts = append(parts, b.dynamicRef(ref.Ref, ref.Anchor, ref.Anchor != ""))
	}
	parts = append(parts, b.list(s.AllOf...)...)
	if len(s.AnyOf) > 0 {
		parts = append(parts, combine(opAny, b.list(s.AnyOf...)...))
	}
	if len(s.OneOf) > 0 {
		parts = append(parts, combine(opOne, b.list(s.OneOf...)...))
	}
	if s.Not != nil {
		parts = append(parts, combine(opNone, b.node(s.Not)))
	}
	if s.If != nil {
		parts = append(parts, combine(opIf, b.list(s.If, s.Then, s.Else)...))
	}
	if s.UnevaluatedProperties != nil || s.UnevaluatedItems != nil {
		k := &keywords{types: typeAny, additional: b.node(s.UnevaluatedProperties), rest: b.node(s.UnevaluatedItems)}
		// The draft decides whether "contains" evaluates items, so it is part of the meaning.
		n := seal(&node{op: opUnevaluated, source: nothing.source, keywords: k, parts: slices.Clone(parts)})
		n.label = sha256.Sum256(fmt.Append(n.label[:], s.DraftVersion))
		parts = append(parts, n)
	}
	return parts
}

// dynamicRef converts a $dynamicRef or a $recursiveRef. Usually only one subschema has the anchor, which makes it an
// ordinary reference.
func (b *builder) dynamicRef(target *lib.Schema, anchor string, hasAnchor bool) *node {
	address, _, _ := strings.Cut(target.Location, "#")
	_, isOurs := b.documents.byURL[address] // and not a metaschema, whose anchors were not counted
	anchors := b.documents.size.anchors[anchor]
	if !hasAnchor || isOurs && anchors <= 1 {
		return b.node(target)
	}
	identity := fmt.Appendf(nil, "dynamic %q %q", target.Location, anchor)
	if anchors > 0 {
		identity = append(identity, b.documents.digest...) // any change could be to one of the possible targets
	}
	return &node{op: opDynamic, label: sha256.Sum256(identity)}
}

// keywords returns a node for the conditions that a subschema states itself, or nil if it has none.
func (b *builder) keywords(s *lib.Schema) *node {
	k := &keywords{types: typeAny, enum: enumOf(s), pattern: b.pattern(s.Pattern), unique: s.UniqueItems}
	if s.Types != nil {
		k.types = 0
		for _, name := range s.Types.ToStrings() {
			k.types |= typesByName[name]
		}
	}
	tuple, _ := s.Items.([]*lib.Schema)
	k.tuple = b.list(slices.Concat(tuple, s.PrefixItems)...)
	k.rest = cmp.Or(b.node(s.Items), b.node(s.AdditionalItems), b.node(s.Items2020))
	k.contains = b.node(s.Contains)
	b.objectKeywords(s, k)
	if s.MultipleOf != nil && s.MultipleOf.Sign() <= 0 {
		// The library does not check imports whose URL is at json-schema.org, and would divide by zero.
		b.err = fmt.Errorf("multipleOf %s: must be greater than 0", decimal(s.MultipleOf))
	}

	n := &node{op: opKeywords, source: s, keywords: k}
	for _, name := range sortedKeys(k.dependentSchemas) {
		n.parts = append(n.parts, k.dependentSchemas[name])
	}
	seal(n)
	if n.label == ofType[typeAny].label && cmp.Or(n.children...) == nil {
		return nil
	}
	return n
}

func (b *builder) objectKeywords(s *lib.Schema, k *keywords) {
	k.additional = b.node(s.AdditionalProperties)
	k.propertyNames = b.node(s.PropertyNames)
	k.required = setOf(s.Required...)
	k.properties = map[string]*node{}
	for _, name := range sortedKeys(s.Properties) {
		k.properties[name] = b.node(s.Properties[name])
	}
	byText := func(x, y lib.Regexp) int { return cmp.Compare(x.String(), y.String()) }
	for _, p := range slices.SortedFunc(maps.Keys(s.PatternProperties), byText) {
		k.patterns = append(k.patterns, patternProperty{b.pattern(p), b.node(s.PatternProperties[p])})
	}
	k.dependentRequired = map[string][]string{}
	maps.Copy(k.dependentRequired, s.DependentRequired)
	k.dependentSchemas = map[string]*node{}
	for _, name := range sortedKeys(s.DependentSchemas) {
		k.dependentSchemas[name] = b.node(s.DependentSchemas[name])
	}
	for _, name := range sortedKeys(s.Dependencies) {
		if names, ok := s.Dependencies[name].([]string); ok {
			k.dependentRequired[name] = slices.Concat(k.dependentRequired[name], names)
		} else {
			k.dependentSchemas[name] = combine(opAll, k.dependentSchemas[name], b.node(s.Dependencies[name]))
		}
	}
}

// pattern compiles one of the library's patterns in place. Equal patterns share their program.
func (b *builder) pattern(expression lib.Regexp) *pattern {
	p, ok := expression.(*pattern)
	if !ok {
		return nil
	}
	if b.patterns[p.text] == nil {
		b.patterns[p.text] = p
		b.err = cmp.Or(b.err, p.compile(&b.instructions))
		if p.compiled == nil {
			p.backtracking = compileBacktracking(p.text, &b.backtracking)
		}
	}
	*p = *b.patterns[p.text]
	return p
}

func enumOf(s *lib.Schema) map[string]any {
	var enum map[string]any
	if s.Enum != nil {
		enum = map[string]any{}
		for _, value := range s.Enum.Values {
			enum[valueKey(value)] = value
		}
	}
	if s.Const == nil {
		return enum
	}
	key := valueKey(*s.Const)
	if _, ok := enum[key]; enum != nil && !ok {
		return map[string]any{}
	}
	return map[string]any{key: *s.Const}
}
