package filter

import (
	"errors"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/storage/batch"
)

const order = `{"id":9007199254740993,"total":120,"weight":1.5,"big":18446744073709551615,"note":null,"a\u0020b":"x\ny",
	"customer":{"country":"DE"},"items":[{"sku":"B-1","quantity":1},{"sku":"A-7","quantity":3}]}`

// newRecord returns a record at offset 7 of orders/2.
func newRecord(key, value string) *recordtext.Record {
	r := &recordtext.Record{Topic: "orders", Partition: 2}
	r.Offset = 7
	r.Timestamp = time.Date(2027, 1, 5, 10, 30, 0, 0, time.UTC).UnixMilli()
	r.Key = []byte(key)
	r.Value = []byte(value)
	r.Headers = []batch.RecordHeader{
		{Key: []byte("source"), Value: []byte("app")},
		{Key: []byte("source"), Value: []byte("web")},
		{Key: []byte("__dlq.errors.group"), Value: []byte("mail")},
		{Key: []byte("empty")},
	}
	return r
}

func mustCompile(t testing.TB, expression string) *Filter {
	t.Helper()
	f, err := Compile(expression)
	require.NoError(t, err, expression)
	return f
}

// requireTrue checks that the expression matches r, and that its negation does not.
func requireTrue(t *testing.T, expression string, r *recordtext.Record) {
	t.Helper()
	for text, want := range map[string]bool{expression: true, "!(" + expression + ")": false} {
		f := mustCompile(t, text)
		matches, err := f.Matches(r, nil)
		require.NoError(t, err, text)
		require.Empty(t, f.FirstFailure, text)
		require.Equal(t, want, matches, text)
	}
}

var trueOfOrder = []string{
	`value.total > 100 && value.total > 99.5 && value.total == 120.0 && value.weight < 2 && offset < 7.5`,
	`value.id == 9007199254740993 && value.id != 9007199254740992 && value.big == 18446744073709551615u`,
	`value.id in [1, 9007199254740993] && !(value.id in [9007199254740992])`,
	`value.customer.country == "DE" && headers.source == "web"`,
	`headers["__dlq.errors.group"] == "mail" && headers.empty == "" && !("trace" in headers)`,
	`value.items.exists(i, i.sku.startsWith("A")) && value.items.all(i, i.quantity > 0)`,
	`value.items.exists_one(i, i.quantity == 3) && value.exists(name, name == "note")`,
	`value.items.filter(i, i.quantity > 1).map(i, i.sku) + ["x"] == ["A-7", "x"]`,
	`value.items[size(value.items) - 1] == {"sku": "A-" + "7", "quantity": 3}`,
	`(offset > 1 ? value.customer : value).country.contains("E") && value[key == "" ? "id" : "total"] == 120`,
	`key.matches("^user-") && matches(key, "(?i)USER") && !key.matches("^[0-9]+$")`,
	`has(value.note) && value.note == null && !has(value.coupon) && value != null`,
	`value["a b"] == "x\ny" && type(value.total) == int && double(value.total) * 1.5 == 180.0`,
	`timestamp > timestamp("2027-01-05T10:00:00Z") && timestamp.getHours("+01:00") == 11`,
	`topic == "orders" && partition == 2 && offset == 7`,
	`value.missing == 1 || value.total == 120`,
}

func TestExpressions(t *testing.T) {
	for _, expression := range trueOfOrder {
		requireTrue(t, expression, newRecord("user-1", order))
	}
}

func TestKeysAndValues(t *testing.T) {
	for data, expression := range map[string]string{
		``:              `key == "" && value == ""`,
		`42`:            `key == "42" && value == 42`,
		` -1e2 `:        `key == " -1e2 " && value == -100`,
		`true`:          `key == "true" && value == true`,
		`null`:          `key == "null" && value == "null"`,
		`"a"`:           `key == '"a"' && value == '"a"'`,
		`007`:           `value == "007"`,
		`[1]`:           `key == [1] && value == [1]`,
		`{"a":1,"a":2}`: `key.a == 2 && value.a == 2`,
		`{"a":1} x`:     `value == '{"a":1} x'`,
		`{"a":[1,]}`:    `value == '{"a":[1,]}'`,
		`[1}`:           `value == "[1}"`,
		"a\xff":         `bytes(value) == b"a\xff"`,
	} {
		requireTrue(t, expression, newRecord(data, data))
	}
	requireTrue(t, `key == null && value == null && size(headers) == 0`, &recordtext.Record{})

	r := newRecord("\x00key", "\x00value")
	r.DecodedKey = &recordtext.Decoded{JSON: []byte(`42`)}
	r.DecodedValue = &recordtext.Decoded{JSON: []byte(`"a"`)}
	requireTrue(t, `key == 42 && value == "a"`, r)
}

