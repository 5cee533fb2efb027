package web

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"strings"
	"sync"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/server/internal/argument"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	jsonType = "application/json"
	// schemaPrefix begins a reference to a named schema in the OpenAPI document.
	schemaPrefix = "#/components/schemas/"
	// maxChangeBytes limits the size of a request body, except for requests that append records.
	maxChangeBytes = 64 << 10
)

// buildAPI returns the router for all paths under /v1, including /v1/openapi.json.
func (s *Server) buildAPI() *router {
	mux := new(router)
	s.addDescribedRoutes(mux)
	for _, op := range s.options.Operations {
		mux.Handle(op.HTTP, routeOf(op))
	}
	description := sync.OnceValue(s.buildDescription) // only when it is first requested
	mux.HandleFunc("GET /v1/openapi.json", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", jsonType)
		_, _ = w.Write(description()) // the connection records write errors
	})
	return mux
}

// addDescribedRoutes adds the routes that the huma framework serves to mux, and returns their OpenAPI description.
func (s *Server) addDescribedRoutes(mux *router) *huma.OpenAPI {
	strictJSON := huma.Format{Marshal: huma.DefaultJSONFormat.Marshal, Unmarshal: recordtext.DecodeWithIntegers}
	routes := humago.New(mux, huma.Config{
		OpenAPI: describeAPI(), Formats: map[string]huma.Format{jsonType: strictJSON, "json": strictJSON},
		RejectUnknownQueryParameters: true, Transformers: []huma.Transformer{captureValidationErrors},
	})
	addAppends(routes)
	addReads(routes)
	addQueues(routes)
	handle(routes, "GET /v1/cluster", "describeCluster", "Describe the state of all nodes", s.describeCluster)
	handle(routes, "GET /v1/cluster/clients", "listClusterClients", "List the connections of all nodes", s.listClients)
	handle(routes, "GET /v1/value", "understandValue", "Show how Zue reads a setting or a quota", understandValue)
	return routes.OpenAPI()
}

// buildDescription returns the OpenAPI document as JSON.
func (s *Server) buildDescription() []byte {
	// Start from a copy of the routes, because huma validates requests with the schemas of the real ones.
	d := s.addDescribedRoutes(new(router))
	for _, op := range s.options.Operations {
		d.AddOperation(routeOf(op).describe(d.Components.Schemas))
	}
	completeDescription(d)
	allowAdditionsToResponses(d)
	b, _ := json.Marshal(d) // cannot fail, as a test checks
	return b
}

// describeAPI returns the skeleton of the OpenAPI document, to which the operations are added later.
func describeAPI() *huma.OpenAPI {
	return &huma.OpenAPI{
		Info: &huma.Info{
			Title:       "Zue",
			Version:     "1",
			Description: "Every node serves all requests. A server without users requires no authentication.",
		},
		Components: &huma.Components{
			Schemas: huma.NewMapRegistry(schemaPrefix, huma.DefaultSchemaNamer),
			SecuritySchemes: map[string]*huma.SecurityScheme{
				"password": {Type: "http", Scheme: "basic"}, "token": {Type: "http", Scheme: "bearer"},
			},
		},
		Security: []map[string][]string{{"password": {}}, {"token": {}}, {}},
	}
}

// completeDescription finishes the OpenAPI document. It replaces the huma framework's error schemas with Zue's RFC 9457
// problem schema, and adds a pattern to base64 fields, because validators ignore contentEncoding.
func completeDescription(d *huma.OpenAPI) {
	failure := &huma.Response{
		Description: "A problem (RFC 9457)",
		Content:     map[string]*huma.MediaType{"application/problem+json": {Schema: schemaOf[problem](d)}},
	}
	for _, op := range operationsOf(d) {
		op.Responses["default"] = failure
	}
	delete(d.Components.Schemas.Map(), "ErrorModel")
	delete(d.Components.Schemas.Map(), "ErrorDetail")
	for _, schema := range d.Components.Schemas.Map() {
		for _, member := range schema.Properties {
			if member.ContentEncoding == "base64" {
				member.Pattern = base64Pattern
			}
		}
	}
}

// operationsOf returns all operations of an OpenAPI document.
func operationsOf(d *huma.OpenAPI) (all []*huma.Operation) {
	for _, p := range d.Paths {
		for _, op := range []*huma.Operation{p.Get, p.Post, p.Patch, p.Delete} {
			if op != nil {
				all = append(all, op)
			}
		}
	}
	return all
}

// schemaOf returns a reference to the schema of a type.
func schemaOf[T any](d *huma.OpenAPI) *huma.Schema {
	const allowRef, nameHint = true, ""
	return d.Components.Schemas.Schema(reflect.TypeFor[T](), allowRef, nameHint)
}

