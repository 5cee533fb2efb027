package config

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"sync"

	"github.com/dustin/go-humanize/english"
	"go.yaml.in/yaml/v3"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
)

// key is a key of a YAML mapping, as the tags of a struct's field declare it.
type key struct {
	reflect.StructField
	name     string
	required bool
	enum     []string
}

var keysByType sync.Map // reflect.Type to []key

// keysOf returns the keys of a struct type, beginning with "name".
func keysOf(t reflect.Type) (keys []key) {
	if known, ok := keysByType.Load(t); ok {
		return known.([]key)
	}
	for _, f := range reflect.VisibleFields(t) {
		name, option, _ := strings.Cut(f.Tag.Get("json"), ",")
		k := key{StructField: f, name: name, required: option == ""}
		if enum := f.Tag.Get("enum"); enum != "" {
			k.enum = strings.Split(enum, ",")
		}
		if name == "name" {
			keys = slices.Insert(keys, 0, k)
		} else if name != "" {
			keys = append(keys, k)
		}
	}
	keysByType.Store(t, keys)
	return keys
}

// parse returns the documents in the contents of a file. It fails if there is none, because an empty file is more
// likely the output of a failed command than a cluster without anything.
func parse(path string, data []byte) (files []*file, err error) {
	text := usertext.Decode(data)
	if err := usertext.CheckUTF8(text); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	d := decoder{path: path, budget: len(text) + maxRepeated}
	documents := yaml.NewDecoder(bytes.NewReader(text))
	for {
		var document yaml.Node
		err := documents.Decode(&document)
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, syntaxError(path, text, err)
		}
		if root := document.Content[0]; !isNull(root) {
			files = append(files, new(file))
			if err := d.decode(root, reflect.ValueOf(files[len(files)-1]).Elem(), key{name: "the file"}); err != nil {
				return nil, err
			}
		}
	}
	if len(files) == 0 {
		return nil, fmt.Errorf("%s is empty", path)
	}
	return files, nil
}

// syntaxError rewords an error of the YAML parser, such as "yaml: line 3: ...", to begin like all others.
func syntaxError(path string, text []byte, err error) error {
	message := strings.TrimPrefix(err.Error(), "yaml:")
	if strings.Contains(message, "anchor") || strings.Contains(message, "alphabetic or numeric") {
		message += `; write quotes around a value that begins with *, as in "*"`
	}
	if strings.Contains(message, "cannot start any token") {
		message += "; indent with spaces instead of tabs, and write quotes around a value that begins with @ or %"
	}
	if bytes.ContainsRune(text, '\u00a0') {
		message += "; the file has non-breaking spaces, which YAML does not take for spaces"
	}
	return fmt.Errorf("%s:%s", path, strings.TrimPrefix(message, " line "))
}

const (
	// maxRepeated limits the values that aliases may add to a file, because nested aliases multiply.
	maxRepeated = 2_000_000
	// maxMergeDepth limits a chain of mappings that merge each other with "<<", which can be a cycle.
	maxMergeDepth = 20
)

// decoder fills the types of a file from YAML nodes. Unlike the library's own decoding, it records the line of each
// item, reads numbers with the grammar of all other inputs, and words its errors for people who do not know these
// types.
type decoder struct {
	path   string
	budget int // the number of nodes that may still be visited
}

func (d *decoder) at(n *yaml.Node) place { return place{d.path, n.Line} }

func isNull(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.ShortTag() == "!!null" }

// visit returns the node for which n stands.
func (d *decoder) visit(n *yaml.Node) (*yaml.Node, error) {
	d.budget--
	if d.budget < 0 {
		return nil, d.at(n).errorf("aliases repeat more than %d values: split the file", maxRepeated)
	}
	if n.Kind == yaml.AliasNode {
		return n.Alias, nil
	}
	return n, nil
}

// decode stores a node in v, which is the value of k or an element of that value. A null makes a list or a mapping
// empty rather than absent, so that removing the last item of a section does not turn off its pruning.
func (d *decoder) decode(n *yaml.Node, v reflect.Value, k key) error {
	at := d.at(n)
	n, err := d.visit(n)
	if err != nil {
		return err
	}
	if v.Kind() == reflect.Pointer {
		v.Set(reflect.New(v.Type().Elem()))
		v = v.Elem()
	}
	if item, ok := v.Addr().Interface().(interface{ setPlace(place) }); ok {
		item.setPlace(at)
	}
	switch {
	case v.Kind() == reflect.Slice:
		if n.Kind != yaml.SequenceNode && !isNull(n) {
			return at.errorf(`%s: must be a list, in [brackets] or with "- " before each item`, k.name)
		}
		v.Set(reflect.MakeSlice(v.Type(), len(n.Content), len(n.Content)))
		for i, item := range n.Content {
			if err := d.decode(item, v.Index(i), k); err != nil {
				return err
			}
		}
		return nil
	case v.Kind() == reflect.Map, v.Kind() == reflect.Struct && v.Type() != reflect.TypeFor[value]():
		pairs, err := d.pairs(n, k.name, 0)
		if err != nil {
			return err
		}
		if v.Kind() == reflect.Map {
			return d.decodeMap(pairs, v)
		}
		return d.decodeStruct(at, pairs, v)
	case n.Kind != yaml.ScalarNode:
		return at.errorf("%s: must be a single value; write quotes around one that begins with [ or {", k.name)
	}
	if err := decodeScalar(n, v, k); err != nil {
		return at.errorf("%s %.100q: %w", k.name, n.Value, err)
	}
	return nil
}

