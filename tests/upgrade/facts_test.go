//go:build upgrade

package upgrade

import "fmt"

// facts remembers what must exist after a series of changes, such as the keys of a compacted topic. Each fact has a
// name and a value. One task uses it, and the checker while that task is paused.
type facts struct {
	values map[string]string
	// uncertain has the names of the facts for which a change has failed. Such a change may still take effect, even
	// after a later one, so these facts are no longer checked.
	uncertain map[string]bool
}

func newFacts() *facts { return &facts{map[string]string{}, map[string]bool{}} }

// set notes the outcome of a change. The value "" stands for a deletion.
func (f *facts) set(name, value string, err error) {
	if err != nil {
		f.uncertain[name] = true
	}
	if value == "" || f.uncertain[name] {
		delete(f.values, name)
	} else {
		f.values[name] = value
	}
}

// check requires that exactly the acknowledged facts exist, apart from the uncertain ones.
func (f *facts) check(found map[string]string) error {
	for name, value := range f.values {
		if found[name] != value {
			return fmt.Errorf("%s must be %q, but is %q", name, value, found[name])
		}
	}
	for name, value := range found {
		if f.values[name] == "" && !f.uncertain[name] {
			return fmt.Errorf("%s must not exist, but is %q", name, value)
		}
	}
	return nil
}
