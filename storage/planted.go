//go:build !planted

package storage

// planted reports whether the named deliberate bug is switched on, to test that the simulator finds it. It is always
// false without the build tag planted.
func planted(string) bool { return false }
