package protobuf

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/schema/format"
)

// numbered repeats a text, and replaces # with a valid field number that is different each time.
func numbered(text string, count int) string {
	var result strings.Builder
	for i := range count {
		result.WriteString(strings.ReplaceAll(text, "#", fmt.Sprint(20000+i)))
	}
	return result.String()
}

func TestSchemaLimits(t *testing.T) {
	repeat := strings.Repeat
	long := repeat("N", maxNameBytes)
	for _, test := range [][2]string{
		{"option (a) = {" + repeat("a<", 100), "nested more than"},
		{repeat(";", maxTokens+1), "tokens"},
		{repeat("option a = 5e-324;", 2000), "tokens"},
		{"message A" + long + " {}", "name is longer"},
		{"package " + repeat("a.", 200) + "a;", "name is longer"},
		{repeat(`import "a";`, 300), "imports"},
		{"message A { oneof o {" + numbered("bool f#=#;", 1001) + "}}", "at most 1000 fields"},
		{repeat("message "+long+"{", 30) + numbered("message M#{}", 2000) + repeat("}", 30), "too complex"},
		{"message A { extensions " + numbered("#,", 500) + "1 [" + repeat("a=1,", 500) + "a=1]; }", "too complex"},
		{"option (a) = " + repeat("{a:", 90) + "[" + repeat("1,", 9000) + "1]" + repeat("}", 90) + ";", "formatted"},
		{base64.StdEncoding.EncodeToString([]byte(repeat(delimited(4, ""), 300_000))), "MiB of memory"},
	} {
		_, err := Parse(format.Source{Text: test[0]})
		assert.ErrorContains(t, err, test[1], "%.50s", test[0])
	}
}

// The libraries follow each of the exponentially many paths through these imports, and would never finish.
func TestPublicImports(t *testing.T) {
	var imports []format.Import
	var text string
	for i := range 60 {
		imports = append(imports, format.Import{Name: fmt.Sprint(i), Text: text + fmt.Sprintf("message M%d {}", i)})
		text += fmt.Sprintf(`import public "%d";`, i)
	}
	mustParse(t, `package p; import "59"; message A { optional M0 m = 1; optional M59 n = 2; }`, imports...)
}

func TestRecordLimits(t *testing.T) {
	s := mustParse(t, proto3+"message A { repeated A a = 1; map<int32, A> m = 2;"+numbered("bool f#=#;", 1000)+"}")
	for _, item := range []string{delimited(1, ""), delimited(2, "")} {
		_, _, err := s.Decode([]byte("\x00"+strings.Repeat(item, 10_000)), 1<<30)
		assert.ErrorIs(t, err, errTooCostly)
	}
	_, err := s.Encode(nil, []byte(`{"a":[`+strings.Repeat("{},", 200_000)), "")
	require.ErrorIs(t, err, errTooCostly)
	_, err = mustParse(t, recordSchema).Encode(nil, []byte(`{"lists":{"d":[`+strings.Repeat("1e-300,", 10_000)), "")
	require.ErrorIs(t, err, errTooCostly)
}

func TestEmptyListsTakeNoMemory(t *testing.T) {
	s := mustParse(t, proto3+"message A { repeated int32 n = 1; }")
	payload := []byte("\x00" + strings.Repeat(delimited(1, ""), 100_000))
	allocations := testing.AllocsPerRun(1, func() {
		text, _, err := s.Decode(payload, 100)
		assert.NoError(t, err)
		assert.Equal(t, `{"n":[]}`, string(text))
	})
	assert.Less(t, allocations, 10.0)
}
