//go:build !planted

// Package planted lets a test build switch on deliberate bugs, to prove that the simulator notices them.
// It also marks rare branches, to prove that the simulator reaches them.
package planted

// Bug reports whether the deliberate bug with this name is switched on, to test that the simulator finds it. It is
// always false without the build tag planted.
func Bug(string) bool { return false }

// Rare marks a branch that the simulator must reach. The name must be a unique string literal, because a test finds the
// calls in the source files: see docs/internals/simulator.md. Rare does nothing without the build tag planted.
func Rare(string) {}
