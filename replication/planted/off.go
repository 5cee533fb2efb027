//go:build !planted

// Package planted marks the places where a test build breaks a step on purpose, to prove that the simulator notices.
package planted

// Bug reports whether to run with this bug. It is always false without the build tag planted.
func Bug(string) bool { return false }
