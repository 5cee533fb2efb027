package web

import (
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"
)

// allowAdditionsToResponses changes an OpenAPI document so that its responses may have unknown members and unknown
// values of enumerations. Otherwise a client that was generated from the document would fail when a later version adds
// one. Requests stay strict, as the server is.
func allowAdditionsToResponses(d *huma.OpenAPI) {
	o := schemaOpener{named: d.Components.Schemas.Map(), inRequests: map[string]bool{}, opened: map[string]bool{}}
	for _, op := range operationsOf(d) {
		if op.RequestBody == nil {
			continue
		}
		for _, body := range op.RequestBody.Content {
			o.noteRequest(body.Schema)
		}
	}
	seen := map[*huma.MediaType]bool{} // the operations share their response for errors
	for _, op := range operationsOf(d) {
		for _, response := range op.Responses {
			for _, body := range response.Content {
				if !seen[body] {
					seen[body] = true
					body.Schema = o.open(body.Schema)
				}
			}
		}
	}
}

// schemaOpener makes schemas accept additions. Its maps have the names of schemas as their keys.
type schemaOpener struct {
	named      map[string]*huma.Schema
	inRequests map[string]bool
	opened     map[string]bool
}

// noteRequest records the named schemas that a request's schema refers to. s may be nil.
func (o *schemaOpener) noteRequest(s *huma.Schema) {
	if s == nil {
		return
	}
	if name, ok := strings.CutPrefix(s.Ref, schemaPrefix); ok && !o.inRequests[name] {
		o.inRequests[name] = true
		o.noteRequest(o.named[name])
	}
	values, _ := s.AdditionalProperties.(*huma.Schema)
	for _, child := range slices.Concat(s.AnyOf, s.OneOf, []*huma.Schema{s.Items, values}) {
		o.noteRequest(child)
	}
	for _, member := range s.Properties {
		o.noteRequest(member)
	}
}

// open returns a copy of s that accepts additions, or nil if s is nil.
func (o *schemaOpener) open(s *huma.Schema) *huma.Schema {
	if s == nil {
		return nil
	}
	c := *s
	if name, ok := strings.CutPrefix(s.Ref, schemaPrefix); ok {
		c.Ref = schemaPrefix + o.openNamed(name)
	}
	c.AdditionalProperties = nil
	if values, isMap := s.AdditionalProperties.(*huma.Schema); isMap {
		c.AdditionalProperties = o.open(values)
	}
	if s.Enum != nil {
		c.Enum = nil
		c.Extensions = map[string]any{"x-extensible-enum": s.Enum}
	}
	c.Items = o.open(s.Items)
	c.AnyOf, c.OneOf = o.openAll(s.AnyOf), o.openAll(s.OneOf)
	c.Properties = map[string]*huma.Schema{}
	for name, member := range s.Properties {
		c.Properties[name] = o.open(member)
	}
	return &c
}

func (o *schemaOpener) openAll(schemas []*huma.Schema) (opened []*huma.Schema) {
	for _, s := range schemas {
		opened = append(opened, o.open(s))
	}
	return opened
}

// openNamed opens a named schema, and returns the name of the result. A schema that requests use too, such as ACL, gets
// an open copy with another name.
func (o *schemaOpener) openNamed(name string) string {
	result := name
	if o.inRequests[name] {
		result += "InResponse"
	}
	if !o.opened[name] {
		o.opened[name] = true
		o.named[result] = o.open(o.named[name])
	}
	return result
}
