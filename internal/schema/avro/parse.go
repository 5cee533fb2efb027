package avro

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// primitives has the primitive types without properties, which all schemas share.
var primitives = func() map[string]*node {
	types := map[string]*node{}
	for _, kind := range []string{"null", "boolean", "int", "long", "float", "double", "bytes", "string"} {
		types[kind] = &node{kind: kind, tag: kind, source: absent}
	}
	return types
}()

type parser struct {
	root           *node
	byName         map[name]*node
	named, unnamed []*node
	imported       []*node // the named types of earlier texts, a prefix of named
}

func parse(source format.Source) (*parser, error) {
	p := &parser{byName: map[name]*node{}}
	for _, imported := range source.Imports {
		if err := p.parseText(imported.Text); err != nil {
			return nil, fmt.Errorf("reference %q: %w", imported.Name, err)
		}
		p.imported = p.named
	}
	if err := p.parseText(source.Text); err != nil {
		return nil, err
	}
	for _, n := range p.unnamed {
		n.choosePlainBranches()
	}
	return p, nil
}

func (p *parser) parseText(text string) error {
	data := []byte(text)
	if !jsontext.Value(data).IsValid() {
		data = blankComments(data)
	}
	v, err := parseJSON(data, format.MaxDepth, true)
	if err != nil {
		return err
	}
	p.root, err = p.parseType(v, "")
	if err != nil {
		return err
	}
	for _, n := range p.named[len(p.imported):] {
		if n.kind == "" && slices.Contains([]string{"array", "map", "enum", "fixed", "record"}, n.tag) {
			return fmt.Errorf(`unknown type %q: a field needs a nested object, as in "type": {"type": %[1]q, ...}`, n.tag)
		}
		if n.kind == "" {
			return fmt.Errorf("unknown type %q: define it, or add a reference to its schema", n.tag)
		}
	}
	return nil
}

// parseType parses a type inside the namespace space.
func (p *parser) parseType(v *value, space string) (*node, error) {
	switch v.Kind {
	case '"':
		return p.lookUp(v.Text, space)
	case '[':
		return p.parseUnion(v, space)
	case '{':
	default:
		return nil, fmt.Errorf("a type must be a name, an object or an array, but found %s", v)
	}
	kind, err := parseName(v.Get("type"), `"type"`)
	if err != nil {
		return nil, err
	}
	n := &node{kind: kind, tag: kind, source: v}
	switch {
	case kind == "record" || kind == "error" || kind == "enum" || kind == "fixed":
		return p.define(n, space)
	case kind == "array" || kind == "map":
		element := v.Get(elementKey[kind])
		if element == absent {
			return nil, fmt.Errorf("the %s has no %q", kind, elementKey[kind])
		}
		n.element, err = p.parseType(element, space)
	case primitives[kind] == nil:
		return p.lookUp(kind, space)
	}
	n.parseLogicalType()
	p.unnamed = append(p.unnamed, n)
	return n, err
}

var elementKey = map[string]string{"array": "items", "map": "values"}

func (p *parser) lookUp(text, space string) (*node, error) {
	if n := primitives[text]; n != nil {
		return n, nil
	}
	for _, candidate := range []name{qualify(text, space), qualify(text, "")} {
		if n := p.byName[candidate]; n != nil && n.kind != "" {
			return n, nil
		}
	}
	return p.declare(qualify(text, space)) // the definition may follow
}

// declare returns the node for a name, and creates an undefined one if necessary.
func (p *parser) declare(id name) (*node, error) {
	if n := p.byName[id]; n != nil {
		return n, nil
	}
	n := &node{name: id, tag: id.String()}
	switch {
	case id.short == "" || len(n.tag) > maxNameBytes:
		return nil, fmt.Errorf("the name %.80q must have between 1 and %d bytes", n.tag, maxNameBytes)
	case primitives[n.tag] != nil:
		return nil, fmt.Errorf("the name %q belongs to a primitive type", n.tag)
	case len(p.named) == maxNamedTypes:
		return nil, fmt.Errorf("more than %d named types", maxNamedTypes)
	}
	p.byName[id] = n
	p.named = append(p.named, n)
	return n, nil
}

// define parses the named type n.source into n, and returns the node that all uses of the type share.
func (p *parser) define(n *node, space string) (*node, error) {
	text, err := parseName(n.source.Get("name"), `the "name" of the `+n.kind)
	if err != nil {
		return nil, err
	}
	if namespace := n.source.Get("namespace"); namespace.Kind == '"' {
		space = namespace.Text
	}
	shared, err := p.declare(qualify(text, space))
	if err != nil {
		return nil, err
	}
	if shared.kind != "" && shared.source == nil {
		return nil, fmt.Errorf("%s is defined again inside itself", shared)
	}
	n.name, n.tag = shared.name, shared.tag
	if n.kind == "error" {
		n.kind = "record"
	}
	if shared.kind == "" {
		shared.kind = n.kind
	}
	if err := p.parseBody(n); err != nil {
		return nil, err
	}
	if shared.source == nil {
		*shared = *n
	} else if err := checkRedefinition(shared, n); err != nil {
		return nil, err
	}
	return shared, nil
}

