package recordtext

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"math/big"
	"reflect"
	"regexp"
	"strconv"
	"sync"
	"unicode/utf8"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/schema/jsonscan"
	"github.com/zue-log/zue/internal/units"
)

// Decode strictly decodes text, which must be exactly one JSON object, into object. It rejects what encoding/json would
// silently change or ignore: invalid UTF-8, half of a surrogate pair, a repeated member, and a member that is unknown
// or in the wrong case. Its error messages, such as "is not UTF-8", are meant to follow a name for the input.
func Decode(text []byte, object any) error {
	return describe(text, json.Unmarshal(text, object, json.RejectUnknownMembers(true)))
}

// DecodeWithIntegers is like [Decode], but also accepts whole numbers written like 5.0 or 5e3 for fields of Go's
// integer types.
func DecodeWithIntegers(text []byte, object any) error {
	return describe(text, json.Unmarshal(text, object, json.RejectUnknownMembers(true), anyNotation))
}

// ParseResponse decodes a record in a response of the HTTP API. Unlike [Encoding.ParseJSON], it ignores unknown
// members, which a newer server may add.
func ParseResponse(text []byte) (Record, error) {
	var in Object
	if err := describe(text, json.Unmarshal(text, &in)); err != nil {
		return Record{}, err
	}
	const defaultTimestamp = 0
	return in.Record(defaultTimestamp, new(Encoding))
}

// anyNotation is a decoding option that lets integer fields accept whole numbers written like 5.0 or 5e3.
var anyNotation = json.WithUnmarshalers(json.UnmarshalFromFunc(func(d *jsontext.Decoder, to any) error {
	target := reflect.ValueOf(to).Elem()
	isInteger := target.CanInt() || target.CanUint()
	if !isInteger || d.PeekKind() != '0' { // '0' is the kind of all JSON numbers
		return json.SkipFunc
	}
	text, err := d.ReadValue()
	if err != nil || json.Unmarshal(text, to) == nil {
		return err
	}
	// The ordinary decoding has failed. Rewrite the number in plain digits, and decode that instead.
	var n Integer
	if err := n.UnmarshalJSON(text); err != nil {
		return err
	}
	if json.Unmarshal(strconv.AppendInt(nil, int64(n), 10), to) != nil {
		return fmt.Errorf("%d is out of range", n)
	}
	return nil
}))

// describe rewords the JSON decoder's error about text for users. It returns nil if err is nil.
func describe(text []byte, err error) error {
	if err == nil {
		return nil
	}
	if !utf8.Valid(text) {
		return errors.New(`is not UTF-8: save it as UTF-8, or write binary data as "key_base64" or "value_base64"`)
	}
	if syntax, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		if errors.Is(err, jsontext.ErrDuplicateName) {
			return fmt.Errorf("has the member %.100q twice", syntax.JSONPointer.LastToken())
		}
		return fmt.Errorf("is not valid JSON after %d bytes: %w", syntax.ByteOffset, syntax.Err)
	}
	if mismatch, ok := errors.AsType[*json.SemanticError](err); ok {
		return describeMismatch(mismatch)
	}
	return err
}

// errUnknownMember reports a JSON object with an unexpected field. The field's name is appended to the message.
var errUnknownMember = errors.New("has the unknown member")

// kindNames maps the JSON decoder's kinds of values to the words used in error messages.
var kindNames = map[jsontext.Kind]string{
	'f': "boolean",
	't': "boolean",
	'"': "string",
	'0': "number",
	'{': "object",
	'[': "array",
}

// describeMismatch rewords an error about valid JSON that does not fit the target struct. The decoder's own message
// would name Go types.
func describeMismatch(e *json.SemanticError) error {
	if e.JSONPointer == "" {
		return errors.New("must be a JSON object")
	}
	path := e.JSONPointer[1:]
	switch {
	case errors.Is(e.Err, json.ErrUnknownName):
		return fmt.Errorf("%w %.100q", errUnknownMember, path)
	case e.Err != nil:
		return fmt.Errorf("%.100q: %w", path, e.Err)
	}
	return fmt.Errorf("%.100q cannot be a JSON %s", path, kindNames[e.JSONKind])
}

