// Package avro implements Avro for the schema registry. docs/reference/schemas-avro.md describes its behaviour.
//
// The package has its own parser and codec, because a registry must accept and print schemas exactly as Apache Avro's
// Java library does, must limit the size of a decoded record, and must never round a value.
// docs/internals/schema-languages.md shows where libraries fall short of that. TestAvroAgainstJava in tests/kafka
// compares this package with the Java library.
package avro

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/zue-log/zue/internal/schema/format"
)

const (
	maxNamedTypes  = 10_000
	maxNameBytes   = 1000
	maxPrecision   = 1000 // of a decimal that is converted to digits, which takes quadratic time
	maxNumberBytes = 1100
	maxValues      = 1 << 19 // in a record, including keys; as many as 1 MiB of JSON can have
	maxPayload     = 8 << 20
	maxSteps       = 2_000_000 // of one call; a step takes about 100 ns
)

var (
	errTooDeep       = fmt.Errorf("nested more than %d levels deep", format.MaxDepth)
	errTooManyValues = fmt.Errorf("more than %d keys and values", maxValues)
	errTooExpensive  = fmt.Errorf("the record needs more than %d bytes or %d steps", maxPayload, maxSteps)
)

// name is the name of a record, an enum or a fixed.
type name struct{ space, short string }

// qualify returns what text means inside the namespace space.
func qualify(text, space string) name {
	if i := strings.LastIndexByte(text, '.'); i >= 0 {
		return name{text[:i], text[i+1:]}
	}
	return name{space, text}
}

// String returns the full name.
func (n name) String() string {
	if n.space == "" {
		return n.short
	}
	return n.space + "." + n.short
}

// node is a type. All uses of a named type share one node, so nodes can form cycles.
type node struct {
	kind    string // such as "int", "record" or "union"; empty if the type has been used but not yet defined
	tag     string // identifies the type in a union: the full name, or else the kind
	name    name
	aliases []name
	source  *value // the definition, which Parse releases after printing it

	fields   []field
	symbols  []string
	branches []*node
	index    map[string]int // the position of each field, symbol or branch
	element  *node          // of an array or a map
	size     int            // of a fixed

	hasDefault       bool   // of an enum
	logical          string // the logical type, if it is known and valid
	time             *timeType
	precision, scale int
	// plain has the branch of a union that a JSON value without a tag belongs to, or -1, for each of jsonKinds.
	plain [len(jsonKinds)]int16
}

func (n *node) named() bool { return n.name.short != "" }

// String describes the type for an error message.
func (n *node) String() string {
	if n.named() {
		return n.kind + " " + n.tag
	}
	return n.kind
}

type field struct {
	name         string
	typ          *node
	aliases      []string
	defaultValue *value // may be absent, or not match the type
	source       *value // the definition, which Parse releases after printing it
}

// path leads to a field. Each element is a name, or an index in brackets.
type path []string

// String returns a text such as "Order.items[2].price".
func (p path) String() string {
	if len(p) > 20 {
		return p[:10].String() + "..." + p[len(p)-10:].String()
	}
	return strings.TrimPrefix(strings.ReplaceAll(strings.Join(p, "."), ".[", "["), ".")
}

// fieldError is an error in a part of a schema or a record.
type fieldError struct {
	step string
	err  error // another fieldError continues the path
}

// Error returns the whole path, and the cause.
func (e *fieldError) Error() string {
	var steps path
	for {
		steps = append(steps, e.step)
		inner, ok := e.err.(*fieldError)
		if !ok {
			return fmt.Sprintf("field %s: %v", steps, e.err)
		}
		e = inner
	}
}

type schema struct {
	root                  *node
	namedTypes            []*node
	canonical, normalized string
}

// Parse parses an Avro schema. Like Confluent's registry, it accepts any characters in names, and defaults that do not
// match their types; see [CheckStrict].
func Parse(source format.Source) (format.Schema, error) {
	p, err := parse(source)
	if err != nil {
		return nil, err
	}
	s := &schema{root: p.root, namedTypes: p.named}
	s.canonical, err = printer{}.print(p.root, p.imported)
	if err != nil {
		return nil, err
	}
	s.normalized, err = printer{normalize: true}.print(p.root, p.imported)
	if err != nil {
		return nil, err
	}
	for _, n := range append(p.unnamed, p.named...) {
		n.source = nil
		for i := range n.fields {
			n.fields[i].source = nil
		}
	}
	return s, nil
}

// Resolved returns the canonical text with each imported type defined where it is first used, which is Confluent's
// format=resolved.
func Resolved(source format.Source) (string, error) { return printer{}.resolve(source) }

// ResolvedAndNormalized is like [Resolved], but returns the normalized text.
func ResolvedAndNormalized(source format.Source) (string, error) {
	return printer{normalize: true}.resolve(source)
}

func (p printer) resolve(source format.Source) (string, error) {
	parsed, err := parse(source)
	if err != nil {
		return "", err
	}
	return p.print(parsed.root, nil)
}

// Canonical implements [format.Schema].
func (s *schema) Canonical() string { return s.canonical }

// Normalized implements [format.Schema].
func (s *schema) Normalized() string { return s.normalized }

var identifier = regexp.MustCompile(`^[A-Za-z_]\w*$`)

// CheckStrict refuses the names and defaults that Avro's specification forbids. Confluent does so only when it
// registers a schema with normalize=true. Schemas of other languages pass.
func CheckStrict(parsed format.Schema) error {
	s, ok := parsed.(*schema)
	if !ok {
		return nil
	}
	var defaults encoder
	for _, n := range s.namedTypes {
		names := append(strings.Split(n.tag, "."), n.symbols...)
		for _, f := range n.fields {
			names = append(names, f.name)
			if f.defaultValue == absent {
				continue
			}
			if err := defaults.fillDefault(f, 0); err != nil {
				return fmt.Errorf("%s: %w", n, &fieldError{f.name, err})
			}
		}
		for _, text := range names {
			if !identifier.MatchString(text) {
				return fmt.Errorf("%s: the name %q must have only letters, digits and _, and no digit first", n, text)
			}
		}
	}
	return nil
}