func (p *parser) parseBody(n *node) error {
	aliases, err := parseAliases(n.source)
	if err != nil {
		return fmt.Errorf("%s: %w", n, err)
	}
	for _, alias := range aliases {
		n.aliases = append(n.aliases, qualify(alias, n.name.space))
	}
	n.aliases = distinct(n.aliases)
	switch n.kind {
	case "record":
		return p.parseFields(n)
	case "enum":
		return parseSymbols(n)
	}
	n.size = naturalNumber(n.source.Get("size"))
	if n.size < 0 {
		return fmt.Errorf(`%s: "size" must be a number of bytes, but found %s`, n, n.source.Get("size"))
	}
	n.parseLogicalType()
	return nil
}

func (p *parser) parseFields(n *node) error {
	fields := n.source.Get("fields")
	if fields.Kind != '[' {
		return fmt.Errorf(`%s: "fields" must be an array, but found %s`, n, fields)
	}
	for _, v := range fields.Items {
		text, err := parseName(v.Get("name"), `the "name" of a field`)
		if err != nil {
			return fmt.Errorf("%s: %w", n, err)
		}
		if err := n.addToIndex(text, "field"); err != nil {
			return err
		}
		f := field{name: text, source: v, defaultValue: v.Get("default")}
		if err := p.parseField(&f, n.name.space); err != nil {
			return &fieldError{text, err}
		}
		n.fields = append(n.fields, f)
	}
	return nil
}

func (p *parser) parseField(f *field, space string) (err error) {
	f.typ, err = p.parseType(f.source.Get("type"), space)
	if err != nil {
		return err
	}
	order := f.source.Get("order")
	if order != absent && !slices.Contains([]string{"ascending", "descending", "ignore"}, strings.ToLower(order.Text)) {
		return fmt.Errorf(`"order" must be "ascending", "descending" or "ignore", but found %s`, order)
	}
	// Java converts a default such as "1.5" to a number.
	if v := f.defaultValue; f.typ.isFloat() && v.Kind == '"' && !isNonFinite(v.Text) {
		parsed, ok := jsonscan.ParseNumber(strings.TrimPrefix(strings.TrimSpace(v.Text), "+"))
		if !ok {
			return fmt.Errorf("the default %s is not a number", v)
		}
		f.defaultValue = &value{Kind: '0', Text: javaDouble(parsed)}
	}
	f.aliases, err = parseAliases(f.source)
	return err
}

func parseSymbols(n *node) (err error) {
	n.symbols, err = parseNames(n.source.Get("symbols"), `"symbols"`)
	if err != nil {
		return fmt.Errorf("%s: %w", n, err)
	}
	for _, symbol := range n.symbols {
		if err := n.addToIndex(symbol, "symbol"); err != nil {
			return err
		}
	}
	symbol := n.source.Get("default")
	n.hasDefault = symbol.Kind == '"'
	if n.hasDefault && !slices.Contains(n.symbols, symbol.Text) {
		return fmt.Errorf("%s: the default %s is not one of the symbols", n, symbol)
	}
	return nil
}

func (p *parser) parseUnion(v *value, space string) (*node, error) {
	n := &node{kind: "union", tag: "union"}
	for _, item := range v.Items {
		if item.Kind == '[' {
			return nil, errors.New("a union cannot contain another union directly")
		}
		branch, err := p.parseType(item, space)
		if err != nil {
			return nil, err
		}
		if err := n.addToIndex(branch.tag, "type"); err != nil {
			return nil, err
		}
		n.branches = append(n.branches, branch)
	}
	p.unnamed = append(p.unnamed, n)
	return n, nil
}

func (n *node) addToIndex(key, what string) error {
	if _, ok := n.index[key]; ok {
		return fmt.Errorf("%s has the %s %q twice", n, what, key)
	}
	if n.index == nil {
		n.index = map[string]int{}
	}
	n.index[key] = len(n.index)
	return nil
}

func parseName(v *value, what string) (string, error) {
	if v.Kind != '"' {
		return "", fmt.Errorf("%s must be a string, but found %s", what, v)
	}
	if len(v.Text) > maxNameBytes {
		return "", fmt.Errorf("the name %s is longer than %d bytes", v, maxNameBytes)
	}
	return v.Text, nil
}

func parseNames(v *value, what string) (names []string, err error) {
	if v.Kind != '[' {
		return nil, fmt.Errorf("%s must be an array, but found %s", what, v)
	}
	names = make([]string, len(v.Items))
	what = "each of the " + what
	for i, item := range v.Items {
		names[i], err = parseName(item, what)
		if err != nil {
			return nil, err
		}
	}
	return names, nil
}

func parseAliases(definition *value) ([]string, error) {
	v := definition.Get("aliases")
	if v == absent {
		return nil, nil
	}
	aliases, err := parseNames(v, `"aliases"`)
	return distinct(aliases), err
}

func distinct[T comparable](items []T) []T {
	seen := map[T]bool{}
	return slices.DeleteFunc(items, func(item T) bool {
		repeated := seen[item]
		seen[item] = true
		return repeated
	})
}

// naturalNumber returns a negative number unless v is an integer from 0 to 2^31-1.
func naturalNumber(v *value) int {
	n, err := strconv.ParseInt(v.Text, 10, 32)
	if v.Kind != '0' || err != nil {
		return -1
	}
	return int(n)
}
