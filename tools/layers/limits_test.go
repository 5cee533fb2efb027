package layers

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var update = flag.Bool("update", false, "lower the numbers in limits.txt that are too high")

// defaultLimits has the limits of the quantities that limits.txt does not list. For the other units, they are 0.
var defaultLimits = map[string]int{methods: 50, fields: 20}

// The limit of lines leaves free space, so that a bug fix does not have to edit limits.txt.
const (
	lineStep      = 500  // -update leaves between one and two such steps
	maxSpareLines = 2000 // with more, the limit is stale
)

// fittingLimit returns the limit that -update gives to a quantity of this size.
func fittingLimit(q quantity, size int) int {
	if q.unit == linesOfCode {
		return (size/lineStep + 2) * lineStep
	}
	return size
}

func isStale(q quantity, size, limit int) bool {
	if q.unit == linesOfCode {
		return limit-size > maxSpareLines
	}
	return limit > size || isNoException(q, size)
}

// isNoException reports whether a type of this size needs no line in limits.txt.
func isNoException(q quantity, size int) bool {
	limit, hasDefault := defaultLimits[q.unit]
	return hasDefault && size <= limit
}

// parseLimit parses a line of limits.txt, such as "methods replication/core.Core 319". A comment or an empty line gives
// the zero quantity.
func parseLimit(line string) (q quantity, limit int, err error) {
	words := strings.Fields(line)
	if len(words) == 0 || line[0] == '#' {
		return quantity{}, 0, nil
	}
	if len(words) != 3 || !slices.Contains([]string{methods, fields, linesOfCode, plantedSwitches}, words[0]) {
		return quantity{}, 0, fmt.Errorf("%q: must be a unit, a name and a number", strings.TrimSpace(line))
	}
	limit, err = strconv.Atoi(words[2])
	return quantity{words[0], words[1]}, limit, err
}

// checkLimits compares sizes with text, the contents of limits.txt. It returns a message for each problem.
func checkLimits(text string, sizes map[quantity]int) (problems []string) {
	limits := map[quantity]int{}
	for line := range strings.Lines(text) {
		q, limit, err := parseLimit(line)
		_, isRepeated := limits[q]
		switch {
		case err != nil:
			problems = append(problems, err.Error())
		case q == quantity{}:
		case isRepeated:
			problems = append(problems, fmt.Sprintf("%s %s: is listed twice", q.unit, q.of))
		default:
			limits[q] = limit
		}
	}
	for q, limit := range limits {
		if isStale(q, sizes[q], limit) {
			problems = append(problems, fmt.Sprintf(`%s %s %d: the limit of %d is stale: `+
				`run "go test ./tools/layers -update"`, q.unit, q.of, sizes[q], limit))
		}
	}
	for q, size := range sizes {
		limit := max(limits[q], defaultLimits[q.unit])
		if size <= limit {
			continue
		}
		advice := "move a job to another type"
		if q == productLines || q == productSwitches {
			advice = "remove some, or raise the limit if you are adding a feature"
		}
		problems = append(problems, fmt.Sprintf("%s %s %d: must be at most %d: %s", q.unit, q.of, size, limit, advice))
	}
	slices.Sort(problems)
	return problems
}

// lowerLimits returns text with the limits that fit sizes, and without the types that are no exceptions any more. It
// never raises a limit, or adds one.
func lowerLimits(text string, sizes map[quantity]int) string {
	var lowered strings.Builder
	for line := range strings.Lines(text) {
		q, limit, err := parseLimit(line)
		switch {
		case err != nil, q == quantity{}:
			lowered.WriteString(line)
		case !isNoException(q, sizes[q]):
			fmt.Fprintln(&lowered, q.unit, q.of, min(limit, fittingLimit(q, sizes[q])))
		}
	}
	return lowered.String()
}

func TestLimits(t *testing.T) {
	sources, err := parseRepository()
	require.NoError(t, err)
	sizes := measure(sources)
	text, err := os.ReadFile("limits.txt")
	require.NoError(t, err)
	if *update {
		text = []byte(lowerLimits(string(text), sizes))
		require.NoError(t, os.WriteFile("limits.txt", text, 0o666))
	}
	for _, problem := range checkLimits(string(text), sizes) {
		t.Error("limits.txt:", problem)
	}
}

func TestCheckAndLowerLimits(t *testing.T) {
	const exceeded, stale = "must be at most", "is stale"
	typeMethods, typeFields := quantity{methods, "p.T"}, quantity{fields, "p.T"}
	for _, c := range []struct {
		text             string
		q                quantity
		size             int
		problem, lowered string
	}{
		{"", typeMethods, 50, "", ""},
		{"", typeMethods, 51, exceeded, ""},
		{"", typeFields, 20, "", ""},
		{"", typeFields, 21, exceeded, ""},
		{"# why\n\nmethods p.T 60\n", typeMethods, 60, "", "# why\n\nmethods p.T 60\n"},
		{"methods p.T 60\n", typeMethods, 61, exceeded, "methods p.T 60\n"},
		{"methods p.T 60\n", typeMethods, 59, stale, "methods p.T 59\n"},
		{"methods p.T 60\n", typeMethods, 50, stale, ""},
		{"methods p.T 50\n", typeMethods, 50, stale, ""},
		{"methods p.Deleted 60\n", typeMethods, 1, stale, ""},
		{"", productSwitches, 1, exceeded, ""},
		{"planted-switches product 3\n", productSwitches, 4, exceeded, "planted-switches product 3\n"},
		{"planted-switches product 3\n", productSwitches, 2, stale, "planted-switches product 2\n"},
		{"lines product 9000\n", productLines, 9001, exceeded, "lines product 9000\n"},
		{"lines product 9000\n", productLines, 9000, "", "lines product 9000\n"},
		{"lines product 9000\n", productLines, 7000, "", "lines product 8000\n"},
		{"lines product 9000\n", productLines, 6999, stale, "lines product 7500\n"},
		{"fields p.T 21\nfields p.T 21\n", typeFields, 21, "listed twice", "fields p.T 21\nfields p.T 21\n"},
		{"field p.T 21\n", typeFields, 1, "must be a unit", "field p.T 21\n"},
		{"fields p.T many\n", typeFields, 1, "invalid syntax", "fields p.T many\n"},
	} {
		t.Run(fmt.Sprint(c.text, c.q, c.size), func(t *testing.T) {
			sizes := map[quantity]int{c.q: c.size}
			assert.Equal(t, c.lowered, lowerLimits(c.text, sizes))
			problems := checkLimits(c.text, sizes)
			if c.problem == "" {
				assert.Empty(t, problems)
				return
			}
			require.Len(t, problems, 1)
			assert.Contains(t, problems[0], c.problem)
			if c.problem == stale {
				assert.Empty(t, checkLimits(c.lowered, sizes))
			}
		})
	}
}
