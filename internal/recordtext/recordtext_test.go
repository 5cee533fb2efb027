package recordtext

import (
	"bytes"
	"encoding/json"
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
)

var order = Record{Topic: "orders", Partition: 2, Record: batch.Record{
	Offset: 41, Timestamp: 1767607200005, Key: []byte("17"), Value: []byte("<ä> \"a\"\\\n\x01"),
	Headers: []batch.RecordHeader{{Key: []byte("a"), Value: []byte{}}, {Key: []byte{0xff}}},
}}

func TestJSON(t *testing.T) {
	require.Equal(t, `{"topic":"orders","partition":2,"offset":41,"timestamp":"2026-01-05T10:00:00.005Z","key":"17","value":"<ä> \"a\"\\\n\u0001",`+
		`"headers":[{"key":"a","value":""},{"key_base64":"/w==","value":null}]}`+"\n",
		string(AppendJSON(nil, &order, TextValues)))
	require.Equal(t, `{"topic":"t","partition":0,"offset":0,"timestamp":null,"key":null,"value_base64":"/gA=","headers":[]}`+"\n",
		string(AppendJSON(nil, &Record{Topic: "t", Record: batch.Record{Timestamp: -1, Value: []byte{0xfe, 0}}}, TextValues)))
	got, err := new(Encoding).ParseJSON([]byte(`{"value":"v"}`), 7)
	require.NoError(t, err)
	require.Equal(t, Record{Partition: NoPartition, Record: batch.Record{Timestamp: 7, Value: []byte("v")}}, got)
}

func TestInvalidJSON(t *testing.T) {
	for line, want := range map[string]string{
		`text`:                                      "is not valid JSON",
		`[]`:                                        "must be a JSON object",
		`null`:                                      `missing: "value"`,
		`{"key":"k"}`:                               `missing: "value"`,
		`{"id":1}`:                                  `wrap it in {"value":...}`,
		`{"vlaue":"v"}`:                             `unknown member "vlaue"`,
		`{"Value":"v"}`:                             `unknown member "Value"`,
		`{"value":"a","v\u0061lue":null}`:           `has the member "value" twice`,
		`{"value":{"a":1,"a":2}}`:                   `has the member "a" twice`,
		`{"value":"\ud83d"}`:                        "surrogate",
		`{"value":["\ude00\ud83d"]}`:                "surrogate",
		`{"key":"\udc00","value":""}`:               "surrogate",
		`{"headers":[{"key":"\ud83dx"}]}`:           "surrogate",
		`{"value_base64":"QR=="}`:                   "base64",
		`{"value_base64":"QQ\n=="}`:                 "line breaks",
		`{"value":[2],"value_exact":"[1]\n"}`:       "is not the JSON of",
		`{"value":null,"value_exact":"null"}`:       "is not the JSON of",
		`{"partition":1.00000000000000000001}`:      "not a whole number",
		`{"partition":1e-999999}`:                   "not a whole number",
		`{"timestamp":9223372036854775808}`:         "fits into 64 bits",
		`{"timestamp":"2026-01-05T10:00:00.0001Z"}`: "only milliseconds",
		`{"timestamp":"1969-12-31T23:59:59.999Z"}`:  "is reserved",
		`{"key":17,"value":""}`:                     `"key" cannot be a JSON number`,
		`{"partition":-1,"value":""}`:               `"partition":-1: must be 0 to 65535`,
		`{"value":"","value_base64":""}`:            "both as text and as base64",
		`{"value_base64":"!"}`:                      "base64",
		`{"value":""}{"value":""}`:                  "after top-level value",
		`{"value":"","timestamp":"noon"}`:           `"timestamp":"noon": must be a time`,
		`{"value":"","headers":[{"value":"v"}]}`:    `header 1: missing: "key"`,
		"{\"value\":\"\xff\"}":                      "is not UTF-8",
	} {
		_, err := new(Encoding).ParseJSON([]byte(line), 0)
		require.ErrorContains(t, err, want, line)
	}
}

// jsonValues has stored values, and what follows "value": in the format JSONValues.
var jsonValues = map[string]string{
	`{"z": 1.10,"a":"\u00e9"}`: `{"z": 1.10,"a":"\u00e9"}`,
	`12345678901234567890123`:  `12345678901234567890123`,
	`false`:                    `false`,
	" [1,\r\n2]\n":             `[1,2],"value_exact":" [1,\r\n2]\n"`,
	`"text"`:                   `"\"text\""`,
	`null`:                     `"null"`,
	` null`:                    `" null"`,
	``:                         `""`,
	`007`:                      `"007"`,
	`1,"key":2`:                `"1,\"key\":2"`,
	`["\ud83d"]`:               `"[\"\\ud83d\"]"`,
	`{"a":1,"a":2}`:            `"{\"a\":1,\"a\":2}"`,
}

func TestJSONValues(t *testing.T) {
	for value, want := range jsonValues {
		line := AppendJSON(nil, &Record{Record: batch.Record{Value: []byte(value)}}, JSONValues)
		require.Contains(t, string(line), `"value":`+want+`,"headers"`)
	}
}

