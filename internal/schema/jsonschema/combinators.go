package jsonschema

import (
	"slices"
	"strconv"
)

// discriminatorDepth is how many levels of properties are searched for one that tells two objects apart.
const discriminatorDepth = 3

// proveByCases proves a condition for each branch of a writer's union, or for each of the writer's types. If there are
// no such cases, it returns the problems of the direct attempt.
func (c *comparison) proveByCases(condition *node, known facts, direct problems) problems {
	position := slices.IndexFunc(known, isUnion)
	if position < 0 {
		if isUnion(condition) && c.holdsForEachType(condition, known) {
			return nil
		}
		return direct
	}
	union := known[position]
	others := slices.Concat(known[:position], known[position+1:])
	for i := 0; i < len(union.parts) && !c.exhausted(); i++ {
		assumed := others.with(union.parts[i])
		keyword := "anyOf"
		if union.op == opOne {
			keyword = "oneOf"
			if condition.op != opKeywords { // the rules for keywords have no use for this fact, which is large
				assumed = append(assumed, c.combine(opNone, slices.Concat(union.parts[:i], union.parts[i+1:])...))
			}
		}
		found := c.prove(condition, c.flatten(assumed...))
		if len(found) == 0 {
			continue
		}
		if !isUnion(condition) {
			return found
		}
		rule := "COMBINED_TYPE_SUBSCHEMAS_CHANGED"
		if union.op == opAny && condition.op == opOne {
			rule = "COMBINED_TYPE_CHANGED"
		} else if len(condition.parts) < len(union.parts) {
			rule = "SUM_TYPE_NARROWED"
		}
		summary := problem(rule, "", "the reader's schema may refuse values of %s/%d in the writer's schema", keyword, i)
		summary.add(c.under(pointer(keyword, strconv.Itoa(i)), found))
		return summary
	}
	return nil
}

func (c *comparison) holdsForEachType(condition *node, known facts) bool {
	types := known.types()
	for _, one := range []typeSet{typeNull, typeBoolean, typeNumber, typeString, typeArray, typeObject} {
		isOnlyType := types&^one == 0
		if isOnlyType || len(c.prove(condition, known.with(ofType[one]))) > 0 {
			return false
		}
	}
	return true
}

// checkUnion looks for one branch that accepts all of the writer's values.
func (c *comparison) checkUnion(union *node, known facts) problems {
	var candidates, excluded []int
	for i := 0; i < len(union.parts) && !c.exhausted(); i++ {
		if c.excludes(known, union.parts[i]) {
			excluded = append(excluded, i)
		} else {
			candidates = append(candidates, i)
		}
		if union.op == opOne && len(candidates) > 1 {
			return problem("COMBINED_TYPE_SUBSCHEMAS_CHANGED", "", "a value of the writer's schema may match both "+
				"oneOf/%d and oneOf/%d in the reader's schema, which makes it invalid; use anyOf, "+
				"or a required property with a different const in each branch", candidates[0], i)
		}
	}
	// An excluded branch can still match with the help of its defaults.
	for _, i := range slices.Concat(candidates, excluded) {
		if len(c.check(union.parts[i], known...)) == 0 {
			return nil
		}
	}
	if len(candidates) == 1 {
		return c.check(union.parts[candidates[0]], known...)
	}
	return problem("TYPE_CHANGED", "", "no branch in the reader's schema accepts all values of the writer's schema")
}

func (c *comparison) checkConditional(conditional *node, known facts) problems {
	test := conditional.parts[0]
	ifTrue := known.with(test)
	ifFalse := known.with(c.combine(opNone, test))
	for _, fact := range known.only(opIf) {
		if c.implies(facts{test}, fact.parts[0]) {
			ifTrue = append(ifTrue, fact.parts[1])
		}
		if c.implies(facts{fact.parts[0]}, test) {
			ifFalse = append(ifFalse, fact.parts[2])
		}
	}
	var found problems
	if !c.excludes(known, test) {
		found.add(c.under("/then", c.check(conditional.parts[1], ifTrue...)))
	}
	if !c.implies(known, test) {
		found.add(c.under("/else", c.check(conditional.parts[2], ifFalse...)))
	}
	return found
}

// excludes proves that no value with the known facts matches n.
func (c *comparison) excludes(known facts, n *node) bool {
	if c.impossible(known.with(n), discriminatorDepth) {
		return true
	}
	// The negations are left out of the assumptions, because they could lead back to this proof for the same value.
	assumed := known.only(opKeywords).with(n)
	for _, negation := range known.only(opNone) {
		if slices.ContainsFunc(negation.parts, func(part *node) bool { return c.same(part, n) }) ||
			slices.ContainsFunc(negation.parts, func(part *node) bool { return c.implies(assumed, part) }) {
			return true
		}
	}
	return false
}

// impossible proves that no value matches all nodes, looking at most depth levels into its properties.
func (c *comparison) impossible(nodes []*node, depth int) bool {
	all := c.flatten(nodes...)
	known := all.only(opKeywords)
	for _, fact := range known {
		c.spend(len(known) + fact.limitSteps)
	}
	if c.exhausted() {
		return true
	}
	types := known.types()
	if values := c.commonValues(known); values != nil {
		var valueTypes typeSet
		for _, value := range values {
			valueTypes |= typeOf(value)
		}
		types &= valueTypes
	}
	types &^= emptyRanges(known, types)
	if types&typeObject != 0 && depth > 0 && c.impossibleProperty(known, depth-1) {
		types &^= typeObject
	}
	if types == 0 {
		return true
	}
	possible := func(branch *node) bool { return !c.exhausted() && !c.impossible(known.with(branch), depth) }
	return slices.ContainsFunc(all, func(n *node) bool { return isUnion(n) && !slices.ContainsFunc(n.parts, possible) })
}

// impossibleProperty proves that one of the required properties can have no value.
func (c *comparison) impossibleProperty(known facts, depth int) bool {
	for _, fact := range known {
		for _, name := range fact.source.Required {
			if c.impossible(c.propertySchemas(known, name, nil), depth) {
				return true
			}
		}
	}
	return false
}
