package jsonschema

import (
	"errors"
	"fmt"
	"regexp"
	"regexp/syntax"
	"strconv"
	"strings"
	"unicode/utf16"

	"github.com/dlclark/regexp2/v2"
)

// pattern is a regular expression of a schema. Schemas are written for the engines of JavaScript and Java, so Go cannot
// evaluate all of them.
type pattern struct {
	text     string
	compiled *regexp.Regexp // nil if Go cannot evaluate the pattern
	// backtracking evaluates the pattern if compiled is nil. It is nil too if nothing can evaluate the pattern.
	backtracking *regexp2.Regexp
	size         int    // roughly the number of instructions
	prefix       string // with which all matching strings begin
}

// String implements the library's Regexp.
func (p *pattern) String() string { return p.text }

// MatchString implements the library's Regexp. A pattern that Go cannot evaluate matches nothing, so callers must
// check for that case first.
func (p *pattern) MatchString(text string) bool {
	return p.compiled != nil && p.compiled.MatchString(text)
}

// steps returns the cost of MatchString in the worst case.
func (p *pattern) steps(text string) int {
	return 2 + p.size*(len(text)+1)/8
}

// mayOverlap is false if no string matches both patterns.
func (p *pattern) mayOverlap(other *pattern) bool {
	return strings.HasPrefix(p.prefix, other.prefix) || strings.HasPrefix(other.prefix, p.prefix)
}

var (
	escapeSequence = regexp.MustCompile(`\\u(?i:d[89ab][[:xdigit:]]{2}\\ud[c-f][[:xdigit:]]{2}|[[:xdigit:]]{4})|\\.`)
	wideRange      = regexp.MustCompile(`-(\\[xu]|[^[:ascii:]])`)
	ignoreCaseFlag = regexp.MustCompile(`\(\?[a-zA-Z]*i`)
	// escapeOrClass finds JavaScript's [^], which means any character. In Java and Go, the same text begins a class
	// that excludes "]", so the match is longer if such a class seems to be meant, as in [^]], [^],] and [^][].
	escapeOrClass = regexp.MustCompile(`\\.|\[\^\](\[\]|(\\.|[^\[\]\\])*\])?|\[\]?(\\.|[^\]])*`)
)

// inGoSyntax translates [^] and \uXXXX, which Go does not have.
func inGoSyntax(text string) string {
	text = escapeOrClass.ReplaceAllStringFunc(text, func(match string) string {
		if match == "[^]" {
			return `(?s:.)`
		}
		return match
	})
	return escapeSequence.ReplaceAllStringFunc(text, func(escape string) string {
		switch len(escape) {
		case len(`\u0000`):
			return `\x{` + escape[2:] + `}`
		case len(`\ud83d\ude00`): // a surrogate pair stands for one character
			high, _ := strconv.ParseUint(escape[2:6], 16, 16)
			low, _ := strconv.ParseUint(escape[8:], 16, 16)
			return string(utf16.DecodeRune(rune(high), rune(low)))
		}
		return escape
	})
}

// compile prepares the pattern if Go understands it and it fits into the budget. It fails only for a mistake that no
// engine accepts.
func (p *pattern) compile(instructions *budget) error {
	// Even parsing is expensive for Unicode classes, and for wide ranges that ignore case.
	cost := len(p.text) + 200*strings.Count(strings.ToLower(p.text), `\p`)
	if ignoreCaseFlag.MatchString(p.text) {
		cost += 5000 * len(wideRange.FindAllStringIndex(p.text, 100))
	}
	if cost > instructions.left {
		return nil
	}
	instructions.spend(cost)
	text := inGoSyntax(p.text)
	tree, err := syntax.Parse(text, syntax.Perl)
	if err != nil {
		if invalid, ok := errors.AsType[*syntax.Error](err); ok && isMistake(invalid) {
			return fmt.Errorf("pattern %.200q: %s", p.text, invalid.Code)
		}
		return nil
	}
	size := programSize(tree)
	if size > instructions.left {
		return nil
	}
	instructions.spend(size)
	p.size = size
	// The group prevents a one-pass program, which would have a copy of a character class for each repetition.
	// It can only fail after an open \Q, which JavaScript does not know either.
	p.compiled, _ = regexp.Compile("(" + text + ")")
	if tree.Op == syntax.OpConcat && len(tree.Sub) > 1 && tree.Sub[0].Op == syntax.OpBeginText {
		if first := tree.Sub[1]; first.Op == syntax.OpLiteral && first.Flags&syntax.FoldCase == 0 {
			p.prefix = string(first.Rune)
		}
	}
	return nil
}

func isMistake(err *syntax.Error) bool {
	switch err.Code {
	case syntax.ErrMissingBracket, syntax.ErrMissingParen, syntax.ErrUnexpectedParen, syntax.ErrTrailingBackslash,
		syntax.ErrMissingRepeatArgument:
		return true
	case syntax.ErrInvalidCharRange:
		return !strings.ContainsAny(err.Expr, `\:`) // an unknown class has the same code as [z-a]
	}
	return false
}

func programSize(tree *syntax.Regexp) int {
	size := 1
	if tree.Op == syntax.OpLiteral {
		size = len(tree.Rune)
	}
	for _, sub := range tree.Sub {
		size += programSize(sub)
	}
	if tree.Op == syntax.OpRepeat {
		size *= max(tree.Min, tree.Max, 1)
	}
	return size
}
