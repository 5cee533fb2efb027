// Package api declares Zue's administrative operations, with their arguments and results. A server offers each
// operation as a route of its HTTP API, and as a call request of Zue's protocol. docs/internals/operations.md has the
// design.
//
// An argument is a struct, which travels as a JSON object. A member is required unless its tag has omitempty or
// omitzero. The tags doc, default, enum, pattern, minimum, maxLength and so on are those of JSON Schema. The server
// enforces them in both protocols, and publishes them in its OpenAPI description.
package api

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/zue-log/zue/net/wire"
)

// Op declares an administrative operation, such as creating a topic, with an argument of type A and a result of type R.
type Op[A, R any] Spec

// Spec holds the name and routing of an administrative operation: everything but its argument and result types.
type Spec struct {
	// Name identifies the operation in Zue's protocol, between nodes and in OpenAPI, for example "topic.trim".
	Name string
	// HTTP is the method and the path, for example "POST /v1/topics/{topic}/trim". A wildcard is a member of the
	// argument. The other members are in the query for GET and DELETE, and otherwise in the body. Without a route, only
	// nodes can call the operation.
	HTTP string
	// Summary is one line for the OpenAPI description.
	Summary string
	// Creates is the path of the resource that the operation creates, or "". Over HTTP, success then has the status
	// 201.
	Creates string
	// OnLeader says that the handler runs on the leader. Otherwise it runs on the node that the client has asked.
	OnLeader bool
	// AboutNode says that the result describes the node that received the request. The node therefore responds even if
	// it lags or was removed from the cluster.
	AboutNode bool
}

// Public reports whether clients can call the operation. Operations without an HTTP route are used only between nodes.
func (s Spec) Public() bool { return s.HTTP != "" }

// Changes reports whether the operation is public, and can change something.
func (s Spec) Changes() bool { return s.Public() && !strings.HasPrefix(s.HTTP, "GET ") }

// Repeater is implemented by operation arguments that may be unsafe to retry after a lost response. Arguments that do
// not implement it can always be retried.
type Repeater interface{ Repeatable() bool }

// None is the argument or the result of an operation that has none.
type None = struct{}

// ErrNotUTF8 is returned for an argument that contains invalid UTF-8, which JSON encoding would silently alter.
var ErrNotUTF8 = errors.New("a name or value is not UTF-8")

// Request returns the request that calls the operation in Zue's protocol. The error is [ErrNotUTF8], a
// [*wire.FrameError] if the argument is too large, or that of [json.Marshal].
func (op Op[A, R]) Request(argument A) (wire.CallRequest, error) {
	encoded, err := json.Marshal(argument)
	if err != nil {
		return wire.CallRequest{}, err
	}
	// Marshal silently replaces invalid UTF-8 with the escape \ufffd, and writes that escape for nothing else. Remove
	// escaped backslashes before the search, so that the valid text \\ufffd does not match.
	if bytes.Contains(bytes.ReplaceAll(encoded, []byte(`\\`), nil), []byte(`\ufffd`)) {
		return wire.CallRequest{}, ErrNotUTF8
	}
	if len(encoded) > wire.MaxCallJSON {
		return wire.CallRequest{}, &wire.FrameError{Length: uint32(len(encoded)), Limit: wire.MaxCallJSON}
	}
	return wire.CallRequest{Operation: op.Name, Argument: encoded}, nil
}

// Result parses the payload of a [wire.CallResponse]. It ignores unknown members, which a later server may add.
func (op Op[A, R]) Result(payload []byte) (result R, err error) {
	m, err := wire.Parse[wire.CallResponse](payload)
	if err != nil {
		return result, err
	}
	if err := json.Unmarshal(m.Result, &result); err != nil {
		return result, fmt.Errorf("result of %s: %w", op.Name, err)
	}
	return result, nil
}
