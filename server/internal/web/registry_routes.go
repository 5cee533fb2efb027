package web

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/registry"
)

// registryRoutes has the routes of Confluent's API. docs/reference/schema-registry.md describes them.
var registryRoutes = map[string]registryHandler{
	"GET /schemas":                   listSchemas,
	"GET /schemas/types":             listSchemaTypes,
	"GET /schemas/ids/{id}":          getSchema,
	"GET /schemas/ids/{id}/schema":   onlyText(getSchema),
	"GET /schemas/ids/{id}/subjects": listSubjectsOfSchema,
	"GET /schemas/ids/{id}/versions": listVersionsOfSchema,

	"GET /subjects":                                           listSubjects,
	"POST /subjects/{subject}":                                lookupSchema,
	"DELETE /subjects/{subject}":                              deleteVersions,
	"GET /subjects/{subject}/versions":                        listVersions,
	"POST /subjects/{subject}/versions":                       addVersion,
	"GET /subjects/{subject}/versions/{version}":              getVersion,
	"DELETE /subjects/{subject}/versions/{version}":           deleteVersions,
	"GET /subjects/{subject}/versions/{version}/schema":       onlyText(getVersion),
	"GET /subjects/{subject}/versions/{version}/referencedby": listReferrers,

	"POST /compatibility/subjects/{subject}/versions":           checkCompatibility,
	"POST /compatibility/subjects/{subject}/versions/{version}": checkCompatibility,

	"GET /config": getConfig, "GET /config/{subject}": getConfig,
	"PUT /config": putConfig, "PUT /config/{subject}": putConfig,
	"DELETE /config": deleteConfig, "DELETE /config/{subject}": deleteConfig,
	"GET /mode": getMode, "GET /mode/{subject}": getMode,
	"PUT /mode": putMode, "PUT /mode/{subject}": putMode,
	"DELETE /mode": deleteMode, "DELETE /mode/{subject}": deleteMode,
}

// confluentSchema is a schema in a response.
type confluentSchema struct {
	Subject    string                `json:"subject,omitempty"`
	Version    int32                 `json:"version,omitempty"`
	ID         int32                 `json:"id,omitempty"`
	Type       string                `json:"schemaType"`
	References []api.SchemaReference `json:"references,omitempty"`
	Metadata   *api.SchemaMetadata   `json:"metadata,omitempty"`
	Text       string                `json:"schema"`
	Deleted    bool                  `json:"deleted,omitempty"`
	MaxID      int32                 `json:"maxId,omitempty"`
}

// present converts the result of a query to a response, in the format that the request asks for.
func (r *registryRequest) present(s api.Schema, err error) (confluentSchema, error) {
	if err != nil {
		return confluentSchema{}, err
	}
	text, err := r.schemas.RenderSchema(&r.caller, s, strings.ToLower(r.query.Get("format")))
	return confluentSchema{
		Subject: s.Subject, Version: s.Version, ID: s.ID, Deleted: s.Deleted,
		Type: s.Type, References: s.References, Metadata: s.Metadata, Text: text,
	}, err
}

// lenientInt is a number in a request. Like Confluent, Zue also accepts it in quotes.
type lenientInt int32

// UnmarshalJSON implements json.Unmarshaler.
func (n *lenientInt) UnmarshalJSON(text []byte) error {
	if json.Unmarshal(bytes.Trim(text, `"`), (*int32)(n)) != nil {
		return fmt.Errorf("%.50s: an id or a version must be a whole number below 2^31", text)
	}
	return nil
}

// registration decodes the schema in the request's body.
func (r *registryRequest) registration() (api.Registration, error) {
	var body struct {
		ID         lenientInt          `json:"id"`
		Version    lenientInt          `json:"version"`
		Type       string              `json:"schemaType"`
		Text       string              `json:"schema"`
		Metadata   *api.SchemaMetadata `json:"metadata"`
		References []struct {
			Name    string     `json:"name"`
			Subject string     `json:"subject"`
			Version lenientInt `json:"version"`
		} `json:"references"`
	}
	if err := r.decodeBody(&body); err != nil {
		return api.Registration{}, err
	}
	in := api.Registration{
		Subject: r.subject, Normalize: r.flag("normalize"),
		ID: int32(max(body.ID, 0)), Version: int32(max(body.Version, 0)), // clients send -1 for none
		SchemaDefinition: api.SchemaDefinition{Type: body.Type, Text: body.Text, Metadata: body.Metadata},
	}
	for _, reference := range body.References {
		in.References = append(in.References, api.SchemaReference{
			Name: reference.Name, Subject: unqualified(reference.Subject), Version: int32(reference.Version),
		})
	}
	return in, nil
}

