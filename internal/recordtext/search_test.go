package recordtext

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/zue-log/zue/storage/batch"
)

func TestSearchFindsEscapedCharacters(t *testing.T) {
	for _, c := range []struct {
		text, data string
		want       bool
	}{
		{"Müller", `{"name":"M\u00fcller"}`, true},
		{"müLLER", ` ["\u004D\u00FCller"]`, true},
		{`M\u00fcller`, `{"name":"M\u00fcller"}`, true},
		{"a😀b", `"a\ud83d\ude00b"`, true},
		{"ü", `"\ud83d\u00fc"`, true},
		{"https://a/b", `"https:\/\/a\/b"`, true},
		{`say "C:\new"`, `"say \"C:\\new\""`, true},
		{"\b\f\n\r\t", `"\b\f\n\r\t"`, true},
		{`ü\x\u12\`, `"\u00fc\x\u12\`, true},
		{"ü", `"\\u00fc"`, false},
		{"ü", `"\u00f`, false},
		{"Müller", `{"name":"M\u00f6ller"}`, false},
		{"C:\n", `C:\new`, false}, // not JSON
	} {
		data := []byte(c.data)
		for _, r := range []batch.Record{{Key: data}, {Value: data}, {Headers: []batch.RecordHeader{{Value: data}}}} {
			assert.Equal(t, c.want, NewSearch(c.text).Matches(&r), "%q in %s", c.text, c.data)
		}
	}
}

func TestSearchFindsEscapesAcrossWindows(t *testing.T) {
	for _, repeats := range []int{1, MaxSearchBytes / len("ü😀")} {
		search := NewSearch(strings.Repeat("ü😀", repeats))
		for padding := searchWindow - 20; padding < searchWindow+5; padding++ {
			value := `"` + strings.Repeat("-", padding) + strings.Repeat(`\u00fc\ud83d\ude00`, repeats)
			assert.True(t, search.Matches(&batch.Record{Value: []byte(value)}), padding)
			assert.False(t, search.Matches(&batch.Record{Value: []byte(value[:len(value)-1])}), padding)
		}
	}
}

func BenchmarkSearch(b *testing.B) {
	const member = `"customer":{"name":"Ada Miller","total":17},`
	for name, value := range map[string]string{
		"small":   "{" + strings.Repeat(member, 2),
		"large":   "{" + strings.Repeat(member, 100),
		"escapes": "{" + strings.Repeat(strings.Replace(member, "i", `\u00fc`, 1), 100),
	} {
		b.Run(name, func(b *testing.B) {
			search, r := NewSearch("gift card"), &batch.Record{Key: []byte("customer-12345"), Value: []byte(value)}
			b.SetBytes(int64(len(value)))
			for b.Loop() {
				search.Matches(r)
			}
		})
	}
}
