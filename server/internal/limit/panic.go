package limit

import (
	"fmt"
	"log/slog"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
)

// sharedCode lists the name prefixes of functions that modify state shared by all connections. A panic inside one of
// them ends the process.
var sharedCode = []string{
	module + "storage.",
	module + "replication",
	module + "server/internal/groups.",
	module + "server/internal/coordinator.",
	module + "server/internal/txn.",
	module + "server/internal/limit.",
	module + "server/internal/cluster.",
	module + "server/internal/conn.(*unauthenticatedConns).",
}

const (
	// module is the prefix of the names of Zue's functions in stack traces.
	module = "github.com/zue-log/zue/"
	// forwardedRoot names the handler for requests that another node has forwarded. After a panic in a request,
	// [Limits.Survive] ends the process if any function on the stack could have left shared state half updated. It
	// ignores the callers of this handler, because they only deliver the request.
	forwardedRoot = module + "server/internal/broker.(*Broker).serveForwarded"
)

// Survive logs and counts a panic in the handling of a request. If shared state may be inconsistent, it panics again,
// which ends the process. The deferred function that has recovered the value must call it, because it looks at the
// stack of the panic.
func (l *Limits) Survive(value any, logger *slog.Logger, client string) {
	calls := make([]uintptr, 256)
	frames := runtime.CallersFrames(calls[:runtime.Callers(2, calls)]) // without Survive itself
	// Search the stack for a function that modifies shared state (sharedCode). For a request that another node has
	// forwarded, stop at its handler (forwardedRoot), because the handler's callers have modified nothing.
	var f runtime.Frame
	for more := true; more && f.Function != forwardedRoot; {
		f, more = frames.Next()
		if slices.ContainsFunc(sharedCode, func(prefix string) bool { return strings.HasPrefix(f.Function, prefix) }) {
			panic(value)
		}
	}
	l.Reached.Panics.Add()
	logger.Error("panic in a request", "client", client, "panic", fmt.Sprint(value), "stack", string(debug.Stack()))
}
