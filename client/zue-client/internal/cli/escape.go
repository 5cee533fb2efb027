package cli

import (
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"
)

// maxMessage limits the length of a printed error in bytes: a server may send megabytes.
const maxMessage = 4 << 10

// Printable returns a text, which may be from a server, as one short line. It replaces line feeds by semicolons, and
// escapes other unprintable characters as in a Go string, so that a server can neither control the terminal nor imitate
// messages of this program.
func Printable(text string) string {
	text = strings.ReplaceAll(text, "\n", "; ")
	var b strings.Builder
	for len(text) > 0 {
		if b.Len() > maxMessage {
			b.WriteString(" ... (" + strconv.Itoa(len(text)) + " bytes more)")
			break
		}
		r, size := utf8.DecodeRuneInString(text)
		if strconv.IsPrint(r) && (r != utf8.RuneError || size > 1) {
			b.WriteRune(r)
		} else {
			quoted := strconv.Quote(text[:size])
			b.WriteString(quoted[1 : len(quoted)-1])
		}
		text = text[size:]
	}
	return b.String()
}

var plainWord = regexp.MustCompile(`^[\w.:@/-]+$`)

// GroupArgument returns the name of a group as an argument of a command that the user can paste into a shell. It returns
// a placeholder for a name that cannot be shown, or that would be taken for a flag.
func GroupArgument(name string) string {
	switch {
	case strings.HasPrefix(name, "-") || Printable(name) != name:
		return "<group>"
	case plainWord.MatchString(name):
		return name
	}
	return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
}
