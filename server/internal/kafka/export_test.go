package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// PlantPanic makes a request panic, until the call of undo.
func PlantPanic(key kmsg.Key) (undo func()) {
	handle := apis[key].handle
	apis[key].handle = func(*session, kmsg.Request) error { panic("planted") }
	return func() { apis[key].handle = handle }
}