// base64Text is bytes in canonical base64 (RFC 4648): with padding, without line breaks, and without stray bits in the
// last digit.
type base64Text []byte

var strictBase64 = base64.StdEncoding.Strict()

// UnmarshalText implements encoding.TextUnmarshaler.
func (b *base64Text) UnmarshalText(text []byte) (err error) {
	if hasLineBreak(text) { // even the strict decoder skips them
		return errors.New("base64 must not have line breaks")
	}
	*b, err = strictBase64.AppendDecode([]byte{}, text)
	return err
}

// Integer is a whole number in JSON. As in JSON Schema, it may be written like 5.0 or 5e3. It is never rounded.
type Integer int64

// shortNumber matches the numbers for which exact arithmetic is cheap, unlike for 1e999999.
var shortNumber = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^-?\d{1,40}(\.\d{1,40})?([eE][+-]?\d{1,3})?$`)
})

// UnmarshalJSON implements json.Unmarshaler. It also accepts whole numbers written like 5.0 or 5e3.
func (n *Integer) UnmarshalJSON(text []byte) error {
	if string(text) == "null" {
		return nil
	}
	if whole, err := strconv.ParseInt(string(text), 10, 64); err == nil {
		*n = Integer(whole)
		return nil
	}
	if shortNumber().Match(text) { // excludes numbers such as 1e999999, which are expensive to expand
		exact, _ := new(big.Rat).SetString(string(text)) // the pattern has checked the syntax
		if exact.IsInt() && exact.Num().IsInt64() {
			*n = Integer(exact.Num().Int64())
			return nil
		}
	}
	return fmt.Errorf("%.50s is not a whole number that fits into 64 bits", text)
}

// SubMillisecondPattern matches a time with a nonzero digit after the third decimal, such as 10:00:00.1234. A record
// cannot store such a time, because its timestamp is in milliseconds.
const SubMillisecondPattern = `[.,][0-9]{3}0*[1-9]`

var subMillisecond = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(SubMillisecondPattern) })

// parseTimestamp converts the "timestamp" of a JSON record (an RFC 3339 string, a number or null) to Unix milliseconds.
// If the member is missing, it returns nowMillis. For null, it returns Kafka's "no timestamp", -1.
func parseTimestamp(raw jsontext.Value, nowMillis int64) (int64, error) {
	if raw == nil {
		return nowMillis, nil
	}
	switch raw.Kind() {
	case 'n': // null
		return noTimestamp, nil
	case '0': // a number
		var ms Integer
		if err := ms.UnmarshalJSON(raw); err != nil {
			return 0, fmt.Errorf(`"timestamp": %w: write milliseconds since 1970`, err)
		}
		return int64(ms), nil
	}
	text := bytesOf(raw)
	t, err := units.ParseInstant(string(text), nil)
	// The pattern is slow, so it gets only the part that can match. The usual ".123" is too short to be searched at all.
	var fraction []byte
	if at := bytes.IndexAny(text, ".,"); at >= 0 {
		fraction = bytes.TrimSuffix(text[at:], []byte("Z"))
	}
	switch {
	case err != nil:
		return 0, fmt.Errorf(`"timestamp":%.50s: %w`, raw, err)
	case subMillisecond().Match(fraction):
		return 0, fmt.Errorf(`"timestamp":%.50s: a record stores only milliseconds, so write at most three decimals`,
			raw)
	case t.UnixMilli() == noTimestamp:
		return 0, fmt.Errorf(`"timestamp":%.50s: this time is reserved for records without a timestamp: write null`,
			raw)
	}
	return t.UnixMilli(), nil
}

// bytesOf returns the bytes for which a valid JSON value stands: nil for null, the content of a string, and the text of
// any other value. The result may point into raw.
func bytesOf(raw jsontext.Value) []byte {
	switch raw.Kind() {
	case 'n':
		return nil
	case '"':
		return jsonscan.Unquote(raw)
	}
	return raw
}
