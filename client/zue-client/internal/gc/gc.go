// Package gc makes garbage collections rare in zue-client, unless $GOGC is set. By default, Go collects a small heap
// after each 4 MiB of allocations. A short command would collect twice, and the produce command hundreds of times a
// second.
//
// It is a package of its own, with few imports, so that it is initialized before the libraries that allocate the most.
package gc

import (
	"os"
	"runtime"
	"runtime/debug"
)

const (
	// firstPercent delays the first collection until the heap has 16 MiB.
	firstPercent = 400
	ballastBytes = 16 << 20
)

// ballast is never used. It counts as live memory, so the heap may grow by that much more between two collections. A
// high percentage would instead multiply the memory of a command that holds a lot.
var ballast []byte

func init() {
	if os.Getenv("GOGC") != "" {
		return
	}
	usualPercent := debug.SetGCPercent(firstPercent)
	// The cleanup runs after the first collection. Allocating the ballast now would start one.
	runtime.AddCleanup(new(*byte), func(percent int) {
		ballast = make([]byte, ballastBytes)
		runtime.KeepAlive(ballast)
		debug.SetGCPercent(percent)
	}, usualPercent)
}
