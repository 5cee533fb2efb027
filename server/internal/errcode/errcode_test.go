package errcode

import (
	_ "embed"
	"regexp"
	"testing"

	"github.com/zue-log/zue/tests/harness/reference"
)

//go:embed errcode.go
var source string

// Nodes of different releases send the kinds of errors to each other, so they must not be reworded.
func TestKindsInterface(t *testing.T) {
	var kinds []string
	for _, match := range regexp.MustCompile(`Kind = "(.*)"`).FindAllStringSubmatch(source, -1) {
		kinds = append(kinds, match[1])
	}
	reference.CheckInterface(t, "error-kinds", kinds)
}
