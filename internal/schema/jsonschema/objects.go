package jsonschema

import (
	"maps"
	"slices"
	"strings"
)

func (c *comparison) checkObject(reader *node, known facts) problems {
	declared := map[string]*node{}
	for _, fact := range known {
		maps.Copy(declared, fact.properties)
	}
	found := c.checkRequired(reader, known, declared)
	names := maps.Clone(declared)
	maps.Copy(names, reader.properties)
	for _, name := range sortedKeys(names) {
		if !c.spend(8) {
			return nil
		}
		m := member{noun: "property", inReader: reader.properties[name] != nil, inWriter: declared[name] != nil}
		if refused := c.checkProperty(reader, known, name, m); len(refused) > 0 {
			found.add(c.under(pointer("properties", name), refused))
		}
	}
	found.add(c.checkUndeclared(reader, known))
	found.add(c.checkDependencies(reader, known))
	writtenNames := known.collect(func(fact *node) *node { return fact.propertyNames })
	found.add(c.under("/propertyNames", c.check(reader.propertyNames, append(writtenNames, ofType[typeString])...)))
	return found
}

func (c *comparison) checkRequired(reader *node, known facts, declared map[string]*node) problems {
	var found problems
	for _, name := range reader.source.Required {
		property := reader.properties[name]
		usesDefault := property != nil && property.hasDefault && !c.strict
		if usesDefault || slices.ContainsFunc(known, func(fact *node) bool { return fact.required[name] }) {
			continue
		}
		if !c.spend(16) {
			break
		}
		rule, keyword := "REQUIRED_ATTRIBUTE_ADDED", "required"
		if property != nil && declared[name] == nil && len(c.flatten(c.propertySchemas(known, name, nil)...)) > 0 {
			rule, keyword = "REQUIRED_PROPERTY_ADDED_TO_UNOPEN_CONTENT_MODEL", "properties"
		}
		found.add(problem(rule, pointer(keyword, name),
			"the reader's schema requires %.100q without a default, but the writer's schema does not", name))
	}
	return found
}

func (c *comparison) matches(p *pattern, name string) bool {
	return c.spend(p.steps(name)) && p.compiled != nil && p.MatchString(name)
}

// propertySchemas returns the subschemas that certainly apply to a property. If assumed is not nil, the name is known
// to match that pattern, even if it cannot be evaluated.
func (c *comparison) propertySchemas(known facts, name string, assumed *pattern) []*node {
	var schemas []*node
	for _, fact := range known {
		if !c.spend(1 + len(name)/64) {
			break
		}
		property, covered := fact.properties[name]
		if covered {
			schemas = append(schemas, property)
		}
		for _, p := range fact.patterns {
			matches := c.matches(p.pattern, name) || assumed != nil && p.text == assumed.text
			if matches {
				schemas = append(schemas, p.schema)
			}
			covered = covered || matches || p.compiled == nil
		}
		if !covered && fact.additional != nil {
			schemas = append(schemas, fact.additional)
		}
	}
	return schemas
}

// checkProperty checks each subschema of the reader that may apply to a property.
func (c *comparison) checkProperty(reader *node, known facts, name string, m member) problems {
	var found problems
	wanted := reader.additional
	for _, p := range reader.patterns {
		matches := c.matches(p.pattern, name)
		if matches {
			wanted = nil
		}
		if matches || p.compiled == nil {
			found.add(c.checkMember(m, p.schema, c.propertySchemas(known, name, p.pattern)))
		}
	}
	if m.inReader {
		wanted = reader.properties[name]
	}
	found.add(c.checkMember(m, wanted, c.propertySchemas(known, name, nil)))
	return found
}

// member says which schemas declare a property, or an item of a tuple. That decides the name of the rule.
type member struct {
	noun               string
	inReader, inWriter bool
}

func (c *comparison) checkMember(m member, reader *node, written []*node) problems {
	details := c.check(reader, written...)
	if len(details) == 0 || m.inReader && m.inWriter {
		return details
	}
	c.spend(16)
	rule := strings.ToUpper(m.noun)
	switch {
	case m.inReader && len(c.flatten(written...)) == 0:
		return problem(rule+"_ADDED_TO_OPEN_CONTENT_MODEL", "", "the reader's schema restricts this %s, but the "+
			"writer's schema has an open content model, so it allows any value there", m.noun)
	case m.inReader:
		details.add(problem(rule+"_ADDED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL", "",
			"the reader's schema declares this %s, and refuses values that the writer's schema allows there", m.noun))
	case c.forbids(reader):
		return problem(rule+"_REMOVED_FROM_CLOSED_CONTENT_MODEL", "",
			"the writer's schema has this %s, but the reader's schema has a closed content model without it", m.noun)
	default:
		details.add(problem(rule+"_REMOVED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL", "",
			"only the writer's schema declares this %s, and the reader's schema refuses some of its values", m.noun))
	}
	return details
}

