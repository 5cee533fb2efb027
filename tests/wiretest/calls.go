package wiretest

import (
	"encoding/json"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Calls reports whether the frame f is a request to call the API operation op.
func Calls[A, R any](f wire.Frame, op api.Op[A, R]) bool {
	if f.Type != wire.TypeCallRequest {
		return false
	}
	m, err := wire.Parse[wire.CallRequest](f.Payload)
	return err == nil && m.Operation == op.Name
}

// Argument decodes the JSON argument of the API call in the frame f.
func Argument[A any](f wire.Frame) (argument A, err error) {
	m, err := wire.Parse[wire.CallRequest](f.Payload)
	if err != nil {
		return argument, err
	}
	err = json.Unmarshal(m.Argument, &argument)
	return argument, err
}

// Result returns an action that makes the proxy respond to an API call with result, encoded as JSON.
func Result(result any) *Action {
	encoded, err := json.Marshal(result)
	if err != nil {
		return Refuse(wire.CodeIOError, err.Error())
	}
	return &Action{Reply: wire.CallResponse{Result: encoded}.AppendTo(nil)}
}
