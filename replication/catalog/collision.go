package catalog

import (
	"bytes"
	"strings"
)

// maxCollisionSteps bounds the search for a topic whose name differs from a given one only in '.' and '_'. The search
// normally takes two steps for each such character, but maliciously chosen topic names could make it take far more.
const maxCollisionSteps = 2048

// CollidingTopic returns an existing topic whose name differs from name only in having '.' for '_' or '_' for '.',
// such as "a.b" for "a_b". It returns "" if it finds none.
func (r *Reader) CollidingTopic(name string) string {
	if !strings.ContainsAny(name, "._") {
		return ""
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	// Try both characters at each position, depth first. Abandon a prefix if no topic name begins with it.
	prefixes := []string{""}
	for steps := 0; len(prefixes) > 0 && steps < maxCollisionSteps; steps++ {
		prefix := prefixes[len(prefixes)-1]
		prefixes = prefixes[:len(prefixes)-1]
		at := r.topics.search(prefix)
		if at == len(r.topics.sorted) || !bytes.HasPrefix(r.topics.name(at), []byte(prefix)) {
			continue
		}
		rest := name[len(prefix):]
		if i := strings.IndexAny(rest, "._"); i >= 0 {
			prefixes = append(prefixes, prefix+rest[:i]+".", prefix+rest[:i]+"_")
		} else if _, exists := r.topics.find(prefix+rest, inCommitted); exists && prefix+rest != name {
			return prefix + rest
		}
	}
	return ""
}
