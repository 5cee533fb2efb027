package recordtext

import (
	"bytes"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// ValueFormat says how the value of a record is written in JSON. The log stores only bytes, so the reader has to
// choose.
type ValueFormat string

const (
	// TextValues writes each value as a string, or in base64.
	TextValues ValueFormat = "text"
	// JSONValues embeds a value that is a JSON object, array, number or boolean, and writes all others like TextValues.
	JSONValues ValueFormat = "json"
)

// maxCheckedForRepeats is the length, in bytes, of the longest JSON value that is checked for duplicate member names
// before it is embedded in the output. The check can need several times the memory of the value.
const maxCheckedForRepeats = 1 << 20

// embeddable reports whether a record's value can be written as raw JSON instead of as a quoted string. A value that is
// itself a JSON string cannot, because it would be mistaken for its content, and null would be mistaken for a
// tombstone.
func embeddable(value jsontext.Value) bool {
	if kind := value.Kind(); kind == '"' || kind == 'n' {
		return false
	}
	// Long values are not checked for duplicate names, because that would take too much memory.
	return value.IsValid(jsontext.AllowDuplicateNames(len(value) > maxCheckedForRepeats)) && !tooDeep(value)
}

// maxEmbeddedDepth limits the nesting of an embedded value, so that one record cannot make a whole response unreadable.
// The strictest common parser, that of .NET, accepts 64 levels, including those of the response.
const maxEmbeddedDepth = 50

// tooDeep reports whether valid JSON is nested deeper than maxEmbeddedDepth.
func tooDeep(value []byte) bool {
	// A value with few brackets cannot be deep, and counting them is much faster than reading the tokens.
	if bytes.Count(value, []byte("["))+bytes.Count(value, []byte("{")) <= maxEmbeddedDepth {
		return false
	}
	const allowDuplicateNames = true
	r := jsonscan.Open(value, allowDuplicateNames)
	defer r.Close()
	for r.StackDepth() <= maxEmbeddedDepth {
		if _, err := r.ReadToken(); err != nil {
			return false // the end of the value
		}
	}
	return true
}

// appendValueMembers appends a record's value as a JSON member. If the value is embedded as raw JSON and loses white
// space in the process, a second member, "value_exact", preserves the original bytes. spill may flush dst while a large
// value is being encoded.
func appendValueMembers(dst, value []byte, format ValueFormat, spill Spill) []byte {
	if format != JSONValues || !embeddable(value) {
		return appendMember(dst, "value", value, spill)
	}
	trimmed := bytes.TrimSpace(value)
	dst = appendChunks(append(dst, `"value":`...), trimmed, appendWithoutLineBreaks, spill)
	lostWhiteSpace := len(trimmed) < len(value) || hasLineBreak(value)
	if lostWhiteSpace {
		dst = appendMember(append(dst, ','), "value_exact", value, spill)
	}
	return dst
}

// hasLineBreak is much faster than bytes.ContainsAny, which examines one byte at a time.
func hasLineBreak(text []byte) bool {
	return bytes.IndexByte(text, '\n') >= 0 || bytes.IndexByte(text, '\r') >= 0
}

// appendWithoutLineBreaks appends JSON text without its line breaks, to keep a record on one line. This is safe because
// valid JSON has line breaks only between tokens.
func appendWithoutLineBreaks(dst, text []byte) []byte {
	for line := range bytes.SplitSeq(text, []byte("\n")) {
		for part := range bytes.SplitSeq(line, []byte("\r")) {
			dst = append(dst, part...)
		}
	}
	return dst
}

// sameTokens reports whether two texts are valid JSON, and differ at most in their white space.
func sameTokens(a, b jsontext.Value) bool {
	a = a.Clone()
	b = b.Clone()
	if a.Compact() != nil || b.Compact() != nil {
		return false
	}
	return bytes.Equal(a, b)
}
