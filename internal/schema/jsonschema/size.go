package jsonschema

import (
	"errors"
	"fmt"
	"strings"
)

// Limits for the parts of the library's compiler whose cost grows faster than the schema.
const (
	// maxSubschemas is needed because the library looks up each subschema in a list of all others.
	maxSubschemas = 5000
	// maxPathBytes limits the paths of all values together, which the library stores in subschemas and in errors.
	maxPathBytes = 8 << 20
	// maxPathRatio limits the same per byte of schema, so that a short schema cannot occupy megabytes of a cache.
	maxPathRatio = 200
	// maxCompileSteps limits the remaining work. A step takes roughly 100 ns.
	maxCompileSteps = 4_000_000
)

// schemaSize estimates what compiling a schema and its imports will cost. It counts all that could be a subschema,
// wherever it is, because a $ref can point anywhere.
type schemaSize struct {
	bytes         int // normalized, so that a schema's canonical text has the same limits as the original
	values        int
	subschemas    int
	pathBytes     int
	ids           int
	comparisons   int             // of values, in the search for duplicates
	pointers      map[string]bool // the references that point outside of "definitions"
	pointerDepths map[int]bool
	anchors       map[string]int // how often each $dynamicAnchor occurs; $recursiveAnchor has the empty name
}

// add counts a value that has the given name in its parent. Items of arrays have an empty name.
func (s *schemaSize) add(value any, parentName, name string, pathBytes int) {
	const stringHeader = 16
	pathBytes += stringHeader + len(name)
	s.pathBytes += pathBytes
	s.values++
	inList := listKeywords[parentName] && name == ""
	if typeOf(value) == typeObject || schemaKeywords[name] || inList || mapKeywords[parentName] {
		s.subschemas++
	}
	switch value := value.(type) {
	case map[string]any:
		for _, keyword := range []string{"$id", "id"} {
			if id, _ := value[keyword].(string); id != "" && id[0] != '#' {
				s.ids++
				pathBytes += len(id)
			}
		}
		for childName, child := range value {
			s.add(child, name, childName, pathBytes)
		}
	case []any:
		valuesBefore, nested := s.values, 0
		for _, item := range value {
			s.add(item, name, "", pathBytes)
			if typeOf(item)&(typeArray|typeObject) != 0 {
				nested++
			}
		}
		// These lists must have no duplicates, and the library's hashes of arrays and objects collide easily.
		if name == "enum" || name == "required" || name == "type" || mapKeywords[parentName] {
			s.comparisons += nested * (s.values - valuesBefore)
		}
	case bool:
		if name == "$recursiveAnchor" && value {
			s.anchors[""]++
		}
	case string:
		switch name {
		case "$dynamicAnchor":
			s.anchors[value]++
		case "$ref", "$dynamicRef", "$recursiveRef":
			_, path, _ := strings.Cut(value, "#")
			depth := strings.Count(path, "/") + strings.Count(strings.ToUpper(path), "%2F")
			if depth > 0 && (depth != 2 || !strings.HasPrefix(path, "/definitions/")) {
				s.pointers[value] = true
				s.pointerDepths[depth] = true
			}
		}
	}
}

func (s *schemaSize) check() error {
	// The library scans all ids for each subschema. For a pointer to a position where the draft has no subschema, it
	// copies its index of subschemas and validates the target, again at each depth if the targets are nested.
	steps := s.subschemas*(s.ids+len(s.pointers)) + 20*s.comparisons
	steps += (200*s.subschemas + 10*s.values) * max(len(s.pointerDepths)-1, 0)
	switch {
	case s.subschemas > maxSubschemas:
		return fmt.Errorf("the schema and its references have more than %d subschemas and other objects", maxSubschemas)
	case s.pathBytes > min(maxPathBytes, 64<<10+maxPathRatio*s.bytes):
		return errors.New("the schema is too complex: too many of its values are deeply nested or below long names")
	case steps > maxCompileSteps:
		return errors.New(`the schema is too complex: for its size, it has too many $id keywords, ` +
			`$ref targets outside of "definitions", or enum values that are objects or arrays`)
	}
	return nil
}
