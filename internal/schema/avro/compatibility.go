package avro

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/zue-log/zue/internal/schema/format"
)

// maxComparisonDepth exceeds format.MaxDepth, because a comparison also follows names.
const maxComparisonDepth = 1000

// promotions has the other types that each primitive type can read.
var promotions = map[string][]string{
	"long":   {"int"},
	"float":  {"int", "long"},
	"double": {"int", "long", "float"},
	"bytes":  {"string"},
	"string": {"bytes"},
}

// comparison applies Avro's rules of schema resolution. It never tries a second branch of a union, so any problem makes
// the schemas incompatible, and each pair of named types needs only one visit.
type comparison struct {
	visited  map[[2]*node]bool
	path     path
	unions   int // the number of the reader's unions along the path
	steps    int
	defaults encoder
	problems []format.Incompatibility
}

// CanRead implements [format.Schema].
func (s *schema) CanRead(writer format.Schema) []format.Incompatibility {
	c := comparison{visited: map[[2]*node]bool{}, path: path{cmp.Or(s.root.name.short, s.root.kind)}}
	other, ok := writer.(*schema)
	if !ok {
		c.report(format.Undecided, "the writer's schema is not an Avro schema")
		return c.problems
	}
	c.compare(s.root, other.root)
	if c.steps > maxSteps {
		c.report(format.Undecided, "the schemas are too complex to compare")
	}
	return c.problems
}

func (c *comparison) report(rule, reason string, args ...any) {
	if c.unions > 0 {
		rule = "MISSING_UNION_BRANCH" // Confluent's name for any problem inside a union
	}
	if len(c.problems) < format.MaxIncompatibilities {
		problem := format.Incompatibility{Type: rule, Path: c.path.String(), Reason: fmt.Sprintf(reason, args...)}
		c.problems = append(c.problems, problem)
	}
}

// spend counts work, and reports whether the comparison may continue.
func (c *comparison) spend(steps int) bool {
	c.steps += steps
	if len(c.path) > maxComparisonDepth || c.defaults.exhausted() {
		c.steps = maxSteps + 1
	}
	return c.steps <= maxSteps && len(c.problems) < format.MaxIncompatibilities
}

func (c *comparison) compare(reader, writer *node) {
	switch {
	case !c.spend(1):
	case writer.kind == "union":
		for _, branch := range writer.branches {
			c.compare(reader, branch)
		}
	case reader.kind == "union":
		branch := c.chooseBranch(reader, writer)
		if branch != nil {
			c.unions++
			c.compare(branch, writer)
			c.unions--
		} else if c.spend(0) {
			c.report("MISSING_UNION_BRANCH",
				"the writer's schema has the type %s, which is missing from the union in the reader's schema", writer)
		}
	case slices.Contains(promotions[reader.kind], writer.kind):
	case reader.kind != writer.kind:
		c.report("TYPE_MISMATCH", "the type %s in the reader's schema cannot read the type %s in the writer's schema",
			reader, writer)
	case reader.element != nil:
		c.path = append(c.path, "[]")
		c.compare(reader.element, writer.element)
		c.path = c.path[:len(c.path)-1]
	case reader.named() && !c.visited[[2]*node{reader, writer}]:
		c.visited[[2]*node{reader, writer}] = true
		c.steps += 10 + len(reader.aliases) + len(writer.symbols) // the constant limits the size of visited
		c.compareNamed(reader, writer)
	}
}

// chooseBranch returns the branch with which a reader reads the type writer, or nil.
func (c *comparison) chooseBranch(union, writer *node) (chosen *node) {
	if i, ok := union.index[writer.tag]; ok && union.branches[i].kind == writer.kind {
		return union.branches[i]
	}
	for _, branch := range union.branches {
		switch {
		case !c.spend(1 + len(branch.aliases)):
			return nil
		case slices.Contains(promotions[branch.kind], writer.kind):
			return branch
		case branch.kind != writer.kind:
		case slices.Contains(branch.aliases, writer.name):
			return branch
		case branch.name.short == writer.name.short && chosen == nil:
			chosen = branch
		}
	}
	return chosen
}

func (c *comparison) compareNamed(reader, writer *node) {
	if reader.name.short != writer.name.short && !slices.Contains(reader.aliases, writer.name) {
		c.report("NAME_MISMATCH", "%s in the reader's schema has no alias for %s, its name in the writer's schema",
			reader, writer.tag)
	}
	if reader.size != writer.size {
		c.report("FIXED_SIZE_MISMATCH", "%s has the size %d in the reader's schema, but %d in the writer's schema",
			reader, reader.size, writer.size)
	}
	var missing []string
	for _, symbol := range writer.symbols {
		if _, ok := reader.index[symbol]; !ok && len(missing) < format.MaxIncompatibilities {
			missing = append(missing, symbol)
		}
	}
	if len(missing) > 0 && !reader.hasDefault {
		c.report("MISSING_ENUM_SYMBOLS",
			"%s in the reader's schema has no default, and is missing the symbols %v of the writer's schema",
			reader, missing)
	}
	for _, f := range reader.fields {
		if !c.spend(1 + len(f.aliases)) {
			return
		}
		c.path = append(c.path, f.name)
		c.compareField(f, writer)
		c.path = c.path[:len(c.path)-1]
	}
}

func (c *comparison) compareField(f field, writer *node) {
	position, found := writer.index[f.name]
	for _, alias := range f.aliases {
		other, ok := writer.index[alias]
		if ok && found && other != position {
			c.report(format.Undecided, "the field %q in the reader's schema matches both %q and %q in the "+
				"writer's schema", f.name, writer.fields[position].name, alias)
			return
		}
		if ok {
			position, found = other, true
		}
	}
	const rule = "READER_FIELD_MISSING_DEFAULT_VALUE"
	const reason = "the field %q is missing from the writer's schema, and has %s default value in the reader's schema"
	switch {
	case found:
		c.compare(f.typ, writer.fields[position].typ)
	case f.defaultValue == absent:
		c.report(rule, reason, f.name, "no")
	default:
		if err := c.defaults.fillDefault(f, 0); err != nil && c.spend(0) {
			c.report(rule, reason+": %v", f.name, "an invalid", err)
		}
	}
}
