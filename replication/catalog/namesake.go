package catalog

import (
	"bytes"
	"strings"
)

// maxNamesakeSteps bounds the search of [Catalog.Namesake]. A name takes two steps for each '.' and '_', unless the names of other
// topics were chosen to begin with many of its variants.
const maxNamesakeSteps = 2048

// Namesake returns a topic whose name differs from this one, but only in having '.' for '_' or '_' for '.'. It returns "" if
// it finds none.
func (c *Catalog) Namesake(name string) string {
	if !strings.ContainsAny(name, "._") {
		return ""
	}
	c.mu.RLock()
	defer c.mu.RUnlock()
	prefixes := []string{""} // variants of the beginning of name
	for steps := 0; len(prefixes) > 0 && steps < maxNamesakeSteps; steps++ {
		prefix := prefixes[len(prefixes)-1]
		prefixes = prefixes[:len(prefixes)-1]
		if at := c.topics.search(prefix); at == len(c.topics.sorted) || !bytes.HasPrefix(c.topics.name(at), []byte(prefix)) {
			continue
		}
		rest := name[len(prefix):]
		if i := strings.IndexAny(rest, "._"); i >= 0 {
			prefixes = append(prefixes, prefix+rest[:i]+".", prefix+rest[:i]+"_")
		} else if _, exists := c.topics.find(prefix+rest, applied); exists && prefix+rest != name {
			return prefix + rest
		}
	}
	return ""
}