// A filter keeps the selected fields of a record in a tree that it uses again for the next record.
func TestFieldsBelongToOneRecord(t *testing.T) {
	f, err := Compile(`has(value.a.b) && value.a.b == 1`)
	require.NoError(t, err)
	for value, want := range map[string]bool{
		`{"a":{"b":1}}`: true, `{"\u0061":{"c":2,"b":1}}`: true, `{"a":{"b":1},"a":{}}`: false,
		`{"a":{}}`: false, `{}`: false, `{"a":[1]}`: false, `{"a":{"b":1},}`: false,
	} {
		_, err := f.Matches(newRecord("", `{"a":{"b":1}}`), nil)
		require.NoError(t, err)
		matches, err := f.Matches(newRecord("", value), nil)
		require.NoError(t, err)
		require.Equal(t, want, matches, value)
	}
}

func TestUsedVariables(t *testing.T) {
	f := mustCompile(t, `headers.value == .key`)
	require.True(t, f.UsesKey())
	require.False(t, f.UsesValue())
	require.True(t, mustCompile(t, `[1].all(i, has(value.a))`).UsesValue())
}

func TestFailures(t *testing.T) {
	undecodable := newRecord("", "\x00bytes")
	undecodable.DecodedValue = &recordtext.Decoded{Err: errors.New("no schema 7")}
	for _, c := range []struct {
		expression string
		record     *recordtext.Record
		want       string
	}{
		{`value.totl > 1`, newRecord("", order), "no such key: totl"},
		{`value.total > 1`, newRecord("", "text"), "no such key: total"},
		{`value.total > "1"`, newRecord("", order), "no such overload"},
		{`value.total`, newRecord("", order), "the result has the type int: must be true or false"},
		{`value.total > 1`, undecodable, "cannot decode the value: no schema 7"},
		{`headers[key] == ""`, newRecord("a\n\xff"+strings.Repeat("b", 1000), ""), "no such key: a \uFFFDb"},
		{`{bytes(key): 1}.size() == 1`, newRecord("", ""), "unhashable"},
	} {
		f := mustCompile(t, c.expression)
		for range 2 {
			matches, err := f.Matches(c.record, nil)
			require.NoError(t, err)
			require.False(t, matches)
		}
		require.Equal(t, 2, f.Failures, c.expression)
		require.Contains(t, f.FirstFailure, c.want)
		require.Less(t, len(f.FirstFailure), 400)
	}
}

func TestCompileErrors(t *testing.T) {
	for expression, want := range map[string]string{
		`offset > 1 && total > 3`: `column 15: unknown name "total": the variables are value, key, headers, topic, ` +
			`partition, offset and timestamp; write value.total for a field of the value, or "total" for a string`,
		`key.lower() == "a"`:                       `column 10: unknown function "lower"`,
		"true &&\n value.total >":                  "line 2, column 15: ",
		`value.total = 3`:                          "column 13: ",
		`offset > 1 and offset < 3`:                "the operators are &&, ||",
		`offset == "3"`:                            "column 8: found no matching overload",
		`size({b"a": 1}) == 1`:                     "unhashable",
		`offset + 1`:                               "the result has the type int",
		` `:                                        "is empty",
		`timestamp > timestamp("yesterday")`:       "yesterday",
		`key.matches("(")`:                         "column 12: error parsing regexp: missing closing )",
		`key.matches(value.pattern)`:               "must be a string in quotes",
		`key.matches("a{1000}b{1000}")`:            "too complex",
		`google.protobuf.Int64Value{value:1} == 1`: "cannot create a message",

		`key.matches("` + strings.Repeat("a", 257) + `")`:                "at most 256 bytes",
		strings.Repeat("[", 100) + strings.Repeat("]", 100):              "recursion",
		`key == "` + strings.Repeat("a", MaxBytes-len(`key == "`)) + `"`: "has 2049 bytes: must have at most 2048",
	} {
		_, err := Compile(expression)
		require.ErrorContains(t, err, want, expression)
	}
}

func FuzzFilter(f *testing.F) {
	for _, expression := range trueOfOrder {
		f.Add(expression, "user-1", order)
	}
	f.Fuzz(func(t *testing.T, expression, key, value string) {
		compiled, err := Compile(expression)
		if err != nil {
			require.NotContains(t, err.Error(), "\n")
			return
		}
		matches, err := compiled.Matches(newRecord(key, value), nil)
		if err != nil {
			require.ErrorIs(t, err, ErrLimit)
		}
		require.False(t, matches && (err != nil || compiled.Failures > 0))
		require.True(t, utf8.ValidString(compiled.FirstFailure))
	})
}

func BenchmarkMatches(b *testing.B) {
	r := newRecord("user-1", order)
	for name, expression := range map[string]string{
		"key":    `key.matches("^user-")`,
		"field":  `value.total > 100`,
		"nested": `value.customer.country == "DE" && headers.source == "web"`,
		"loop":   `value.items.exists(i, i.sku.startsWith("A"))`,
	} {
		b.Run(name, func(b *testing.B) {
			f := mustCompile(b, expression)
			b.ReportAllocs()
			for b.Loop() {
				if matches, err := f.Matches(r, nil); !matches {
					b.Fatal("no match", err)
				}
			}
			b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "records/s")
		})
	}
}