// changeRegistry runs an operation on the leader.
func changeRegistry[A, R any](r *registryRequest, op api.Op[A, R], argument A) (result R, err error) {
	if err := cmp.Or(r.checkWritable(), r.caller.CheckMember()); err != nil {
		return result, err
	}
	// Reach the leader first. A node that is cut off then fails here, where it is certain that nothing was applied.
	if err := r.caller.AwaitCurrent(); err != nil {
		return result, err
	}
	return broker.Call(&r.caller, op, argument)
}

func listSchemaTypes(*registryRequest) (any, error) {
	return []string{api.JSONSchema, api.Protobuf, api.Avro}, nil
}

func getSchema(r *registryRequest) (any, error) {
	s, err := r.present(r.schemas.Schema(&r.caller, api.SchemaID{ID: r.id, Subject: r.subject}))
	// Confluent never repeats the id. But its Python client caches a response with a subject as that subject's version,
	// and then fails to serialize if the id is missing.
	if r.subject == "" {
		s.ID, s.Subject, s.Version, s.Deleted = 0, "", 0, false
	}
	if err == nil && r.flag("fetchMaxId") {
		s.MaxID, err = r.schemas.MaxSchemaID(&r.caller)
	}
	return s, err
}

func getVersion(r *registryRequest) (any, error) {
	query := api.VersionQuery{Subject: r.subject, Version: r.version, Deleted: r.flag("deleted")}
	return r.present(r.schemas.SchemaVersion(&r.caller, query))
}

// onlyText returns a handler that responds with the bare text of the schema that get returns.
func onlyText(get registryHandler) registryHandler {
	return func(r *registryRequest) (any, error) {
		s, err := get(r)
		if err != nil {
			return nil, err
		}
		_, err = io.WriteString(&r.out, s.(confluentSchema).Text)
		return nil, err
	}
}

// filter removes the versions that the parameters deleted and deletedOnly exclude.
func (r *registryRequest) filter(versions []*registry.Version) []*registry.Version {
	switch {
	case r.flag("deletedOnly"):
		return slices.DeleteFunc(versions, func(v *registry.Version) bool { return !v.Deleted })
	case r.flag("deleted"):
		return versions
	}
	return registry.Live(versions)
}

// versionsWithPrefix returns the versions of the subjects that the parameter subjectPrefix selects.
func (r *registryRequest) versionsWithPrefix(choose registry.Selector) ([]*registry.Version, error) {
	const allContexts = ":*:"
	prefix := unqualified(strings.TrimPrefix(r.query.Get("subjectPrefix"), allContexts))
	if strings.HasPrefix(prefix, ":.") {
		return nil, registry.CheckSubject(prefix)
	}
	versions, err := r.schemas.SelectVersions(&r.caller,
		func(name string) bool { return strings.HasPrefix(name, prefix) }, choose)
	return r.filter(versions), err
}

func subjectOf(v *registry.Version) (any, error) { return v.Subject, nil }

func listSubjects(r *registryRequest) (any, error) {
	latest, err := r.versionsWithPrefix(registry.LatestOrLast)
	if err != nil {
		return nil, err
	}
	return nil, writeList(r, latest, subjectOf)
}

func listSchemas(r *registryRequest) (any, error) {
	choose := registry.All
	switch {
	case r.query.Get("ruleType") != "":
		return []confluentSchema{}, nil // no schema has rules
	case r.flag("latestOnly") && r.flag("deleted"):
		choose = registry.Last
	case r.flag("latestOnly"):
		choose = registry.LatestOrLast
	}
	versions, err := r.versionsWithPrefix(choose)
	if err != nil {
		return nil, err
	}
	versions = slices.DeleteFunc(versions,
		func(v *registry.Version) bool { return !registry.MaySeeSchemas(&r.caller, v.Subject) })
	return nil, writeList(r, versions,
		func(v *registry.Version) (any, error) { return r.present(r.schemas.SchemaOf(&r.caller, v)) })
}

