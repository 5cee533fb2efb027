package limit

import (
	"regexp"
	"regexp/syntax"
	"strings"

	"github.com/zue-log/zue/server/internal/errcode"
)

// maxPattern bounds the bytes of a regular expression, also after its counted repetitions are written out.
const maxPattern = 2048

var errPatternTooLong = errcode.New(errcode.InvalidPattern,
	"a pattern can have %d bytes, also after its counted repetitions are written out", maxPattern)

// Pattern is a client's regular expression, with a bound on the work of all its matches. Its methods must not be called
// concurrently.
type Pattern struct {
	compiled     *regexp.Regexp
	stepsPerByte int64 // the matching steps that one byte of input takes in the worst case
	stepsLeft    int64 // the remaining budget of steps, for all matches together
}

// NewPattern compiles a regular expression in RE2 syntax. steps is the work budget that all matches with this pattern
// share; 250 million steps take at most about 1 s. The error is of kind InvalidPattern.
func NewPattern(expression string, steps int64) (*Pattern, error) {
	if len(expression) > maxPattern {
		return nil, errPatternTooLong
	}
	if slowToParse(expression) {
		return nil, errcode.New(errcode.InvalidPattern,
			"a pattern can have %d Unicode classes, and only ASCII if it ignores case", maxUnicodeClasses)
	}
	parsed, err := syntax.Parse(expression, syntax.Perl)
	if err != nil {
		return nil, errcode.New(errcode.InvalidPattern, "%w", err)
	}
	cost := expandedSize(parsed)
	if cost > maxPattern {
		return nil, errPatternTooLong
	}
	compiled, err := regexp.Compile("^(?:" + expression + ")$")
	if err != nil {
		return nil, errcode.New(errcode.InvalidPattern, "%w", err)
	}
	return &Pattern{compiled, int64(cost), steps}, nil
}

// maxUnicodeClasses bounds the classes such as \pL, each of which has hundreds of ranges.
const maxUnicodeClasses = 8

var (
	// ignoresCase finds a flag such as (?i) in a client's regular expression.
	ignoresCase = regexp.MustCompile(`\(\?[a-zA-Z]*i`)
	// beyondASCII finds a non-ASCII character, or an escape such as \x{100} that can stand for one.
	beyondASCII = regexp.MustCompile(`[^[:ascii:]]|\\x\{`)
)

// slowToParse reports whether a regular expression may be expensive to parse: it has many Unicode classes, or it
// ignores case and goes beyond ASCII, in which case the parser visits every character of each range.
func slowToParse(expression string) bool {
	classes := strings.Count(expression, `\p`) + strings.Count(expression, `\P`)
	return classes > maxUnicodeClasses || ignoresCase.MatchString(expression) && beyondASCII.MatchString(expression)
}

// expandedSize estimates the size of a regular expression with its counted repetitions, such as a{100}, written out.
func expandedSize(r *syntax.Regexp) int {
	// A character class stores each range as two runes.
	size := max(len(r.Rune)/2, 1)
	for _, sub := range r.Sub {
		size += expandedSize(sub)
	}
	return size * max(r.Min, r.Max, 1)
}

// Matches reports whether the whole name matches. Once the pattern's work limit is exhausted, nothing matches, and Err
// returns an error.
func (p *Pattern) Matches(name string) bool {
	p.stepsLeft -= p.stepsPerByte * int64(len(name))
	return p.stepsLeft >= 0 && p.compiled.MatchString(name)
}

// Err returns an InvalidPattern error if matching has exhausted the pattern's work limit.
func (p *Pattern) Err() error {
	if p.stepsLeft < 0 {
		return errcode.New(errcode.InvalidPattern, "the pattern takes too long for this many names: make it shorter")
	}
	return nil
}
