package jsonschema

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
	lib "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/zue-log/zue/internal/schema/format"
)

// rootURL is the address of the schema itself. The library needs an absolute one, which messages leave out.
const rootURL = "zue://registry/"

// The keywords whose value is a subschema, a list of subschemas, and an object whose members are subschemas.
var (
	schemaKeywords = setOf("not", "if", "then", "else", "items", "additionalItems", "unevaluatedItems", "contains",
		"additionalProperties", "unevaluatedProperties", "propertyNames", "contentSchema")
	listKeywords = setOf("allOf", "anyOf", "oneOf", "items", "prefixItems")
	mapKeywords  = setOf("properties", "patternProperties", "definitions", "$defs", "dependencies", "dependentSchemas",
		"dependentRequired")
)

// dataKeywords have values of records, which may look like schemas.
var dataKeywords = setOf("enum", "const", "default", "examples")

func setOf(names ...string) map[string]bool {
	set := make(map[string]bool, len(names))
	for _, name := range names {
		set[name] = true
	}
	return set
}

// documents holds a schema and its imports as JSON values. It is the library's only source of schemas.
type documents struct {
	byURL      map[string]any
	importURLs map[string]string // by importName
	normalized string            // of the schema itself
	digest     []byte            // of all normalized texts
	size       schemaSize
	refsSeen   int // by adapt
}

func readDocuments(source format.Source) (*documents, error) {
	reader := jsonReader{allowDuplicates: true}
	root, err := reader.read([]byte(source.Text))
	if err != nil {
		return nil, err
	}
	d := &documents{
		byURL:      map[string]any{rootURL: root},
		importURLs: map[string]string{},
		normalized: string(appendJSON(nil, root)),
		size:       schemaSize{pointers: map[string]bool{}, pointerDepths: map[int]bool{}, anchors: map[string]int{}},
	}
	d.size.bytes = len(d.normalized)
	d.size.add(root, "", "", 0)
	digest := sha256.New()
	digest.Write([]byte(d.normalized))
	base := baseURL(root)
	for _, imported := range source.Imports {
		name := importName(imported.Name)
		address, err := base.Parse(name)
		if err != nil {
			return nil, fmt.Errorf("reference %.200q: the name must be a URL or a path", imported.Name)
		}
		document, err := reader.read([]byte(imported.Text))
		if err != nil {
			return nil, fmt.Errorf("reference %.200q: %w", imported.Name, err)
		}
		text := appendJSON(nil, document)
		location := address.String()
		if other, ok := d.byURL[location]; ok && string(appendJSON(nil, other)) != string(text) {
			return nil, fmt.Errorf("reference %.200q: a different schema has the same URL", imported.Name)
		}
		d.byURL[location] = document
		d.importURLs[name] = location
		digest.Write(appendString(text, name))
		d.size.bytes += len(text)
		d.size.add(document, "", "", len(location))
		if err := d.size.check(); err != nil {
			return nil, err
		}
	}
	d.digest = digest.Sum(nil)
	return d, d.size.check()
}

// importName reduces the name of an import, or a $ref, to the part that identifies a document.
func importName(reference string) string {
	name, _, _ := strings.Cut(reference, "#")
	return strings.TrimPrefix(name, "./")
}

// baseURL returns the address to which the names of imports are relative.
func baseURL(root any) *url.URL {
	object, _ := root.(map[string]any)
	id, _ := object["$id"].(string)
	if draftOf(root) == lib.Draft4 {
		id, _ = object["id"].(string)
	}
	base, _ := url.Parse(rootURL)
	if declared, err := base.Parse(importName(id)); err == nil && declared.Opaque == "" {
		return declared
	}
	return base
}

// draftOf returns the draft that a schema's $schema names, or nil.
func draftOf(document any) *lib.Draft {
	object, _ := document.(map[string]any)
	declared, _ := object["$schema"].(string)
	declared = strings.TrimSuffix(declared, "#")
	for _, draft := range []*lib.Draft{lib.Draft4, lib.Draft6, lib.Draft7, lib.Draft2019, lib.Draft2020} {
		_, address, _ := strings.Cut(draft.String(), ":")
		if declared == "http:"+address || declared == "https:"+address {
			return draft
		}
	}
	return nil
}

// Load implements [lib.URLLoader].
func (d *documents) Load(address string) (any, error) {
	document, ok := d.byURL[address]
	if !ok {
		return nil, errors.ErrUnsupported
	}
	return document, nil
}

