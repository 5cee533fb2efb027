package jsonschema

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/zue-log/zue/internal/schema/format"
)

const (
	// maxComparisonSteps limits a comparison. A step is roughly 100 ns, or 16 bytes.
	maxComparisonSteps = 4_000_000
	// maxComparisonDepth limits the stack, which references can make deeper than the nesting of either schema.
	maxComparisonDepth = 10 * format.MaxDepth
)

// problems have paths that are relative to the subschemas that were compared, so that they can be cached.
type problems []format.Incompatibility

func problem(rule, path, reason string, args ...any) problems {
	return problems{{Type: rule, Path: path, Reason: fmt.Sprintf(reason, args...)}}
}

func (p *problems) add(more problems) {
	for _, next := range more {
		if len(*p) < format.MaxIncompatibilities && !slices.Contains(*p, next) {
			*p = append(*p, next)
		}
	}
}

// facts are conditions that a written value is known to meet. Ignoring one is always safe.
type facts []*node

func isOp(op operator) func(*node) bool {
	return func(n *node) bool { return n != nil && n.op == op }
}

func isUnion(n *node) bool { return n.op == opAny || n.op == opOne }

func (f facts) only(op operator) facts {
	return slices.DeleteFunc(slices.Clone(f), func(n *node) bool { return n.op != op })
}

func (f facts) with(more ...*node) facts { return slices.Concat(f, more) }

