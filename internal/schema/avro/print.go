package avro

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// The keys that are not properties. Java drops such a key where it has no meaning, such as the "name" of an array.
var (
	typeKeys  = []string{"type", "name", "namespace", "doc", "aliases", "fields", "items", "values", "size", "symbols"}
	enumKeys  = append([]string{"default"}, typeKeys...)
	fieldKeys = []string{"type", "name", "doc", "aliases", "default", "order"}
)

// printer writes a schema as Java's Schema.toString does.
type printer struct {
	normalize bool
	outline   bool // leave out docs, and the definitions of inner named types

	defined map[name]bool
	out     []byte
	depth   int
	err     error
}

func (p printer) print(root *node, imported []*node) (string, error) {
	p.defined = map[name]bool{}
	for _, n := range imported {
		p.defined[n.name] = true
	}
	p.typ(root, "")
	if p.err != nil {
		return "", fmt.Errorf("in its canonical form, the schema is %w", p.err)
	}
	return string(p.out), nil
}

// checkRedefinition refuses two definitions of the same name that differ in more than their docs.
func checkRedefinition(first, second *node) error {
	var outlines [2]string
	for i, n := range []*node{first, second} {
		p := printer{normalize: true, outline: true}
		p.definition(n, "")
		if p.err != nil {
			return fmt.Errorf("in its canonical form, %s is %w", n, p.err)
		}
		outlines[i] = string(p.out)
	}
	if outlines[0] != outlines[1] {
		return fmt.Errorf("%s has two different definitions", second)
	}
	return nil
}

// token writes the beginning of a value, after a comma if one is needed.
func (p *printer) token(text string) {
	if len(p.out) > 0 && strings.IndexByte("{[:", p.out[len(p.out)-1]) < 0 {
		p.out = append(p.out, ',')
	}
	p.out = append(p.out, text...)
}

func (p *printer) quote(text string) {
	p.token("")
	p.out = appendQuoted(p.out, text)
}

func (p *printer) key(key string) {
	p.quote(key)
	p.out = append(p.out, ':')
}

func (p *printer) member(key, text string) {
	p.key(key)
	p.quote(text)
}

// open begins an object or an array. The output can be deeper than the input, because a definition moves to the first
// use of its name.
func (p *printer) open(bracket string) {
	p.token(bracket)
	p.depth++
	if p.depth > format.MaxDepth {
		p.err = errTooDeep
	}
}

func (p *printer) close(bracket byte) {
	p.out = append(p.out, bracket)
	p.depth--
	if len(p.out) > format.MaxSchemaBytes && p.err == nil {
		p.err = fmt.Errorf("longer than %d bytes", format.MaxSchemaBytes)
	}
}

func (p *printer) list(key string, texts []string) {
	p.key(key)
	p.open("[")
	for _, text := range texts {
		p.quote(text)
	}
	p.close(']')
}

// relative returns how a name is written inside the namespace space.
func (n name) relative(space string) string {
	keywords := []string{"record", "enum", "fixed", "array", "map", "union"}
	if n.space != space || primitives[n.short] != nil || slices.Contains(keywords, n.short) {
		return n.String()
	}
	return n.short
}

func (p *printer) typ(n *node, space string) {
	switch {
	case p.err != nil:
	case n.named() && (p.outline || p.defined[n.name]):
		// A type of the enclosing namespace hides the type with the same name and no namespace.
		if n.name.space == "" && space != "" && (p.outline || p.defined[name{space, n.name.short}]) {
			p.quote("." + n.tag)
		} else {
			p.quote(n.name.relative(space))
		}
	case n.named():
		p.defined[n.name] = true
		p.definition(n, space)
	case n.kind == "union":
		p.open("[")
		for _, branch := range n.branches {
			p.typ(branch, space)
		}
		p.close(']')
	case n.element == nil && len(p.members(n.source, typeKeys)) == 0:
		p.quote(n.kind)
	default:
		p.open("{")
		p.member("type", n.kind)
		if n.element != nil {
			p.key(elementKey[n.kind])
			p.typ(n.element, space)
		}
		p.properties(n)
		p.close('}')
	}
}