func (c *comparison) forbids(n *node) bool { return c.flatten(n).types() == 0 }

// checkAdditional compares the subschemas for additional "properties" or "items".
func (c *comparison) checkAdditional(noun string, reader *node, written []*node) problems {
	details := c.check(reader, written...)
	rule := "ADDITIONAL_" + strings.ToUpper(noun)
	switch {
	case len(details) == 0:
		return nil
	case c.forbids(reader):
		return problem(rule+"_REMOVED", "", "the writer's schema allows additional %s that the reader's schema does not", noun)
	case len(c.flatten(written...)) == 0:
		return problem(rule+"_NARROWED", "",
			"the reader's schema restricts additional %s, but the writer's schema does not", noun)
	}
	return details
}

// checkUndeclared checks the properties that neither schema lists by name.
func (c *comparison) checkUndeclared(reader *node, known facts) problems {
	var found problems
	readerPatterns := map[string]bool{}
	for _, p := range reader.patterns {
		if !c.spend(8 + len(known)) {
			return nil
		}
		readerPatterns[p.text] = true
		written := known.collect(func(fact *node) *node {
			c.spend(len(fact.patterns))
			if i := slices.IndexFunc(fact.patterns, func(q patternProperty) bool { return q.text == p.text }); i >= 0 {
				return fact.patterns[i].schema
			}
			return c.undeclaredSchema(fact, p.mayOverlap)
		})
		found.add(c.under(pointer("patternProperties", p.text), c.checkAdditional("properties", p.schema, written)))
	}
	written := known.collect(func(fact *node) *node {
		return c.undeclaredSchema(fact, func(p *pattern) bool { return !readerPatterns[p.text] })
	})
	found.add(c.under("/additionalProperties", c.checkAdditional("properties", reader.additional, written)))
	return found
}

// undeclaredSchema returns what is known about a property that is additional, or matches one of the possible patterns.
func (c *comparison) undeclaredSchema(fact *node, possible func(*pattern) bool) *node {
	if fact.additional == nil {
		return nil
	}
	cases := []*node{fact.additional}
	for _, p := range fact.patterns {
		if possible(p.pattern) {
			cases = append(cases, p.schema)
		}
	}
	return c.combine(opAny, cases...)
}

func (c *comparison) checkDependencies(reader *node, known facts) problems {
	var found problems
	for _, name := range sortedKeys(reader.dependentRequired) {
		written := map[string]bool{}
		for _, fact := range known {
			maps.Copy(written, setOf(fact.dependentRequired[name]...))
		}
		wanted := reader.dependentRequired[name]
		missing := slices.DeleteFunc(slices.Clone(wanted), func(other string) bool { return written[other] })
		if !c.spend(16+len(wanted)+2*len(written)) || len(missing) == 0 {
			continue
		}
		rule := "DEPENDENCY_ARRAY_CHANGED"
		if len(written) == 0 {
			rule = "DEPENDENCY_ARRAY_ADDED"
		} else if len(wanted)-len(missing) == len(written) {
			rule = "DEPENDENCY_ARRAY_EXTENDED"
		}
		found.add(problem(rule, pointer("dependencies", name),
			"the reader's schema requires %.100q if %.100q is present, but the writer's schema does not", missing[0], name))
	}
	for _, name := range sortedKeys(reader.dependentSchemas) {
		written := known.collect(func(fact *node) *node { return fact.dependentSchemas[name] })
		assumed := c.flatten(written...)
		// If the writer's dependency allows no object, everything would follow, but Confluent compares the types.
		if assumed.types()&typeObject != 0 {
			assumed = assumed.with(ofType[typeObject])
		}
		details := c.check(reader.dependentSchemas[name], assumed...)
		if len(written) == 0 {
			details = problem("DEPENDENCY_SCHEMA_ADDED", "",
				"the reader's schema has conditions for objects with %.100q, but the writer's schema has none", name)
		}
		found.add(c.under(pointer("dependencies", name), details))
	}
	return found
}