// collect returns the subschemas that the facts have at one position, apart from absent ones.
func (f facts) collect(subschema func(*node) *node) []*node {
	var nodes []*node
	for _, fact := range f {
		if n := subschema(fact); n != nil {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

func (f facts) types() typeSet {
	types := typeAny
	for _, fact := range f {
		if fact.op == opKeywords {
			types &= fact.types
		}
	}
	return types
}

// comparison tries to prove that each value of the writer's schema is valid for the reader's. It reports a problem
// wherever it finds no proof. Once its budget is exhausted, all methods return quickly, with meaningless results.
type comparison struct {
	budget
	depth int
	// strict is set while proving that a value does not match. There, a default cannot replace a required property.
	strict   bool
	results  map[goal]problems
	proven   []goal // in the order in which their proofs began
	equal    map[[2]*node]bool
	ids      map[*node]uint64
	combined map[string]*node
	resolved map[*node]*node
}

// goal is the claim that a set of facts implies a condition.
type goal struct {
	condition *node
	facts     string
	strict    bool
}

func newComparison() *comparison {
	return &comparison{
		budget:   budget{maxComparisonSteps},
		results:  map[goal]problems{},
		equal:    map[[2]*node]bool{},
		ids:      map[*node]uint64{},
		combined: map[string]*node{},
		resolved: map[*node]*node{},
	}
}

// under returns a copy of the problems, with a prefix for their paths.
func (c *comparison) under(prefix string, found problems) problems {
	found = slices.Clone(found)
	for i := range found {
		found[i].Path = prefix + found[i].Path
		c.spend(4 + len(found[i].Path)/16)
	}
	return found
}

func (c *comparison) key(nodes []*node) string {
	c.spend(len(nodes))
	var key []byte
	for _, n := range nodes {
		if c.ids[n] == 0 {
			c.ids[n] = uint64(len(c.ids) + 1)
		}
		key = binary.AppendUvarint(key, c.ids[n])
	}
	return string(key)
}

// combine returns the same node for the same arguments, so that a recursive schema leads back to a known goal.
func (c *comparison) combine(op operator, parts ...*node) *node {
	key := string(rune(op)) + c.key(parts)
	if c.combined[key] == nil {
		c.spend(16)
		c.combined[key] = combine(op, parts...)
	}
	return c.combined[key]
}

// flatten returns the distinct conditions that hold if all nodes match.
func (c *comparison) flatten(nodes ...*node) facts {
	var flat facts
	seen := map[*node]bool{}
	for queue := slices.Clone(nodes); len(queue) > 0 && c.spend(2); queue = queue[1:] {
		n := queue[0]
		if n == nil || seen[n] {
			continue
		}
		seen[n] = true
		switch {
		case n.op == opAll || isUnion(n) && len(n.parts) == 1:
			queue = append(queue, n.parts...)
		case n.op == opUnevaluated:
			flat = append(flat, c.resolveUnevaluated(n))
		default:
			flat = append(flat, n)
		}
	}
	return flat
}

// resolveUnevaluated expresses unevaluatedProperties and unevaluatedItems as additional properties and items. If it
// depends on the value which of them are evaluated, the result is n itself.
func (c *comparison) resolveUnevaluated(n *node) *node {
	if known := c.resolved[n]; known != nil {
		return known
	}
	c.resolved[n] = n
	k := &keywords{types: typeAny, properties: map[string]*node{}, additional: n.additional, rest: n.rest}
	for _, part := range c.flatten(n.parts...) {
		if part.op == opNone {
			continue
		}
		if part.op != opKeywords || len(part.parts) > 0 || part.contains != nil || !c.spend(8*part.steps) {
			return n
		}
		for name := range part.properties {
			k.properties[name] = anything
		}
		for _, p := range part.patterns {
			k.patterns = append(k.patterns, patternProperty{p.pattern, anything})
		}
		for len(k.tuple) < len(part.tuple) {
			k.tuple = append(k.tuple, anything)
		}
		if part.additional != nil {
			k.additional = nil
		}
		if part.rest != nil {
			k.rest = nil
		}
	}
	c.resolved[n] = seal(&node{op: opKeywords, source: n.source, keywords: k})
	return c.resolved[n]
}

// same reports whether two nodes, with all that they refer to, differ in nothing but annotations.
func (c *comparison) same(a, b *node) bool {
	if !c.spend(1) || a.label != b.label {
		return false
	}
	start := [2]*node{a, b}
	parents := map[[2]*node][2]*node{start: start}
	for queue := [][2]*node{start}; len(queue) > 0; queue = queue[1:] {
		pair := queue[0]
		x, y := pair[0], pair[1]
		equal, known := c.equal[pair]
		if equal || x == y {
			continue
		}
		if known || x == nil || y == nil || x.label != y.label || !c.spend(6+4*len(x.children)) {
			for pair != start {
				pair = parents[pair]
				c.equal[pair] = false
			}
			return false
		}
		for i := range x.children {
			next := [2]*node{x.children[i], y.children[i]}
			if _, seen := parents[next]; !seen {
				parents[next] = pair
				queue = append(queue, next)
			}
		}
	}
	for pair := range parents {
		c.equal[pair] = true
	}
	return true
}

// check proves that a value matches reader if it matches all of writer.
func (c *comparison) check(reader *node, writer ...*node) problems {
	if reader == nil || len(writer) == 1 && c.same(reader, cmp.Or(writer[0], anything)) {
		return nil
	}
	known := c.flatten(writer...)
	var found problems
	for _, condition := range c.flatten(reader) {
		found.add(c.prove(condition, known))
	}
	return found
}

// implies is like check, but does not count on defaults.
func (c *comparison) implies(known facts, condition *node) bool {
	strict := c.strict
	c.strict = true
	found := c.check(condition, known...)
	c.strict = strict
	return len(found) == 0
}

// prove caches the results for one condition. While a proof is under way, its goal counts as proven. That is an
// induction over the depth of values, because Parse ensures that a cycle of references enters a property or an item.
func (c *comparison) prove(condition *node, known facts) problems {
	if c.depth > maxComparisonDepth {
		c.left = -1
	}
	if !c.spend(1+len(known)) || known.types() == 0 {
		return nil
	}
	if slices.ContainsFunc(known, func(fact *node) bool { return c.same(condition, fact) }) {
		return nil
	}
	g := goal{condition, c.key(known), c.strict}
	if found, ok := c.results[g]; ok {
		c.spend(len(found))
		return found
	}
	c.results[g] = nil
	first := len(c.proven)
	c.proven = append(c.proven, g)
	c.depth++
	found := c.applyRule(condition, known)
	if len(found) > 0 {
		found = c.proveByCases(condition, known, found)
	}
	c.depth--
	c.spend(16 + 16*len(found))
	if len(found) > 0 {
		// All that was proven in the meantime may have relied on this goal.
		for _, dependent := range c.proven[first:] {
			delete(c.results, dependent)
		}
		c.proven = c.proven[:first]
		c.results[g] = found
	}
	return found
}

func (c *comparison) applyRule(condition *node, known facts) problems {
	switch condition.op {
	case opKeywords:
		return c.checkKeywords(condition, known.only(opKeywords))
	case opAny, opOne:
		return c.checkUnion(condition, known)
	case opIf:
		return c.checkConditional(condition, known)
	case opNone:
		if c.excludes(known, condition.parts[0]) {
			return nil
		}
		return problem("NOT_TYPE_EXTENDED", "/not", "the reader's schema may exclude values that the writer's schema allows")
	case opUnevaluated:
		return problem(format.Undecided, "", "the reader's schema has changed, and it depends on the value "+
			"to what its unevaluatedProperties or unevaluatedItems applies")
	}
	return problem(format.Undecided, "", "the reader's schema has a $dynamicRef or $recursiveRef with several targets")
}