func listVersions(r *registryRequest) (any, error) {
	versions, err := r.schemas.SubjectVersions(&r.caller, r.subject, r.flag("deleted") || r.flag("deletedOnly"))
	if err != nil {
		return nil, err
	}
	return nil, writeList(r, r.filter(versions), func(v *registry.Version) (any, error) { return v.Number, nil })
}

func listSubjectsOfSchema(r *registryRequest) (any, error) {
	uses, err := r.schemas.SchemaUses(&r.caller, api.SchemaID{ID: r.id, Subject: r.subject})
	if err != nil {
		return nil, err
	}
	uses = slices.CompactFunc(r.filter(uses), func(a, b *registry.Version) bool { return a.Subject == b.Subject })
	return nil, writeList(r, uses, subjectOf)
}

func listVersionsOfSchema(r *registryRequest) (any, error) {
	uses, err := r.schemas.SchemaUses(&r.caller, api.SchemaID{ID: r.id, Subject: r.subject})
	if err != nil {
		return nil, err
	}
	return nil, writeList(r, r.filter(uses), func(v *registry.Version) (any, error) {
		return map[string]any{"subject": v.Subject, "version": v.Number}, nil
	})
}

func listReferrers(r *registryRequest) (any, error) {
	referrers, err := r.schemas.Referrers(&r.caller, r.subject, r.version)
	ids := []int32{}
	for _, v := range referrers {
		ids = append(ids, v.ID)
	}
	slices.Sort(ids)
	return paginate(r, slices.Compact(ids)), err
}

func lookupSchema(r *registryRequest) (any, error) {
	in, err := r.registration()
	if err != nil {
		return nil, err
	}
	return r.present(r.schemas.LookupSchema(&r.caller, in, r.flag("deleted")))
}

func addVersion(r *registryRequest) (any, error) {
	in, err := r.registration()
	if err != nil {
		return nil, err
	}
	if refusal := r.checkWritable(); refusal != nil {
		// Serializers register their schema at each start, which changes nothing if the subject has it.
		s, err := r.schemas.LookupSchema(&r.caller, in, false)
		missing := errors.Is(err, errcode.UnknownSubject) || errors.Is(err, errcode.UnknownSchema)
		if missing || in.ID != 0 || in.Version != 0 {
			return nil, refusal
		}
		return r.present(s, err)
	}
	result, err := changeRegistry(r, api.RegisterSchema, in)
	if err != nil {
		return nil, err
	}
	s, err := r.present(*result.Schema, nil)
	s.Subject = ""
	return s, err
}

func checkCompatibility(r *registryRequest) (any, error) {
	in, err := r.registration()
	if err != nil {
		return nil, err
	}
	found, err := r.schemas.CheckSchema(&r.caller, in, r.version)
	if !r.flag("verbose") {
		return map[string]any{"is_compatible": len(found) == 0}, err
	}
	messages := []string{}
	if errors.Is(err, errcode.InvalidSchema) { // as in Confluent
		messages = append(messages, err.Error())
		err = nil
	}
	for _, f := range found {
		messages = append(messages, f.Message)
	}
	return map[string]any{"is_compatible": len(messages) == 0, "messages": messages}, err
}

func deleteVersions(r *registryRequest) (any, error) {
	in := api.SubjectDeletion{Subject: r.subject, Permanent: r.flag("permanent")}
	if r.version != 0 {
		in.Version = &r.version
	}
	deleted, err := changeRegistry(r, api.DeleteSubject, in)
	if err != nil || in.Version == nil {
		return deleted.Versions, err
	}
	return deleted.Versions[0], nil
}

