package web

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"mime"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/registry"
)

// This file has the conventions of the REST API of Confluent's Schema Registry, and registry_routes.go its routes.

const (
	registryType = "application/vnd.schemaregistry.v1+json"
	// maxRegistryBody limits a request's body, in bytes. Escaping can double the length of a schema.
	maxRegistryBody = 2*format.MaxSchemaBytes + 256<<10
)

// registryTypes are the media types of requests and responses, beginning with the preferred one.
var registryTypes = []string{registryType, "application/vnd.schemaregistry+json", jsonType}

// registryRoots has the first elements of the API's paths, including those of the features that Zue does not have.
var registryRoots = []string{
	"subjects", "schemas", "compatibility", "config", "mode", "contexts", "exporters", "associations", "dek-registry",
}

// isRegistryPath reports whether a path belongs to Confluent's API.
func isRegistryPath(path string) bool {
	root, _, _ := strings.Cut(strings.TrimLeft(path, "/"), "/")
	return slices.Contains(registryRoots, root)
}

// trimSlashes removes the surplus slashes that result from joining a base URL and a path.
func trimSlashes(u *url.URL) {
	u.RawPath = "/" + strings.Trim(u.EscapedPath(), "/")
	u.Path, _ = url.PathUnescape(u.RawPath) // EscapedPath is valid
}

// Error kinds that occur only in Confluent's API.
const (
	invalidVersion errcode.Kind = "invalid version"
	noSubjectLevel errcode.Kind = "the subject has no compatibility level"
	noSubjectMode  errcode.Kind = "the subject has no mode"
	emptyBody      errcode.Kind = "empty body"
)

// registryCodes has Confluent's error codes, whose first three digits are the HTTP status. The code of any other kind
// is its status in Zue's own API.
var registryCodes = map[errcode.Kind]int{
	errcode.SubjectForbidden:    40301,
	errcode.ClusterForbidden:    40301,
	errcode.UnknownSubject:      40401,
	errcode.UnknownVersion:      40402,
	errcode.UnknownSchema:       40403,
	errcode.SubjectDeleted:      40404,
	errcode.SubjectNotDeleted:   40405,
	errcode.VersionDeleted:      40406,
	errcode.VersionNotDeleted:   40407,
	noSubjectLevel:              40408,
	noSubjectMode:               40409,
	errcode.IncompatibleSchema:  409,
	emptyBody:                   422,
	errcode.InvalidSchema:       42201,
	invalidVersion:              42202,
	errcode.InvalidLevel:        42203,
	errcode.InvalidMode:         42204,
	errcode.SchemaChangeRefused: 42205,
	errcode.RegistryFull:        42205,
	errcode.SchemaReferenced:    42206,
	errcode.InvalidSubject:      42208,
	errcode.SchemaTooLarge:      42209,
	errcode.QuotaExceeded:       429,
	errcode.IO:                  50001,
	errcode.DiskFull:            50001,
	errcode.NotEnoughReplicas:   50001,
	errcode.Timeout:             50002,
	errcode.QuorumFailed:        50003,
	errcode.NotLeader:           50004,
}

// writeRegistryError writes the body of an error in Confluent's format, and corrects the response's status.
func (x *session) writeRegistryError(err *errcode.Error) {
	w := &x.out
	code := cmp.Or(registryCodes[err.Kind], w.status)
	w.status, _ = strconv.Atoi(strconv.Itoa(code)[:3])
	w.header.Set("Content-Type", negotiate(x.request))
	first, size := utf8.DecodeRuneInString(err.Message)
	x.writeJSON(map[string]any{"error_code": code, "message": string(unicode.ToUpper(first)) + err.Message[size:]})
}

// negotiate returns the media type of a response.
func negotiate(r *http.Request) string {
	accepted := strings.Join(r.Header["Accept"], ",")
	i := slices.IndexFunc(registryTypes, func(t string) bool { return strings.Contains(accepted, t) })
	return registryTypes[max(i, 0)]
}

// writeJSON adds a value to the response's body, without a line feed.
func (x *session) writeJSON(value any) {
	var text bytes.Buffer
	e := json.NewEncoder(&text)
	e.SetEscapeHTML(false)
	_ = e.Encode(value)                               // the types cannot fail
	_, _ = x.out.Write(bytes.TrimSpace(text.Bytes())) // the connection records write errors
}

// registryRequest is a request of Confluent's API, with the parameters of its path. Those that it lacks are zero.
type registryRequest struct {
	*session
	schemas     *registry.Service
	query       url.Values
	subject     string
	version, id int32
}

// registryHandler serves a route. Its result is sent as JSON, unless it is nil.
type registryHandler func(*registryRequest) (any, error)

// ServeHTTP implements http.Handler.
func (handler registryHandler) ServeHTTP(_ http.ResponseWriter, request *http.Request) {
	x := sessionOf(request.Context())
	r := &registryRequest{session: x, schemas: x.server.options.Schemas}
	if x.failure = r.parseURL(); x.failure != nil {
		return
	}
	x.out.header.Set("Content-Type", negotiate(request))
	var result any
	if result, x.failure = handler(r); x.failure == nil && result != nil {
		x.writeJSON(result)
	}
}

