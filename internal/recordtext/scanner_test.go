package recordtext

import (
	"strings"
	"testing"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/stretchr/testify/require"
)

func FuzzScannerAgreesWithLibrary(f *testing.F) {
	for _, text := range []string{
		``, ` `, `0`, `-0.0e+0`, `01`, `-`, `1.`, `.5`, `1e`, `1e+-1`, `+1`, `true`, `tru`, `nulll`, "1\x00", "\f1",
		`""`, `"`, `"\"`, `"a\\"`, `"\x"`, `"\u00fc\/\b"`, `"\u00f"`, `"\ud83d\ude00"`, `"\ud83d"`, `"\ude00\ud83d"`,
		"\"ü\"", "\"\xc3\"", "\"\xed\xa0\x80\"", "\"\\n\xff\"", "\"\n\"", "\"\x7f\"",
		`[]`, `[`, `[}`, `[1,]`, `[,1]`, `[1 2]`, " [ 1 ,\t{ } ]\r\n", `[] []`,
		`{}`, `{]`, `{"a":1,"a":2}`, `{"a"}`, `{"a":}`, `{"a":1,}`, `{a:1}`, `{1:1}`, `{"a" : {"b" : [null]}}`,
		strings.Repeat("[", maxScannedDepth) + strings.Repeat("]", maxScannedDepth),
		strings.Repeat("[", maxScannedDepth+1) + strings.Repeat("]", maxScannedDepth+1),
	} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		s := NewScanner(text)
		value := s.Value()
		isValid := jsontext.Value(text).IsValid(jsontext.AllowDuplicateNames(true))
		require.Equal(t, isValid, s.Finish())
		if isValid && value[0] == '"' {
			want, err := jsontext.AppendUnquote([]byte{}, value)
			require.NoError(t, err)
			s = NewScanner(text)
			require.Equal(t, want, s.Unquote())
		}
	})
}