// confluentConfig is the body of /config. Confluent calls the level "compatibility" in a PUT, and else
// "compatibilityLevel".
type confluentConfig struct {
	Compatibility *string `json:"compatibility,omitempty"`
	Level         string  `json:"compatibilityLevel,omitempty"`
	Normalize     *bool   `json:"normalize,omitempty"`
}

// confluentMode is the body of /mode.
type confluentMode struct {
	Mode *string `json:"mode,omitempty"`
}

// inherits reports whether the response may have settings that are not the subject's own.
func (r *registryRequest) inherits() bool { return r.subject == "" || r.flag("defaultToGlobal") }

func getConfig(r *registryRequest) (any, error) {
	s, err := r.schemas.SchemaSettings(&r.caller, api.SchemaScope{Subject: r.subject})
	switch {
	case err != nil:
		return nil, err
	case r.inherits():
		return confluentConfig{Level: s.Effective.Compatibility, Normalize: s.Effective.Normalize}, nil
	case s.Own.Compatibility == "" && s.Own.Normalize == nil:
		return nil, errcode.New(noSubjectLevel, "subject %q does not have subject-level compatibility configured",
			r.subject)
	}
	return confluentConfig{Level: s.Effective.Compatibility, Normalize: s.Own.Normalize}, nil
}

func getMode(r *registryRequest) (any, error) {
	s, err := r.schemas.SchemaSettings(&r.caller, api.SchemaScope{Subject: r.subject})
	if err == nil && !r.inherits() && s.Own.Mode == "" && s.Effective.Mode != api.ModeReadOnlyOverride {
		return nil, errcode.New(noSubjectMode, "subject %q does not have subject-level mode configured", r.subject)
	}
	return confluentMode{&s.Effective.Mode}, err
}

func putConfig(r *registryRequest) (any, error) {
	var body confluentConfig
	if err := r.decodeBody(&body); err != nil {
		return nil, err
	}
	change := api.SchemaSettingsChange{Subject: r.subject}
	change.Normalize = body.Normalize
	// Confluent ignores "compatibilityLevel" in a PUT. Zue accepts it, because users edit a response and send it back.
	change.Compatibility = strings.ToUpper(*cmp.Or(body.Compatibility, &body.Level))
	switch {
	case body.Level != "" && !strings.EqualFold(body.Level, change.Compatibility):
		return nil, errcode.New(errcode.InvalidLevel, "compatibility and compatibilityLevel differ: leave one out")
	case change.Compatibility == "" && (body.Compatibility != nil || body.Normalize == nil):
		return nil, registry.ErrInvalidLevel
	}
	s, err := changeRegistry(r, api.AlterSchemaSettings, change)
	response := confluentConfig{Normalize: s.Own.Normalize}
	if s.Own.Compatibility != "" {
		response.Compatibility = &s.Own.Compatibility
	}
	return response, err
}

func putMode(r *registryRequest) (any, error) {
	var body confluentMode
	if err := r.decodeBody(&body); err != nil {
		return nil, err
	}
	if body.Mode == nil || *body.Mode == "" {
		return nil, registry.ErrInvalidMode
	}
	change := api.SchemaSettingsChange{Subject: r.subject, Force: r.flag("force")}
	change.Mode = strings.ToUpper(*body.Mode)
	_, err := changeRegistry(r, api.AlterSchemaSettings, change)
	return body, err
}

func deleteConfig(r *registryRequest) (any, error) {
	return r.unset(getConfig, "compatibility", "normalize")
}

func deleteMode(r *registryRequest) (any, error) {
	if r.flag("recursive") {
		return nil, errcode.New(errcode.SchemaChangeRefused, "Zue does not support recursive: delete each subject's mode")
	}
	return r.unset(getMode, "mode")
}

// unset removes settings, and returns what get has returned before.
func (r *registryRequest) unset(get registryHandler, names ...string) (any, error) {
	old, err := get(r)
	if errors.Is(err, noSubjectLevel) || errors.Is(err, noSubjectMode) {
		return nil, errcode.New(errcode.UnknownSubject, "%w", err)
	}
	if err != nil {
		return nil, err
	}
	_, err = changeRegistry(r, api.AlterSchemaSettings, api.SchemaSettingsChange{Subject: r.subject, Unset: names})
	return old, err
}
