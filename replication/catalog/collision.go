package catalog

import (
	"bytes"
	"strings"
)

// maxCollisionSteps bounds the search of [Reader.CollidingTopic]. A name takes two steps for each '.' and '_', unless
// the names of other topics were chosen to begin with many of its variants.
const maxCollisionSteps = 2048

// CollidingTopic returns an existing topic whose name differs from name only in having '.' for '_' or '_' for '.',
// such as "a.b" for "a_b". It returns "" if it finds none.
func (r *Reader) CollidingTopic(name string) string {
	if !strings.ContainsAny(name, "._") {
		return ""
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	prefixes := []string{""} // variants of the beginning of name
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
		} else if _, exists := r.topics.find(prefix+rest, applied); exists && prefix+rest != name {
			return prefix + rest
		}
	}
	return ""
}
