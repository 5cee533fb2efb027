// Package interfaces has the lists of Zue's public interfaces, which compare.sh compares with those of the last
// release. Most lists are kept current by a test next to their source. This package has the tests for the sources that
// are not written in Go.
package interfaces

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness/reference"
)

func read(t *testing.T, path string) string {
	text, err := os.ReadFile("../../../" + path)
	require.NoError(t, err)
	return string(text)
}

// findAll returns the submatches of each match of pattern in text.
func findAll(pattern, text string) [][]string {
	return regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1)
}

// The header's constants, types and functions. The position of each field is a part of the binary interface.
func TestCHeaderInterface(t *testing.T) {
	header := regexp.MustCompile(`(?s)/\*.*?\*/`).ReplaceAllString(read(t, "storage/libzue/zue.h"), "")
	var facts []string
	for _, m := range findAll(`(?:#define +(ZUE_\w+) +|(ZUE_\w+) = )(-?\d+)`, header) {
		facts = append(facts, m[1]+m[2]+" is "+m[3])
	}
	header = strings.Join(strings.Fields(header), " ")
	for _, m := range findAll(`typedef \w+ zue_\w+;|(?:int |void |const char \*)zue_\w+\(.*?\);`, header) {
		facts = append(facts, m[0])
	}
	for _, m := range findAll(`typedef struct (\w+) \{ (.*?); \}`, header) {
		name, fields := m[1], strings.Split(m[2], "; ")
		for i, field := range fields {
			facts = append(facts, fmt.Sprintf("%s field %02d is %s", name, i, field))
		}
		// A struct can grow only if the caller says how large its version of the struct is.
		if fields[0] != "size_t size" {
			facts = append(facts, fmt.Sprintf("%s has exactly %d fields", name, len(fields)))
		}
	}
	for _, m := range findAll(`zue_\w+\(`, header) {
		require.Contains(t, strings.Join(facts, "\n"), m[0], "this test does not recognize the declaration")
	}
	reference.CheckInterface(t, "libzue", facts)
}

// The keys of the chart's values.yaml, which is indented by two spaces for each level.
func TestChartInterface(t *testing.T) {
	var facts, path []string
	for _, m := range findAll(`(?m)^( *)(\w+):`, read(t, "tools/helm/zue/values.yaml")) {
		depth := len(m[1]) / 2
		path = append(path[:depth], m[2])
		facts = append(facts, strings.Join(path, "."))
	}
	reference.CheckInterface(t, "chart", facts)
}
