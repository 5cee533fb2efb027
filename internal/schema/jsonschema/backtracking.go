package jsonschema

import (
	"regexp"
	"strings"
	"time"

	"github.com/dlclark/regexp2/v2"
)

// Lookaround and backreferences need an engine that backtracks. Its work cannot be counted in advance, so it has a
// time limit, and only the validation of records uses it. Comparisons of schemas must not depend on the machine.
const (
	// maxBacktrackingTime limits one match, and the sum of the matches for a record.
	maxBacktrackingTime = time.Second
	// maxBacktrackingStack is the number of integers that a match may keep, roughly ten for each repetition of a group.
	maxBacktrackingStack = 1 << 20
	// The time to compile a pattern grows much faster than its length and the nesting of its groups.
	maxBacktrackingLength = 4000
	maxBacktrackingDepth  = 20
	// maxBacktrackingTotal limits the length of all such patterns of a schema.
	maxBacktrackingTotal = 20_000
)

// needsUnicodeFlag finds the escapes that ECMAScript would take for plain letters without its flag u, and the classes
// of POSIX. JSON Schema recommends the flag, but with it, ECMAScript refuses common escapes such as \@.
var needsUnicodeFlag = regexp.MustCompile(`(^|[^\\])(\\\\)*\\([ACEF-RTUVX-Zaeghijlmopqyz]|u\{|u[dD][89abAB])|\[:\w+:\]`)

// compileBacktracking returns nil if a pattern is not ECMAScript, or exceeds a limit.
func compileBacktracking(text string, length *budget) *regexp2.Regexp {
	isJava := strings.Contains(text, "&&[") // an intersection of classes, which ECMAScript would misread
	if isJava || len(text) > maxBacktrackingLength || !length.spend(len(text)) {
		return nil
	}
	options := regexp2.ECMAScript
	if needsUnicodeFlag.MatchString(text) {
		options |= regexp2.Unicode
	}
	compiled, err := regexp2.Compile(text, options,
		regexp2.OptionMaxNestingDepth(maxBacktrackingDepth), regexp2.OptionMaxBacktrackingStackSize(maxBacktrackingStack))
	if err != nil {
		return nil
	}
	compiled.MatchTimeout = maxBacktrackingTime
	return compiled
}
