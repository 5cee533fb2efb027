package comparison

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// testCase is a response that a script has named.
type testCase struct {
	name     string
	response flatResponse
}

// recording has the cases of a script for each version of its request.
//
// The first line of its file has the request's key. Paragraphs follow: a line with the name of a case and the versions
// that got this response, and a line for each struct in the response. Tabs separate the fields.
type recording map[int16][]testCase

func (r recording) format(key kmsg.Key) []byte {
	type paragraph struct{ name, response string }
	var names []string
	var paragraphs []paragraph
	versions := map[paragraph]string{}
	for _, v := range slices.Sorted(maps.Keys(r)) {
		for _, c := range r[v] {
			p := paragraph{c.name, c.response.format()}
			if versions[p] == "" {
				names, paragraphs = append(names, c.name), append(paragraphs, p)
			}
			versions[p] += fmt.Sprint(" ", v)
		}
	}
	slices.SortStableFunc(paragraphs, func(a, b paragraph) int {
		return slices.Index(names, a.name) - slices.Index(names, b.name)
	})
	text := fmt.Appendf(nil, "%d %s: responses of Apache Kafka, recorded with -record\n", key, key.Name())
	for _, p := range paragraphs {
		text = fmt.Appendf(text, "\n%s\tversions%s\n%s", p.name, versions[p], p.response)
	}
	return text
}

func (a flatResponse) format() string {
	var text strings.Builder
	for _, path := range slices.Sorted(maps.Keys(a)) {
		if path == root && len(a[path]) == 0 {
			continue
		}
		text.WriteString(path)
		for _, field := range slices.Sorted(maps.Keys(a[path])) {
			text.WriteString("\t" + field + "=" + a[path][field])
		}
		text.WriteByte('\n')
	}
	return text.String()
}

func readRecording(t *testing.T, path string) (key kmsg.Key, r recording) {
	text, err := os.ReadFile(path)
	require.NoError(t, err, "run the test with -record")
	paragraphs := strings.Split(strings.TrimSuffix(string(text), "\n"), "\n\n")
	_, err = fmt.Sscan(paragraphs[0], &key)
	require.NoError(t, err)
	r = recording{}
	for _, paragraph := range paragraphs[1:] {
		lines := strings.Split(paragraph, "\n")
		name, versions, _ := strings.Cut(lines[0], "\tversions")
		a := flatResponse{root: {}}
		for _, line := range lines[1:] {
			fields := strings.Split(line, "\t")
			a[fields[0]] = map[string]string{}
			for _, field := range fields[1:] {
				name, value, _ := strings.Cut(field, "=")
				a[fields[0]][name] = value
			}
		}
		for version := range strings.FieldsSeq(versions) {
			v, err := strconv.Atoi(version)
			require.NoError(t, err)
			r[int16(v)] = append(r[int16(v)], testCase{name, a})
		}
	}
	return key, r
}

// diffCases returns a line for each difference between Kafka's and Zue's responses.
func diffCases(kafka, zue []testCase) (lines []string) {
	recorded := map[string]flatResponse{}
	for _, c := range kafka {
		recorded[c.name] = c.response
	}
	for _, c := range zue {
		if recorded[c.name] == nil {
			lines = append(lines, fmt.Sprintf("%q is not recorded", c.name))
			continue
		}
		for _, d := range diffResponses(recorded[c.name], c.response) {
			lines = append(lines, fmt.Sprintf("%q %s", c.name, d))
		}
		delete(recorded, c.name)
	}
	for _, name := range slices.Sorted(maps.Keys(recorded)) {
		lines = append(lines, fmt.Sprintf("%q was not asked", name))
	}
	return lines
}

func diffResponses(kafka, zue flatResponse) (lines []string) {
	if k, z := kafka[root]["Connection"], zue[root]["Connection"]; k != z && (k == "closed" || z == "closed") {
		return []string{fmt.Sprintf("Connection: %s => %s", cmp.Or(k, "-"), cmp.Or(z, "-"))}
	}
	missing := "" // the last struct that only one response has
	for _, path := range allKeys(kafka, zue) {
		k, z := kafka[path], zue[path]
		switch {
		case missing != "" && strings.HasPrefix(path, missing+"."):
		case k == nil:
			missing, lines = path, append(lines, path+": absent => present")
		case z == nil:
			missing, lines = path, append(lines, path+": present => absent")
		default:
			for _, field := range allKeys(k, z) {
				if k[field] != z[field] {
					name := strings.TrimPrefix(path+"."+field, root+".")
					lines = append(lines, fmt.Sprintf("%s: %s => %s", name, cmp.Or(k[field], "-"), cmp.Or(z[field], "-")))
				}
			}
		}
	}
	return lines
}

// allKeys returns the keys of two maps, in order.
func allKeys[V any](a, b map[string]V) []string {
	keys := slices.AppendSeq(slices.Collect(maps.Keys(a)), maps.Keys(b))
	slices.Sort(keys)
	return slices.Compact(keys)
}

// differenceList is the file differences.txt.
type differenceList struct {
	text     string // without comments and patterns
	patterns []*pattern
}

// pattern matches differences that have a reason.
type pattern struct {
	line string
	*regexp.Regexp
	used atomic.Bool
}

var differences = readDifferences()

func readDifferences() (d differenceList) {
	text, err := os.ReadFile("differences.txt")
	if err != nil {
		panic(err)
	}
	for line := range strings.Lines(string(text)) {
		if glob, ok := strings.CutPrefix(strings.TrimSuffix(line, "\n"), "    "); ok {
			expression := "^" + strings.ReplaceAll(regexp.QuoteMeta(glob), `\*`, ".*") + "$"
			d.patterns = append(d.patterns, &pattern{line: glob, Regexp: regexp.MustCompile(expression)})
		} else if !strings.HasPrefix(line, "//") {
			d.text += line
		}
	}
	return d
}

// explain reports whether a difference has a reason.
func (d *differenceList) explain(line string) (explained bool) {
	for _, p := range d.patterns {
		if (!explained || !p.used.Load()) && p.MatchString(line) {
			p.used.Store(true)
			explained = true
		}
	}
	return explained
}

// unused returns the patterns that have matched no difference.
func (d *differenceList) unused() (lines []string) {
	for _, p := range d.patterns {
		if !p.used.Load() {
			lines = append(lines, p.line)
		}
	}
	return lines
}
