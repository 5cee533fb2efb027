package web

import (
	"bytes"
	"mime"
	"net/http"
	"net/url"
	"strings"
	"unicode/utf8"

	"github.com/zue-log/zue/server/internal/errcode"
)

// checkInput rejects a request if the server would otherwise silently ignore or misread part of it, such as a repeated
// parameter, invalid UTF-8, or a body on a GET request.
func (x *session) checkInput() error {
	r := x.request
	if !utf8.ValidString(r.URL.Path) { // a name reaches the leader as JSON, which would replace these bytes
		return errcode.New(errcode.InvalidRequest, "path %.250q: must be UTF-8", r.URL.Path)
	}
	for _, name := range []string{"Authorization", "Last-Event-Id"} {
		if len(r.Header[name]) > 1 {
			return errcode.New(errcode.InvalidRequest, "header %s: must occur at most once", name)
		}
	}
	if err := checkQuery(r.URL.RawQuery); err != nil {
		return err
	}
	if len(x.body) == 0 {
		return nil
	}
	if r.Method != http.MethodPost && r.Method != http.MethodPatch {
		return errcode.New(errcode.InvalidRequest, "a %s request must not have a body", r.Method)
	}
	return checkEncoding(r.Header)
}

// checkQuery checks that each query parameter occurs once, is UTF-8 and is not empty, because an empty value often
// comes from an unset variable in a script. Only "search" may be empty.
func checkQuery(raw string) error {
	if raw == "" {
		return nil
	}
	query, err := url.ParseQuery(raw)
	if err != nil {
		return errcode.New(errcode.InvalidRequest, "query: %w", err)
	}
	for name, values := range query {
		if len(values) > 1 || values[0] == "" && name != "search" {
			return errcode.New(errcode.InvalidRequest, "query.%s: must occur once, and not be empty", name)
		}
		if !utf8.ValidString(values[0]) {
			return errcode.New(errcode.InvalidRequest, "query.%s: must be UTF-8", name)
		}
	}
	return nil
}

// checkEncoding refuses a body that is declared to be anything but uncompressed UTF-8.
func checkEncoding(header http.Header) error {
	for _, encoding := range header["Content-Encoding"] {
		if !strings.EqualFold(encoding, "identity") {
			return errcode.New(unsupportedEncoding,
				"header Content-Encoding %.50q: send the body uncompressed, without this header", encoding)
		}
	}
	for _, contentType := range header["Content-Type"] {
		if !strings.Contains(contentType, ";") {
			continue
		}
		_, parameters, err := mime.ParseMediaType(contentType)
		if err != nil {
			return errcode.New(errcode.InvalidRequest, "header Content-Type %.100q: %w", contentType, err)
		}
		switch charset := parameters["charset"]; strings.ToLower(charset) {
		case "", "utf-8", "utf8", "us-ascii":
		default:
			return errcode.New(unsupportedEncoding, "charset %.50q: send the body as UTF-8", charset)
		}
	}
	return nil
}

// structureMemory estimates the bytes of memory needed to decode the arrays and objects in a JSON request body. In
// {"records":[{"value":{"a":[1,2]}}]}, the outer structure is decoded, so each of its elements counts. The record's
// value {"a":[1,2]} is only validated, so only its nesting depth and its field names count.
func structureMemory(body []byte) int {
	var elements, namesInValues, maxValueDepth int
	valueDepth := 0 // 0 outside of a record's value
	inString := false
	for i := 0; i < len(body); i++ {
		c := body[i]
		opens := c == '[' || c == '{'
		switch {
		case c == '"':
			inString = !inString
		case c == '\\':
			i++ // skip the escaped character
		case inString: // brackets and commas in a string mean nothing
		case opens && (valueDepth > 0 || precedesValue(body[:i])):
			valueDepth++
			maxValueDepth = max(maxValueDepth, valueDepth)
		case valueDepth == 0:
			if opens || c == ',' {
				elements++
			}
		case c == ']' || c == '}':
			valueDepth--
		case c == ':':
			namesInValues++
		}
	}
	return (elements+maxValueDepth)*elementMemory + namesInValues*nameMemory
}

// precedesValue reports whether text, a prefix of a JSON document, ends with the field name "value", "value_decoded" or
// "key_decoded".
func precedesValue(text []byte) bool {
	text = bytes.TrimRight(text, ": \t\r\n")
	return bytes.HasSuffix(text, []byte(`"value"`)) || bytes.HasSuffix(text, []byte(`"value_decoded"`)) ||
		bytes.HasSuffix(text, []byte(`"key_decoded"`))
}