func TestExactTimestamps(t *testing.T) {
	for text, want := range map[string]int64{
		`9007199254740993.0`: 9007199254740993, `1.5e3`: 1500, `"1970-01-01T01:00:00.005000\u002b01:00"`: 5,
	} {
		got, err := new(Encoding).ParseJSON([]byte(`{"value":"","timestamp":`+text+`}`), 0)
		require.NoError(t, err)
		require.Equal(t, want, got.Timestamp)
	}
}

// FuzzRoundTrip checks that ParseJSON loses nothing of AppendJSON. The bits of nulls make the key and the value null.
func FuzzRoundTrip(f *testing.F) {
	for i, ms := range []int64{
		0, -1, -2, 1767607200005, 253402300799999, 253402300800000, -62167219200001, math.MaxInt64, math.MinInt64,
	} {
		f.Add([]byte("\xff\u2028"[:i%5]), []byte("\x00\"\\\t\x7f\ufffd"[:i]), ms, uint8(i))
	}
	for value := range jsonValues {
		f.Add([]byte(value), []byte(value), int64(1), uint8(0))
	}
	f.Fuzz(func(t *testing.T, key, value []byte, ms int64, nulls uint8) {
		want := Record{Partition: 3, Record: batch.Record{Timestamp: ms}}
		if nulls&1 == 0 {
			want.Key = append([]byte{}, key...)
		}
		if nulls&2 == 0 {
			want.Value = append([]byte{}, value...)
		}
		want.Headers = []batch.RecordHeader{{Key: append([]byte{}, value...), Value: want.Key}}
		for _, format := range []ValueFormat{TextValues, JSONValues} {
			line := AppendJSON(nil, &want, format)
			require.True(t, json.Valid(line), "%s", line)
			require.Equal(t, len(line)-1, bytes.IndexAny(line, "\r\n"))
			got, err := new(Encoding).ParseJSON(line, 5)
			require.NoError(t, err)
			require.Equal(t, want, got)
		}
		_, _ = new(Encoding).ParseJSON(value, 0) // these must not panic
		_, _ = ParseTemplate(string(value))
	})
}

func TestTemplate(t *testing.T) {
	for text, want := range map[string]string{
		`%t/%p@%o\t%k\n`:   "orders/2@41\t17\n",
		`%d %T`:            "2026-01-05T10:00:00.005Z 1767607200005",
		`"%K %V" 100%%\\`:  `"2 11" 100%\`,
		`%h\x00\xfe\u00e4`: "a=,\xff\x00\xfeä",
		`%s`:               string(order.Value),
	} {
		template, err := ParseTemplate(text)
		require.NoError(t, err)
		require.Equal(t, want, string(template.Append(nil, &order)))
	}
	for text, want := range map[string]string{
		"{{.Key}}": "has no placeholder", "%v%": "% is not", "%z": "%z is not", `%v\q`: `\q is not an escape`,
	} {
		_, err := ParseTemplate(text)
		require.ErrorContains(t, err, want)
	}
}

func BenchmarkAppendJSON(b *testing.B) {
	b.ReportAllocs()
	var line []byte
	r := order
	r.Value = []byte(`{"customer":17,"item":"a book","price":12.5}`)
	for b.Loop() {
		line = AppendJSON(line[:0], &r, TextValues)
	}
}

// A long record in chunks has the same text, and no chunk is long.
func TestSpill(t *testing.T) {
	r := &Record{Record: batch.Record{
		Key: bytes.Repeat([]byte{0xff}, 100_000), Value: bytes.Repeat([]byte("\x00é"), 100_000), Headers: make([]batch.RecordHeader, 5000),
	}}
	text := []byte("{")
	rest := AppendMembers(nil, r, TextValues, func(chunk []byte) ([]byte, bool) {
		require.Less(t, len(chunk), 20<<10)
		text = append(text, chunk...)
		return nil, false
	})
	require.True(t, string(AppendJSON(nil, r, TextValues)) == string(text)+string(rest)+"}\n")
}

func TestDeepValuesStayStrings(t *testing.T) {
	nested := func(depth int) string { return strings.Repeat("[", depth) + strings.Repeat("]", depth) }
	for value, want := range map[string]bool{
		nested(50): true, nested(51): false, nested(9999): false, "[" + nested(49) + "," + nested(49) + "]": true, `["` + nested(99) + `"]`: true,
	} {
		stored := []byte(value)
		require.Equal(t, want, embeddable(stored), "%.110s", value)
		require.Equal(t, value, string(stored))
	}
}

func BenchmarkAppendJSONValue(b *testing.B) {
	for name, value := range map[string]string{
		"small":       `{"customer":17,"item":"a book","price":12.5}`,
		"100 objects": "[" + strings.Repeat(`{"item":"a book","price":12.5},`, 99) + "{}]",
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			var line []byte
			r := order
			r.Value = []byte(value)
			for b.Loop() {
				line = AppendJSON(line[:0], &r, JSONValues)
			}
		})
	}
}