// parseURL sets the parameters from the request's path and query.
func (r *registryRequest) parseURL() (err error) {
	if r.query, err = url.ParseQuery(r.request.URL.RawQuery); err != nil {
		return errcode.New(errcode.InvalidRequest, "query: %w", err)
	}
	subject := r.request.PathValue("subject")
	if text := r.request.PathValue("id"); text != "" {
		id, err := strconv.ParseInt(text, 10, 32)
		if err != nil {
			return errcode.New(unknownPath, "schema id %.50q: must be a number below 2^31", text)
		}
		r.id = int32(id)
		subject = r.query.Get("subject")
	}
	if text := r.request.PathValue("version"); text != "" {
		if r.version, err = parseVersion(text); err != nil {
			return err
		}
	}
	if r.subject = unqualified(subject); r.subject != "" {
		return registry.CheckSubject(r.subject)
	}
	return nil
}

// unqualified removes the name of Confluent's default context, the only one that Zue has, from a subject.
func unqualified(subject string) string { return strings.TrimPrefix(subject, ":.:") }

func parseVersion(text string) (int32, error) {
	if strings.EqualFold(text, "latest") || text == "-1" {
		return api.LatestVersion, nil
	}
	version, err := strconv.ParseInt(text, 10, 32)
	if err != nil || version < 1 {
		return 0, errcode.New(invalidVersion, `version %.50q: must be a number from 1 to 2^31-1, or "latest"`, text)
	}
	return int32(version), nil
}

// flag returns a boolean parameter of the query.
func (r *registryRequest) flag(name string) bool { return strings.EqualFold(r.query.Get(name), "true") }

// unsupportedMembers are the members of Confluent's requests that Zue refuses, because ignoring one, such as a rule
// that encrypts a field, would do harm.
var unsupportedMembers = []string{
	"ruleSet", "defaultRuleSet", "overrideRuleSet", "defaultMetadata", "overrideMetadata", "alias", "aliasForDeks",
	"compatibilityGroup", "compatibilityPolicy", "validateFields", "validateRules",
	"schemaTagsToAdd", "schemaTagsToRemove", "propagateSchemaTags",
}

// emptyJSON matches the values with which clients say that they do not use a feature.
var emptyJSON = regexp.MustCompile(`^(null|false|""|\[\s*\]|\{(\s*"\w+"\s*:\s*(null|\[\s*\]),?)*\s*\})$`)

// decodeBody decodes the request's body. Like Confluent, it ignores unknown members.
func (r *registryRequest) decodeBody(to any) error {
	if err := checkEncoding(r.request.Header); err != nil {
		return err
	}
	mediaType, _, _ := mime.ParseMediaType(cmp.Or(r.request.Header.Get("Content-Type"), registryType))
	switch {
	case !slices.Contains(registryTypes, mediaType) && mediaType != "application/octet-stream":
		return errcode.New(unsupportedEncoding, "header Content-Type %.100q: must be %s", mediaType, registryType)
	case len(r.body) > maxRegistryBody:
		return errcode.New(errcode.SchemaTooLarge, "the schema is too large: the limit is %d bytes", format.MaxSchemaBytes)
	case len(r.body) == 0:
		return errcode.New(emptyBody, "the request needs a JSON object as its body")
	case !utf8.Valid(r.body):
		return errcode.New(errcode.InvalidRequest, "the body must be UTF-8")
	}
	var members map[string]json.RawMessage
	if err := cmp.Or(json.Unmarshal(r.body, &members), json.Unmarshal(r.body, to)); err != nil {
		if mistyped, ok := errors.AsType[*json.UnmarshalTypeError](err); ok { // its text has the names of Go's types
			err = fmt.Errorf("%s must not be a JSON %s", cmp.Or(mistyped.Field, "it"), mistyped.Value)
		}
		return errcode.New(errcode.InvalidRequest, "invalid body: %w", err)
	}
	for _, name := range unsupportedMembers {
		if value := members[name]; value != nil && !emptyJSON.Match(value) {
			return errcode.New(errcode.SchemaChangeRefused, "Zue does not support %s: leave it out", name)
		}
	}
	return nil
}

// paginate returns the part of a list that the parameters offset and limit select.
func paginate[T any](r *registryRequest, list []T) []T {
	offset, _ := strconv.Atoi(r.query.Get("offset"))
	list = list[min(max(offset, 0), len(list)):]
	size, _ := strconv.Atoi(r.query.Get("limit"))
	if size <= 0 {
		return list
	}
	return list[:min(size, len(list))]
}

// writeList sends a page of a list as a JSON array. It converts and sends one element at a time, because all schemas
// together may not fit into the memory for a request.
func writeList[T any](r *registryRequest, list []T, convert func(T) (any, error)) error {
	taken := r.Meter.Taken()
	r.out.body = append(r.out.buffer(), '[')
	for i, element := range paginate(r, list) {
		value, err := convert(element)
		if err := cmp.Or(err, r.WriteError(), r.Meter.Account.Err()); err != nil {
			return err // if a part has been sent, the client gets invalid JSON instead of a short list
		}
		if i > 0 {
			r.out.body = append(r.out.buffer(), ',')
		}
		r.writeJSON(value)
		r.Meter.Keep(taken)
	}
	r.out.body = append(r.out.buffer(), ']')
	return nil
}
