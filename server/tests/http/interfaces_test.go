package http_test

import (
	"net/http"
	"reflect"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness/reference"
)

func TestHTTPInterface(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	document := servertest.NewAPI(t, addr).Want(http.StatusOK, "GET /v1/openapi.json", "")
	reference.CheckInterface(t, "http", reference.OpenAPIFacts(t, document))
}

// Nodes of different releases forward operations to each other. TestHTTPInterface covers those that clients can call.
func TestInternalOperationsInterface(t *testing.T) {
	t.Parallel()
	_, s, _ := servertest.Start(t, storage.Options{})
	// The broker does not export its internal operations, so that no protocol can call them.
	table := reflect.ValueOf(s.Broker).Elem().FieldByName("operations")
	var facts []string
	for name, op := range *(*map[string]*broker.Operation)(table.Addr().UnsafePointer()) {
		if !op.Public() {
			facts = append(facts, reference.RequestFacts(name+" argument", op.Argument)...)
			facts = append(facts, reference.ResponseFacts(name+" result", op.Result)...)
		}
	}
	reference.CheckInterface(t, "internal-operations", facts)
}

// A client that is generated from the description, or validates with it, must accept what later versions add.
func TestDescriptionAllowsAdditionsToResponses(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	type description struct {
		Paths      map[string]map[string]struct{ Responses any }
		Components struct{ Schemas map[string]any }
	}
	d := servertest.Decoded[description](t, servertest.NewAPI(t, addr).Want(http.StatusOK, "GET /v1/openapi.json", ""))
	var check func(route string, node any)
	check = func(route string, node any) {
		object, _ := node.(map[string]any)
		require.NotEqual(t, false, object["additionalProperties"], route)
		require.NotContains(t, object, "enum", route)
		if ref, ok := object["$ref"].(string); ok {
			target := d.Components.Schemas[strings.TrimPrefix(ref, "#/components/schemas/")]
			require.NotNil(t, target, ref)
			check(route+" "+ref, target)
		}
		list, _ := node.([]any)
		for _, child := range list {
			check(route, child)
		}
		for _, child := range object {
			check(route, child)
		}
	}
	for path, methods := range d.Paths {
		for method, op := range methods {
			check(method+" "+path, op.Responses)
		}
	}
}

// The description is built when it is first requested. That must not change the schemas with which other requests are
// being validated, as the race detector checks.
func TestDescriptionIsBuiltBesideRequests(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	const receive = "POST /v1/queues/g/receive"
	a.Want(http.StatusBadRequest, receive, `{"topic":5}`)
	var wg sync.WaitGroup
	wg.Go(func() {
		for range 100 {
			a.Want(http.StatusBadRequest, receive, `{"topic":5}`)
		}
	})
	a.Want(http.StatusOK, "GET /v1/openapi.json", "")
	wg.Wait()
}