func (d *documents) compile() (*lib.Schema, error) {
	for _, document := range d.byURL {
		d.adapt(document, map[string]bool{})
	}
	if err := d.size.check(); err != nil {
		return nil, err
	}
	compiler := lib.NewCompiler()
	compiler.DefaultDraft(cmp.Or(draftOf(d.byURL[rootURL]), lib.Draft7))
	compiler.UseLoader(d)
	compiler.UseRegexpEngine(func(text string) (lib.Regexp, error) { return &pattern{text: text}, nil })
	compiled, err := compiler.Compile(rootURL)
	if missing, ok := errors.AsType[*lib.LoadURLError](err); ok {
		return nil, fmt.Errorf("$ref %q: schemas are never loaded from a URL or a file, "+
			"so register that schema and list it in the references", displayURL(missing.URL))
	}
	if invalid, ok := errors.AsType[*lib.SchemaValidationError](err); ok {
		return nil, explain(displayURL(invalid.URL), invalid.Err)
	}
	if err != nil {
		return nil, errors.New(displayURL(err.Error()))
	}
	return compiled, nil
}

func displayURL(text string) string {
	return fmt.Sprintf("%.500s", strings.ReplaceAll(text, rootURL, ""))
}

// adapt rewrites what Confluent accepts, but the library would refuse or misread. It also enters unknown keywords,
// because a $ref can point into them. ids has the document's ids so far.
func (d *documents) adapt(value any, ids map[string]bool) {
	items, _ := value.([]any)
	for _, item := range items {
		d.adapt(item, ids)
	}
	object, _ := value.(map[string]any)
	idKeyword := "$id"
	if object[idKeyword] == nil {
		idKeyword = "id"
	}
	id, hasID := object[idKeyword].(string)
	isCopy := hasID && ids[idKeyword+id]
	ids[idKeyword+id] = true
	refsBefore := d.refsSeen
	for _, keyword := range sortedKeys(object) {
		d.adaptKeyword(object, keyword)
		if members, ok := object[keyword].(map[string]any); ok && mapKeywords[keyword] {
			for _, name := range sortedKeys(members) {
				d.adapt(members[name], ids)
			}
		} else if !dataKeywords[keyword] {
			d.adapt(object[keyword], ids)
		}
	}
	// People copy subschemas together with their ids. That is harmless unless a $ref is relative to the id.
	if isCopy && d.refsSeen == refsBefore || strings.HasPrefix(id, "#/") {
		delete(object, idKeyword)
	}
}

func (d *documents) adaptKeyword(object map[string]any, keyword string) {
	switch value := object[keyword].(type) {
	case string:
		if keyword == "$schema" && draftOf(object) == nil {
			delete(object, keyword)
		}
		if keyword != "$ref" {
			break
		}
		d.refsSeen++
		// The name of an import means that import, whichever $id is in scope.
		if address, ok := d.importURLs[importName(value)]; ok && d.size.pathBytes <= maxPathBytes {
			_, fragment, _ := strings.Cut(value, "#")
			object[keyword] = address + "#" + fragment
			d.size.pathBytes += len(address)
		}
	case json.Number:
		isCount := slices.ContainsFunc(limits, func(l limit) bool {
			return l.keyword == keyword && l.types != typeNumber
		})
		if count, _ := value.Float64(); count >= math.MaxInt && (isCount || strings.HasSuffix(keyword, "Contains")) {
			object[keyword] = json.Number(strconv.Itoa(math.MaxInt)) // the library would let it overflow
		}
	case []any:
		if keyword == "enum" || keyword == "required" || keyword == "type" {
			object[keyword] = distinct(value)
		}
		if len(value) == 0 && (keyword == "required" || keyword == "allOf") {
			delete(object, keyword)
		}
	}
	if _, isList := object[keyword].([]any); keyword == "examples" && !isList {
		delete(object, keyword)
	}
}

func distinct(values []any) []any {
	seen := map[string]bool{}
	return slices.DeleteFunc(values, func(value any) bool {
		key := valueKey(value)
		repeated := seen[key]
		seen[key] = true
		return repeated
	})
}

// hasDefault looks at the document, because up to draft 7 the library drops a default that is next to a $ref.
func (d *documents) hasDefault(s *lib.Schema) bool {
	address, path, _ := strings.Cut(s.Location, "#")
	path, _ = url.PathUnescape(path)
	value := d.byURL[address]
	for name := range jsontext.Pointer(path).Tokens() {
		switch parent := value.(type) {
		case map[string]any:
			value = parent[name]
		case []any:
			if i, err := strconv.Atoi(name); err == nil && i >= 0 && i < len(parent) {
				value = parent[i]
			}
		}
	}
	object, _ := value.(map[string]any)
	_, ok := object["default"]
	return ok
}
