package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/sr"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/net/api"
)

// Connections is the number of concurrent requests to the source's schema registry.
const Connections = 4

// registry reads the schema registry of the source. It reads subject by subject, because not all implementations of
// Confluent's API have GET /schemas. It has its own types for the responses, because those of package sr drop the rules
// and settings that they do not know, which the import must report.
type registry struct {
	client  *sr.Client
	timeout time.Duration
}

// versionKey identifies a version of a subject.
type versionKey struct {
	subject string
	version int32
}

func (k versionKey) String() string {
	return fmt.Sprintf("subject %s, version %d", k.subject, k.version)
}

// sourceSchema is a version of a subject in the source.
type sourceSchema struct {
	api.Schema
	hasRules bool
}

func (s *sourceSchema) key() versionKey { return versionKey{s.Subject, s.Version} }

// get decodes the response for a path. It waits out a rate limit, which hosted registries have, for up to r.timeout.
func (r registry) get(ctx context.Context, path string, into any, params ...sr.Param) error {
	ctx, cancel := context.WithTimeout(sr.WithParams(ctx, params...), r.timeout)
	defer cancel()
	for {
		err := r.client.Do(ctx, http.MethodGet, path, nil, into)
		if err == nil {
			return nil
		}
		response, ok := errors.AsType[*sr.ResponseError](err)
		if !ok {
			// The error is not wrapped, because it would then get hints about the flags for Zue.
			return fmt.Errorf("read the source's registry: %v", err)
		}
		if response.StatusCode != http.StatusTooManyRequests || pause(ctx, roundPause) != nil {
			return fmt.Errorf("read the source's registry: %s: status %d: %w", response.URL, response.StatusCode, err)
		}
	}
}

// getOptional is like get, but leaves into unchanged if the registry has nothing at the path.
func (r registry) getOptional(ctx context.Context, path string, into any, params ...sr.Param) error {
	err := r.get(ctx, path, into, params...)
	if hasStatus(err, http.StatusNotFound) {
		return nil
	}
	return err
}

// hasStatus reports whether the source's registry has responded with one of the HTTP statuses.
func hasStatus(err error, statuses ...int) bool {
	response, ok := errors.AsType[*sr.ResponseError](err)
	return ok && slices.Contains(statuses, response.StatusCode)
}

// schemas returns all versions of the subjects, including the soft-deleted ones.
func (r registry) schemas(ctx context.Context, subjects []string) ([]*sourceSchema, error) {
	bySubject := make([][]*sourceSchema, len(subjects))
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(Connections)
	for i, subject := range subjects {
		reads.Go(func() (err error) {
			bySubject[i], err = r.versions(ctx, subject)
			return err
		})
	}
	err := reads.Wait()
	return slices.Concat(bySubject...), err
}

// versions returns the versions of a subject in ascending order.
func (r registry) versions(ctx context.Context, subject string) (schemas []*sourceSchema, err error) {
	path := "/subjects/" + url.PathEscape(subject) + "/versions"
	// In the opposite order, a version that is registered between the two requests would look soft-deleted.
	var all, live []int32
	if err := r.get(ctx, path, &all, sr.ShowDeleted); err != nil {
		return nil, err
	}
	if err := r.getOptional(ctx, path, &live); err != nil {
		return nil, err
	}
	slices.Sort(all)
	for _, version := range all {
		var response struct {
			api.Schema
			SchemaType string         `json:"schemaType"`
			RuleSet    map[string]any `json:"ruleSet"`
		}
		if err := r.get(ctx, fmt.Sprint(path, "/", version), &response, sr.ShowDeleted); err != nil {
			return nil, err
		}
		s := &sourceSchema{Schema: response.Schema, hasRules: isSet(response.RuleSet)}
		s.Type = cmp.Or(response.SchemaType, api.Avro)
		s.Deleted = !slices.Contains(live, version)
		schemas = append(schemas, s)
	}
	return schemas, nil
}

// isSet reports whether a JSON value contains anything but null, false and empty strings, arrays and objects.
func isSet(value any) bool {
	switch v := value.(type) {
	case map[string]any:
		return isSet(slices.Collect(maps.Values(v)))
	case []any:
		return slices.ContainsFunc(v, isSet)
	}
	return value != nil && value != false && value != ""
}

// maxID returns the highest id that the registry has given out. If the registry ignores fetchMaxId, that is the highest
// id of the given schemas.
func (r registry) maxID(ctx context.Context, schemas []*sourceSchema) (id int32, err error) {
	for _, s := range schemas {
		id = max(id, s.ID)
	}
	var response struct {
		MaxID int32 `json:"maxId"`
	}
	err = r.getOptional(ctx, fmt.Sprint("/schemas/ids/", id), &response, sr.FetchMaxID)
	return max(id, response.MaxID), err
}

// settings returns the settings of a subject, or of the registry for "", and the names of those that Zue does not have.
func (r registry) settings(ctx context.Context, subject string) (s api.SchemaSettings, others []string, err error) {
	scope := ""
	if subject != "" {
		scope = "/" + url.PathEscape(subject)
	}
	var config map[string]any
	if err := r.getOptional(ctx, "/config"+scope, &config); err != nil {
		return s, nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(config)) {
		switch value := config[name]; {
		case name == "compatibilityLevel":
			s.Compatibility, _ = value.(string)
		case name == "normalize" && value != nil:
			s.Normalize = new(isSet(value))
		case isSet(value):
			others = append(others, name)
		}
	}
	err = r.getOptional(ctx, "/mode"+scope, &s)
	return s, others, err
}