// captureValidationErrors is a huma response transformer that intercepts validation errors and stores them in the
// session, so that they are sent in Zue's error format. Overriding the global huma.NewError instead would affect other
// users of huma in a program that embeds the server through zuetest.
func captureValidationErrors(ctx huma.Context, _ string, body any) (any, error) {
	refusal, ok := body.(*huma.ErrorModel)
	if !ok {
		return body, nil
	}
	kind := errcode.InvalidRequest
	texts := []string{}
	if refusal.Status == http.StatusRequestEntityTooLarge {
		kind = errcode.TooLarge
	}
	for _, e := range refusal.Errors[:min(len(refusal.Errors), argument.MaxViolations)] {
		texts = append(texts, fmt.Sprintf("%s: %s", e.Location, e.Message))
	}
	if len(texts) == 0 {
		texts = append(texts, refusal.Detail)
	}
	sessionOf(ctx.Context()).failure = errcode.New(kind, "%s", strings.Join(texts, "; "))
	return nil, nil
}

// withBody wraps a handler's result in the form that the huma framework sends as a JSON response body.
type withBody[T any] struct{ Body T }

// handle registers an API endpoint whose result is sent as JSON. route is the method and path, such as "GET
// /v1/cluster". The huma framework derives validation and OpenAPI schemas from the struct tags of In and Out.
func handle[In, Out any](
	routes huma.API, route, id, summary string, handler func(*session, *In) (Out, error),
) *huma.Operation {
	const defaultStatus = 0 // huma chooses
	return register(routes, route, id, summary, defaultStatus, func(x *session, in *In) (*withBody[Out], error) {
		out, err := handler(x, in)
		return &withBody[Out]{out}, err
	})
}

// register registers an API endpoint with the huma framework, and returns its OpenAPI description for the caller to
// amend. An error from handler is stored in the session, which sends the error response.
func register[In, Out any](
	routes huma.API, route, id, summary string, status int, handler func(*session, *In) (*Out, error),
) *huma.Operation {
	method, path, _ := strings.Cut(route, " ")
	op := huma.Operation{
		Method:        method,
		Path:          path,
		OperationID:   id,
		Summary:       summary,
		DefaultStatus: status,
		MaxBodyBytes:  maxChangeBytes,
		Middlewares:   huma.Middlewares{prepare},
	}
	// huma.Register does not return the description that it builds, so capture it with a hook.
	var described *huma.Operation
	routes.OpenAPI().OnAddOperation = []huma.AddOpFunc{func(_ *huma.OpenAPI, op *huma.Operation) { described = op }}
	huma.Register(routes, op, func(ctx context.Context, in *In) (*Out, error) {
		x := sessionOf(ctx)
		out, err := handler(x, in)
		if err != nil {
			x.failure, out = err, nil
		}
		return out, nil
	})
	return described
}

// prepare is a middleware that runs Zue's own request checks before huma's. It also makes huma parse the body as JSON
// whatever its Content-Type, because curl -d labels every body as a form.
func prepare(ctx huma.Context, next func(huma.Context)) {
	x := sessionOf(ctx.Context())
	if x.failure = x.checkInput(); x.failure != nil {
		return
	}
	if x.failure = respellQuery(x.request, ctx.Operation().Parameters); x.failure != nil {
		return
	}
	if humaReadsBody := ctx.Operation().BodyReadTimeout != 0; humaReadsBody {
		delete(x.request.Header, "Content-Type")
		x.request.Body = io.NopCloser(bytes.NewReader(x.body))
	}
	next(ctx)
}

// checkWritable returns an error if the HTTP API or the whole cluster is read-only.
func (x *session) checkWritable() error {
	if x.server.options.ReadOnly {
		return errcode.New(errcode.ClusterForbidden,
			"this server allows no changes over HTTP, because it runs with --console read-only")
	}
	return x.caller.CheckNotDrill()
}

// staleHeader marks a response from a node that could not confirm that its data is current.
const staleHeader = "Zue-Stale"

// Consistency holds the query parameter "stale" of the endpoints that a node serves from its own copy of the log. It is
// exported for huma.
type Consistency struct {
	Stale bool `query:"stale" doc:"A node that cannot catch up with a leader responds with the data that it has, and with the header Zue-Stale, instead of with status 503."`
}

// catchUp waits until this node has every change that the cluster has acknowledged. If the node cannot catch up,
// catchUp fails or, if the client accepts stale data, marks the response as stale.
func (x *session) catchUp(wanted Consistency) error {
	if err := x.caller.CheckMember(); err != nil {
		return err
	}
	if !wanted.Stale {
		err := x.caller.AwaitCurrent()
		if errors.Is(err, errcode.NotLeader) {
			return errcode.New(errcode.NotLeader, "%w; stale=true reads without a leader", err)
		}
		return err
	}
	if !x.caller.CatchUp() {
		x.caller.AcceptsStale = true
		x.out.header.Set(staleHeader, "true")
	}
	return nil
}

// optional is a request parameter whose absence can be told from its zero value.
type optional[T any] struct {
	value T
	set   bool
}

// Schema implements huma.SchemaProvider.
func (*optional[T]) Schema(r huma.Registry) *huma.Schema {
	return huma.SchemaFromType(r, reflect.TypeFor[T]())
}

// Receiver implements huma.ParamWrapper.
func (o *optional[T]) Receiver() reflect.Value { return reflect.ValueOf(&o.value).Elem() }

// OnParamSet implements huma.ParamReactor.
func (o *optional[T]) OnParamSet(set bool, _ any) { o.set = set }
