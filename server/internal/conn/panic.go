package conn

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
	module + "storage.", module + "replication", module + "server/internal/groups.", module + "server/internal/coordinator.",
	module + "server/internal/limit.", module + "server/internal/cluster.", module + "server/internal/conn.(*guests).",
}

const module = "github.com/zue-log/zue/"

// Survive logs and counts a panic in the handling of a request. If shared state may be inconsistent, it panics again, which
// ends the process. The deferred function that has recovered the value must call it, because it looks at the stack of
// the panic.
func (c *Conn) Survive(value any) {
	calls := make([]uintptr, 256)
	frames := runtime.CallersFrames(calls[:runtime.Callers(0, calls)])
	for more := true; more; {
		var f runtime.Frame
		f, more = frames.Next()
		if slices.ContainsFunc(sharedCode, func(prefix string) bool { return strings.HasPrefix(f.Function, prefix) }) {
			panic(value)
		}
	}
	c.server.Limits.Reached.Panics.Add()
	c.server.Logger.Error("panic in a request: closed the connection", "client", c.socket.RemoteAddr().String(), "panic", fmt.Sprint(value), "stack", string(debug.Stack()))
}

// CloseAfterPanic closes the connection if its goroutine panics. It must be deferred.
func (c *Conn) CloseAfterPanic() {
	if value := recover(); value != nil {
		c.Survive(value)
		_ = c.answers.fail(errors.New("panic in a request")) // appends in flight must not answer out of order
		c.Close()
	}
}
