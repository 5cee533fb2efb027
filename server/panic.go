package server

import (
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
)

// sharedCode has the prefixes of the functions that change state which all connections share.
var sharedCode = []string{
	module + "storage.", module + "replication", module + "server/groups.", module + "server/limit.",
	module + "server.(*leading).", module + "server.(*groupLeader).", module + "server.(*groupOffsets).", module + "server.(*guests).",
}

const module = "github.com/zue-log/zue/"

// survive logs and counts a panic in the handling of a request. If shared state may be inconsistent, it panics again, which
// ends the process. The deferred function that has recovered the value must call it, because it looks at the stack of
// the panic.
func (s *service) survive(value any, client string) {
	calls := make([]uintptr, 256)
	frames := runtime.CallersFrames(calls[:runtime.Callers(0, calls)])
	for more := true; more; {
		var f runtime.Frame
		f, more = frames.Next()
		if slices.ContainsFunc(sharedCode, func(prefix string) bool { return strings.HasPrefix(f.Function, prefix) }) {
			panic(value)
		}
	}
	s.limits.panics.Add()
	s.logger.Error("panic in a request: closed the connection", "client", client, "panic", fmt.Sprint(value), "stack", string(debug.Stack()))
}

// closeAfterPanic ends the session if its goroutine panics. It must be deferred.
func (c *session) closeAfterPanic() {
	if value := recover(); value != nil {
		c.server.survive(value, c.socket.RemoteAddr().String())
		_ = c.setWriteError(errPanic) // appends in flight must not answer out of order
		c.close()
	}
}

var errPanic = errors.New("panic in a request")