type pair struct{ key, value *yaml.Node }

// pairs returns the keys and values of a mapping, with those that it merges from others and does not override.
func (d *decoder) pairs(n *yaml.Node, name string, depth int) (pairs []pair, err error) {
	if n, err = d.visit(n); err != nil {
		return nil, err
	}
	if n.Kind != yaml.MappingNode && !isNull(n) || depth > maxMergeDepth {
		return nil, d.at(n).errorf(`%s: must consist of "key: value" pairs`, name)
	}
	var merged []*yaml.Node
	lines := map[string]int{}
	for both := range slices.Chunk(n.Content, 2) {
		p := pair{both[0], both[1]}
		if _, err := d.visit(p.key); err != nil {
			return nil, err
		}
		switch first, twice := lines[p.key.Value]; {
		case p.key.Kind != yaml.ScalarNode:
			return nil, d.at(p.key).errorf("a key must be a plain name")
		case twice:
			return nil, d.at(p.key).errorf("the key %.100q is already on line %d", p.key.Value, first)
		case p.key.ShortTag() != "!!merge":
			pairs = append(pairs, p)
		case p.value.Kind == yaml.SequenceNode:
			merged = p.value.Content
		default:
			merged = []*yaml.Node{p.value}
		}
		lines[p.key.Value] = p.key.Line
	}
	for _, other := range merged {
		inherited, err := d.pairs(other, "<<", depth+1)
		if err != nil {
			return nil, err
		}
		for _, p := range inherited {
			if _, overridden := lines[p.key.Value]; !overridden {
				pairs = append(pairs, p)
				lines[p.key.Value] = p.key.Line
			}
		}
	}
	return pairs, nil
}

func (d *decoder) decodeMap(pairs []pair, v reflect.Value) error {
	v.Set(reflect.MakeMap(v.Type()))
	for _, p := range pairs {
		element := reflect.New(v.Type().Elem()).Elem()
		if err := d.decode(p.value, element, key{name: p.key.Value}); err != nil {
			return err
		}
		v.SetMapIndex(reflect.ValueOf(p.key.Value), element)
	}
	return nil
}

func (d *decoder) decodeStruct(at place, pairs []pair, v reflect.Value) error {
	keys := keysOf(v.Type())
	for _, p := range pairs {
		i := slices.IndexFunc(keys, func(k key) bool { return k.name == p.key.Value })
		if i < 0 {
			var names []string
			for _, k := range keys {
				names = append(names, k.name)
			}
			return d.at(p.key).errorf("unknown key %.100q: must be %s", p.key.Value, english.WordSeries(names, "or"))
		}
		if err := d.decode(p.value, v.FieldByIndex(keys[i].Index), keys[i]); err != nil {
			return err
		}
	}
	for _, k := range keys {
		if k.required && !slices.ContainsFunc(pairs, func(p pair) bool { return p.key.Value == k.name }) {
			return at.errorf("the key %q is missing", k.name)
		}
	}
	return nil
}

func decodeScalar(n *yaml.Node, v reflect.Value, k key) (err error) {
	text := n.Value
	if setting, ok := v.Addr().Interface().(*value); ok {
		setting.text, setting.isNull = text, isNull(n)
		return nil
	}
	// An empty host or deny, as a template leaves it for an unset variable, would otherwise widen an ACL.
	if isNull(n) || text == "" {
		return errors.New("needs a value")
	}
	if k.enum != nil {
		i := slices.IndexFunc(k.enum, func(word string) bool { return strings.EqualFold(word, text) })
		if i < 0 {
			return fmt.Errorf("must be %s", english.WordSeries(k.enum, "or"))
		}
		text = k.enum[i]
	}
	switch target := v.Addr().Interface().(type) {
	case *api.Permission:
		*target, _ = api.ParsePermission(text) // it is in the enum
	case *bool:
		*target = strings.EqualFold(text, "true")
		if !*target && !strings.EqualFold(text, "false") {
			return errors.New("must be true or false")
		}
	case *int32:
		*target, err = units.ParseInteger[int32](text)
		if err == nil && *target < 1 {
			return errors.New("must be at least 1")
		}
	default:
		v.SetString(text)
	}
	return err
}
