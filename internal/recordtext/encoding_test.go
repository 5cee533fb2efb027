package recordtext

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestChecksumNoticesOnlyEdits(t *testing.T) {
	seen := map[string]string{}
	for _, same := range [][]string{
		{`{"a":1,"b":2}`, ` {"b":2.0, "\u0061":1}`}, {`{"a":2,"b":1}`}, {`{"a":1}`}, {`{"a":1,"b":null}`},
		{`[1,2]`}, {`[2,1]`}, {`[[1],2]`}, {`[]`}, {`{}`}, {`null`}, {`"null"`}, {`true`}, {`false`}, {`"1"`},
		{`1.50`, `15e-1`, `0.15E+1`}, {`-1.5`}, {`15`}, {`150`, `1.5e2`}, {`0.015`, `1.5e-02`}, {`0`, `-0.0`},
		{`9007199254740993`}, {`9007199254740992`}, {`0.12345678901234567891`}, {`0.12345678901234567892`},
	} {
		want, err := checksumOf([]byte(same[0]), "")
		require.NoError(t, err)
		require.Empty(t, seen[want], same[0])
		seen[want] = same[0]
		for _, text := range same[1:] {
			got, _ := checksumOf([]byte(text), "")
			require.Equal(t, want, got, text)
		}
	}
	golden, _ := checksumOf([]byte(`{"a":[-1.5,"é",null,0]}`), "shop.Order")
	require.Equal(t, "2ikg5u80vp49z", golden, "earlier exports could no longer be imported")
}

const withSchema7 = "\x00\x00\x00\x00\x07x"

func exported(d Decoded) string {
	d.SchemaID = 7
	r := Record{DecodedKey: &d, DecodedValue: &d}
	r.Key, r.Value = []byte(withSchema7), []byte(withSchema7)
	return string(AppendJSON(nil, &r, JSONValues))
}

func TestExportKeepsTheBytes(t *testing.T) {
	for want, d := range map[string]Decoded{
		`"value_message":"M","value_decoded":{"n":1},`: {JSON: []byte(`{"n":1}`), Message: "M"},
		`"key_schema_id":7,"key_decoded":null,`:        {JSON: []byte(`null`)},
		`"value_decode_error":"bad ?"`:                 {Err: errors.New("bad \xff")},

		"duplicate": {JSON: []byte(`{"n":1,"n":2}`)},
		"50 levels": {JSON: []byte(strings.Repeat("[", 51) + strings.Repeat("]", 51))},
	} {
		line := exported(d)
		require.Contains(t, line, want)
		r, err := new(Encoding).ParseJSON([]byte(line), 0)
		require.NoError(t, err)
		require.Equal(t, []string{withSchema7, withSchema7}, []string{string(r.Key), string(r.Value)})
	}
}

func TestChoiceOfSchema(t *testing.T) {
	line := exported(Decoded{JSON: []byte(`1`), Message: "M"})
	edited := strings.Replace(line, `"value_decoded":1`, `"value_decoded":2`, 1)
	for _, c := range []struct{ line, flag, value, err string }{
		{line: `{"value_decoded":null,"value_subject":"s","value_version":2}`, value: "{0 s 2 }null"},
		{line: strings.Replace(edited, `"value":"\u0000\u0000\u0000\u0000\u0007x",`, "", 1), value: "{7  0 M}2"},
		{line: edited, flag: "f", value: "{0 f 0 M}2"},
		{line: `{"value":{"a":1}}`, flag: "f", value: `{0 f 0 }{"a":1}`},
		{line: `{"value_decoded":1,"value_subject":"s"}`, flag: "f", value: "{0 s 0 }1"},
		{line: `{"value":null}`, flag: "f"},
		{line: `{"value":null,"value_subject":"s"}`},
		{line: edited, err: `"value_decoded" was changed`},
		{line: strings.Replace(line, `"M"`, `"N"`, 1), err: `"key_decoded" was changed`},
		{line: strings.Replace(line, `_id":7`, `_id":8`, 1), err: "another schema"},
		{line: `{"value":null,"value_decoded":1}`, flag: "f", err: "was changed or added"},
		{line: `{"value":{"a":1},"value_subject":"s"}`, err: "another schema"},
		{line: `{"value_decoded":1}`, err: "needs either"},
		{line: `{"value_decoded":1,"value_subject":"s","value_schema_id":1}`, err: "not both"},
		{line: `{"value_decoded":1,"value_schema_id":4294967297}`, err: "between 1 and"},
		{line: `{"value_decoded":1,"value_schema_id":1,"value_version":1}`, err: `"value_subject" is empty`},
		{line: `{"value_subject":"s"}`, err: `missing: "value"`},
		{line: `{"value":"cut","value_decoded_prefix":"{"}`, err: "unknown member"},
	} {
		e := Encoding{Value: SchemaChoice{Subject: c.flag}}
		e.Encode = func(s SchemaChoice, text []byte) ([]byte, error) { return fmt.Appendf(nil, "%v%s", s, text), nil }
		r, err := e.ParseJSON([]byte(c.line), 0)
		if c.err != "" {
			require.ErrorContains(t, err, c.err, c.line)
			continue
		}
		require.NoError(t, err, c.line)
		require.Equal(t, c.value, string(r.Value), c.line)
		require.Equal(t, c.value == "", r.Value == nil, c.line)
	}
}
