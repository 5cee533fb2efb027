package wiretest

import (
	"encoding/json"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Calls reports whether a request calls an operation.
func Calls[A, R any](f wire.Frame, op api.Op[A, R]) bool {
	if f.Type != wire.TypeCallRequest {
		return false
	}
	m, err := wire.Parse[wire.CallRequest](f.Payload)
	return err == nil && m.Operation == op.Name
}

// Argument returns the argument of a call request.
func Argument[A any](f wire.Frame) (argument A, err error) {
	m, err := wire.Parse[wire.CallRequest](f.Payload)
	if err != nil {
		return argument, err
	}
	err = json.Unmarshal(m.Argument, &argument)
	return argument, err
}

// Result returns the action that responds to a call with a result.
func Result(result any) *Action {
	encoded, err := json.Marshal(result)
	if err != nil {
		return Refuse(wire.CodeIOError, err.Error())
	}
	return &Action{Reply: wire.CallResponse{Result: encoded}.AppendTo(nil)}
}