func (p *printer) definition(n *node, space string) {
	p.open("{")
	if p.normalize {
		p.member("type", n.kind)
	} else {
		p.member("type", n.source.Get("type").Text) // a record may be an "error"
	}
	p.member("name", n.name.short)
	if n.name.space != space {
		p.member("namespace", n.name.space)
	}
	if doc := n.source.Get("doc"); doc.Text != "" || !p.normalize {
		p.doc(doc)
	}
	switch n.kind {
	case "record":
		p.key("fields")
		p.open("[")
		for _, f := range n.fields {
			p.field(f, n.name.space)
		}
		p.close(']')
	case "enum":
		p.list("symbols", n.symbols)
		if n.hasDefault {
			p.member("default", n.source.Get("default").Text)
		}
	case "fixed":
		p.key("size")
		p.token(strconv.Itoa(n.size))
	}
	p.properties(n)
	p.aliases(n)
	p.close('}')
}

func (p *printer) doc(doc *value) {
	if doc.Kind == '"' && !p.outline {
		p.member("doc", doc.Text)
	}
}

func (p *printer) aliases(n *node) {
	aliases := slices.Clone(n.aliases)
	if p.normalize {
		slices.SortFunc(aliases, func(a, b name) int {
			if a.space == b.space {
				return cmp.Compare(a.short, b.short)
			}
			return cmp.Compare(a.String(), b.String())
		})
	}
	texts := make([]string, len(aliases))
	for i, alias := range aliases {
		texts[i] = alias.relative(n.name.space)
		if alias.space == "" && n.name.space != "" {
			texts[i] = "." + alias.short
		}
	}
	if len(texts) > 0 {
		p.list("aliases", texts)
	}
}

func (p *printer) field(f field, space string) {
	p.open("{")
	p.member("name", f.name)
	p.key("type")
	p.typ(f.typ, space)
	p.doc(f.source.Get("doc"))
	if f.defaultValue != absent {
		p.key("default")
		p.value(f.defaultValue, f.typ)
	}
	if order := strings.ToLower(f.source.Get("order").Text); order != "" && order != "ascending" {
		p.member("order", order)
	}
	if p.normalize {
		f.aliases = slices.Sorted(slices.Values(f.aliases))
	}
	if len(f.aliases) > 0 {
		p.list("aliases", f.aliases)
	}
	for _, property := range p.members(f.source, fieldKeys) {
		p.key(property.Key)
		p.value(property, untyped)
	}
	p.close('}')
}

// members returns the members of an object in the order in which they are printed.
func (p *printer) members(object *value, except []string) []*value {
	members := slices.DeleteFunc(slices.Clone(object.Items), func(v *value) bool {
		return slices.Contains(except, v.Key)
	})
	if p.normalize {
		slices.SortFunc(members, func(a, b *value) int { return cmp.Compare(a.Key, b.Key) })
	}
	return members
}

func (p *printer) properties(n *node) {
	reserved := typeKeys
	if n.kind == "enum" {
		reserved = enumKeys
	}
	var first, rest []*value
	for _, v := range p.members(n.source, reserved) {
		ofDecimal := n.logical == "decimal" && (v.Key == "precision" || v.Key == "scale" && n.scale != 0)
		if p.normalize && n.logical != "" && (v.Key == "logicalType" || ofDecimal) {
			first = append(first, v)
		} else {
			rest = append(rest, v)
		}
	}
	for _, v := range append(first, rest...) {
		p.key(v.Key)
		p.value(v, untyped)
	}
}

var untyped = &node{}

// value writes a property, or a default of the type n. The type matters because 1 is normalized to 1.0 for a double.
func (p *printer) value(v *value, n *node) {
	if len(n.branches) > 0 {
		n = n.branches[0]
	}
	switch v.Kind {
	case '"':
		p.quote(v.Text)
	case '[':
		p.open("[")
		for _, item := range v.Items {
			p.value(item, cmp.Or(n.element, untyped))
		}
		p.close(']')
	case '{':
		p.open("{")
		for _, member := range p.members(v, nil) {
			p.key(member.Key)
			if i, ok := n.index[member.Key]; ok && n.kind == "record" {
				p.value(member, n.fields[i].typ)
			} else {
				p.value(member, cmp.Or(n.element, untyped))
			}
		}
		p.close('}')
	default:
		text := v.Text
		isDouble := strings.ContainsAny(text, ".eE") || p.normalize && n.isFloat()
		if parsed, ok := jsonscan.ParseNumber(text); ok && isDouble {
			text = javaDouble(parsed)
		}
		if len(text) > maxNumberBytes {
			p.err = fmt.Errorf("invalid, because a number is longer than %d bytes", maxNumberBytes)
		}
		p.token(text)
	}
}
