//go:build !planted

// Package planted marks the places where a test build breaks a step on purpose, to prove that the simulator notices.
// It also marks rare branches, to prove that the simulator reaches them.
package planted

// Bug reports whether to run with this bug. It is always false without the build tag planted.
func Bug(string) bool { return false }

// Rare marks a branch that the simulator must reach. The name must be a unique string literal, because a test finds the marks
// in the source files: see docs/internals/simulator.md. Rare does nothing without the build tag planted.
func Rare(string) {}
