// Package paste formats values for the commands that the server suggests to an operator.
package paste

import (
	"path/filepath"
	"strings"
)

// BucketURL returns the name of a bucket in the form that flags accept, or "" if it is unknown.
func BucketURL(name string) string {
	if name == "" || strings.Contains(name, "://") {
		return name
	}
	path, _ := filepath.Abs(name) // the working directory exists
	return "file://" + path
}

// Quote quotes a word if a shell would otherwise split or change it, as it would at the & between a bucket's options.
func Quote(word string) string {
	if !strings.ContainsAny(word, "?&;|<>()[]{}*$`!\"'\\ \t\n#~") {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}
