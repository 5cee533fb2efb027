package server

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/server/internal/native"
	"github.com/zue-log/zue/server/internal/web"
	"github.com/zue-log/zue/storage"
)

// Go needs no import to call a method of a value, so the rules for imports alone do not keep a protocol from the log.
func TestProtocolsCannotReachTheLog(t *testing.T) {
	unchecked := []reflect.Type{
		reflect.TypeFor[broker.Broker](), reflect.TypeFor[broker.Node](),
		reflect.TypeFor[replication.Node](), reflect.TypeFor[storage.Log](),
	}
	paths := map[reflect.Type]string{}
	addReachable(paths, reflect.TypeFor[kafka.Options](), "kafka.Options")
	addReachable(paths, reflect.TypeFor[web.Options](), "web.Options")
	for in := range reflect.TypeOf(native.Protocol).Ins() {
		addReachable(paths, in, "native.Protocol")
	}
	require.Contains(t, paths, reflect.TypeFor[broker.Fetch](), "the search follows methods and their results")
	for _, typ := range unchecked {
		require.Empty(t, paths[typ], "a protocol can get a %s", typ)
	}
}

// addReachable adds the types that another package can get from a value of type t, each with one path to it.
func addReachable(paths map[reflect.Type]string, t reflect.Type, path string) {
	if paths[t] != "" {
		return
	}
	paths[t] = path
	for m := range t.Methods() {
		if m.IsExported() {
			addReachable(paths, m.Type, path+"."+m.Name)
		}
	}
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Chan, reflect.Map:
		addReachable(paths, t.Elem(), path)
	case reflect.Func:
		for out := range t.Outs() {
			addReachable(paths, out, path+"()")
		}
		for in := range t.Ins() {
			if in.Kind() == reflect.Func { // a callback gets its arguments
				for argument := range in.Ins() {
					addReachable(paths, argument, path+"(callback)")
				}
			}
		}
	case reflect.Struct:
		addReachable(paths, reflect.PointerTo(t), path)
		for _, f := range reflect.VisibleFields(t) {
			if f.IsExported() {
				addReachable(paths, f.Type, path+"."+f.Name)
			}
		}
	}
}
