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
	// maxChangeBytes is the length of the longest body, except for appends.
	maxChangeBytes = 64 << 10
)

// buildAPI returns the routes under /v1: the operations, and their description.
func (s *Server) buildAPI() *http.ServeMux {
	mux := http.NewServeMux()
	strictJSON := huma.Format{Marshal: huma.DefaultJSONFormat.Marshal, Unmarshal: recordtext.Decode}
	routes := humago.New(mux, huma.Config{
		OpenAPI: describeAPI(), Formats: map[string]huma.Format{jsonType: strictJSON, "json": strictJSON},
		RejectUnknownQueryParameters: true, Transformers: []huma.Transformer{keepViolations},
	})
	addAppends(routes)
	addReads(routes)
	addQueues(routes)
	handle(routes, "GET /v1/cluster", "describeCluster", "Describe the state of all nodes", s.describeCluster)

	for _, op := range s.o.Operations {
		mux.Handle(op.HTTP, routeOf(op))
	}

	description := sync.OnceValue(func() []byte {
		for _, op := range s.o.Operations {
			routes.OpenAPI().AddOperation(routeOf(op).describe(routes.OpenAPI().Components.Schemas))
		}
		completeDescription(routes.OpenAPI())
		b, _ := json.Marshal(routes.OpenAPI()) // a test reads it
		return b
	})
	mux.HandleFunc("GET /v1/openapi.json", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", jsonType)
		_, _ = w.Write(description()) // see response
	})
	return mux
}

// describeAPI returns a description without operations.
func describeAPI() *huma.OpenAPI {
	return &huma.OpenAPI{
		Info: &huma.Info{Title: "Zue", Version: "1", Description: "Each node answers all requests. A server without users needs no login."},
		Components: &huma.Components{
			Schemas:         huma.NewMapRegistry("#/components/schemas/", huma.DefaultSchemaNamer),
			SecuritySchemes: map[string]*huma.SecurityScheme{"password": {Type: "http", Scheme: "basic"}, "token": {Type: "http", Scheme: "bearer"}},
		},
		Security: []map[string][]string{{"password": {}}, {"token": {}}, {}},
	}
}

// completeDescription replaces huma's errors by problems. It adds a pattern to base64, because validators ignore contentEncoding.
func completeDescription(d *huma.OpenAPI) {
	failure := &huma.Response{Description: "A problem (RFC 9457)", Content: map[string]*huma.MediaType{"application/problem+json": {Schema: schemaOf[problem](d)}}}
	for _, p := range d.Paths {
		for _, op := range []*huma.Operation{p.Get, p.Post, p.Patch, p.Delete} {
			if op != nil {
				op.Responses["default"] = failure
			}
		}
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

// schemaOf returns a reference to the schema of a type.
func schemaOf[T any](d *huma.OpenAPI) *huma.Schema {
	return d.Components.Schemas.Schema(reflect.TypeFor[T](), true, "")
}

// keepViolations turns huma's answer to an invalid request into the failure of its session. Changing huma.NewError instead would affect
// the other users of huma in a program with zuetest.
func keepViolations(ctx huma.Context, _ string, answer any) (any, error) {
	refusal, ok := answer.(*huma.ErrorModel)
	if !ok {
		return answer, nil
	}
	kind, texts := errcode.InvalidRequest, []string{}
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

// withBody is the output of an operation that answers with JSON.
type withBody[T any] struct{ Body T }

// handle adds an operation that answers with JSON. route is its method and path. The tags of In and Out describe it to huma.
func handle[In, Out any](routes huma.API, route, id, summary string, answer func(*session, *In) (Out, error)) *huma.Operation {
	return register(routes, route, id, summary, 0, func(x *session, in *In) (*withBody[Out], error) {
		out, err := answer(x, in)
		return &withBody[Out]{out}, err
	})
}

// register adds an operation, and returns its description.
func register[In, Out any](routes huma.API, route, id, summary string, status int, answer func(*session, *In) (*Out, error)) *huma.Operation {
	method, path, _ := strings.Cut(route, " ")
	op := huma.Operation{
		Method: method, Path: path, OperationID: id, Summary: summary, DefaultStatus: status, MaxBodyBytes: maxChangeBytes,
		Middlewares: huma.Middlewares{prepare},
	}
	var described *huma.Operation
	routes.OpenAPI().OnAddOperation = []huma.AddOpFunc{func(_ *huma.OpenAPI, op *huma.Operation) { described = op }}
	huma.Register(routes, op, func(ctx context.Context, in *In) (*Out, error) {
		x := sessionOf(ctx)
		out, err := answer(x, in)
		if err != nil {
			x.failure, out = err, nil
		}
		return out, nil
	})
	return described
}

// prepare adds rules to huma's. A body is JSON whatever its type, because curl -d calls it a form.
func prepare(ctx huma.Context, next func(huma.Context)) {
	x := sessionOf(ctx.Context())
	x.failure = x.checkInput()
	if x.failure != nil {
		return
	}
	if ctx.Operation().BodyReadTimeout != 0 { // huma reads the body
		delete(x.request.Header, "Content-Type")
		x.request.Body = io.NopCloser(bytes.NewReader(x.body))
	}
	next(ctx)
}

// checkWritable returns a fault if the server refuses all changes.
func (x *session) checkWritable() error {
	if x.server.o.ReadOnly {
		return errcode.New(errcode.ClusterForbidden, "this server allows no changes over HTTP, because it runs with --console read-only")
	}
	return nil
}

// staleHeader marks a response from a node that could not confirm that its data is current.
const staleHeader = "Zue-Stale"

// Consistency is the parameter of the operations that a node answers from its own copy of the log. It is exported for huma.
type Consistency struct {
	Stale bool `query:"stale" doc:"A node that cannot catch up with a leader responds with the data that it has, and with the header Zue-Stale, instead of with status 503."`
}

// catchUp waits until the node has all acknowledged changes. Without a quorum, it fails unless the client accepts stale data.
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
		x.out.header.Set(staleHeader, "true")
	}
	return nil
}

// optional is a parameter that may be missing.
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
