package limit

import (
	"fmt"
	"log/slog"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
)

// sharedCode has the prefixes of the functions that change state which all connections share.
var sharedCode = []string{
	module + "storage.", module + "replication", module + "server/internal/groups.", module + "server/internal/coordinator.",
	module + "server/internal/txn.",
	module + "server/internal/limit.", module + "server/internal/cluster.", module + "server/internal/conn.(*guests).",
}

const (
	module = "github.com/zue-log/zue/"
	// forwardedRoot begins the handling of a forwarded request. Its callers have changed nothing.
	forwardedRoot = module + "server/internal/broker.(*Broker).Answer"
)

// Survive logs and counts a panic in the handling of a request. If shared state may be inconsistent, it panics again, which
// ends the process. The deferred function that has recovered the value must call it, because it looks at the stack of
// the panic.
func (l *Limits) Survive(value any, logger *slog.Logger, client string) {
	calls := make([]uintptr, 256)
	frames := runtime.CallersFrames(calls[:runtime.Callers(2, calls)]) // without Survive itself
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
