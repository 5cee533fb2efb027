//go:build !darwin

package server

import (
	"os"
	"strings"
)

// bootID returns an id that changes when the machine restarts, or "" if there is none.
func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id))
}
