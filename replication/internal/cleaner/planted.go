//go:build !planted

package cleaner

// planted reports whether to run with this bug, which the simulator must then find. It is always false without the
// build tag planted.
func planted(string) bool { return false }
