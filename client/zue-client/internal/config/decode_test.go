package config

import (
	"encoding/json"
	"math/rand/v2"
	"strings"
	"testing"

	validator "github.com/santhosh-tekuri/jsonschema/v6"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/zue-log/zue/tests/harness/spelling"
)

// reencode returns the first document of a file as export would print it.
func reencode(data []byte) (string, error) {
	files, err := parse("f.yaml", data)
	if err != nil {
		return "", err
	}
	return encode(files[0])
}

func TestErrorsNameTheLine(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ text, want string }{
		{"# nothing\n---\n", "f.yaml is empty"},
		{"topic: []", `f.yaml:1: unknown key "topic": must be scope, settings, topics,`},
		{
			"topics:\n- name: a\n  partition: 3",
			`f.yaml:3: unknown key "partition": must be name, partitions or settings`,
		},
		{"topics:\n- name: a\n  partitions: 0", `f.yaml:3: partitions "0": must be at least 1`},
		{"topics:\n- partitions: 3", `f.yaml:2: the key "name" is missing`},
		{"topics:\n- name: a\n  name: b", `f.yaml:3: the key "name" is already on line 2`},
		{"topics:\n  a: {}", "f.yaml:2: topics: must be a list"},
		{"topics: [a]", `f.yaml:1: topics: must consist of "key: value" pairs`},
		{"topics:\n\t- name: a", "f.yaml:2: found character that cannot start any token; indent with spaces"},
		{"topics: []\nscope: [*]", "write quotes around a value that begins with *"},
		{"settings: {a: [1]}", "f.yaml:1: a: must be a single value"},
		{"settings: &a {<<: *a}", "f.yaml:1: <<: must consist of"},
		{"users: [{name: a, password: secret}]", `unknown key "password"`},
		{"users: [{name: a}]\n# \xe4", "line 2 is not UTF-8"},
		{withACL("permission: reed, on: a"), `permission "reed": must be describe, read,`},
		{withACL("permission: read, on: a, deny: yes"), `deny "yes": must be true or false`},
		{withACL("permission: read, on: a, host: "), `host "": needs a value`},
	} {
		_, err := parse("f.yaml", []byte(c.text))
		assert.ErrorContains(t, err, c.want, c.text)
	}
}

func withACL(keys string) string { return "roles: [{name: r, acls: [{" + keys + "}]}]" }

func TestAliasesCannotMultiply(t *testing.T) {
	t.Parallel()
	const copies = 100
	text := "subjects: [&s {name: s, versions: [&v {references: [&r {name: a, subject: b, version: 1}" +
		strings.Repeat(", *r", copies) + "]}" + strings.Repeat(", *v", copies) + "]}" +
		strings.Repeat(", *s", copies) + "]"
	_, err := parse("f.yaml", []byte(text))
	require.ErrorContains(t, err, "aliases repeat more than")
}

func TestSpellings(t *testing.T) {
	t.Parallel()
	want, err := reencode([]byte(everything))
	require.NoError(t, err)
	for name, data := range spelling.Saved(everything) {
		got, err := reencode(data)
		require.NoError(t, err, name)
		require.Equal(t, want, got, name)
	}
	spelling.Integer.Check(t, "partitions", "partitions: 1500\n", func(text string) (string, error) {
		return reencode([]byte("topics: [{name: a, partitions: " + asJSON(text) + "}]"))
	})
	setting := func(name string) func(string) (string, error) {
		return func(text string) (string, error) {
			files := must(parse("f.yaml", []byte("topics:\n- name: a\n  settings:\n    "+name+": "+text)))
			var p plan
			if changes := p.diffSettings(files[0].Topics[0].Settings, nil, nil); len(p.problems) == 0 {
				return *changes[name], nil
			}
			return "", p.problems[0]
		}
	}
	spelling.Size.Check(t, "retention.bytes", "1536000000", setting("retention.bytes"))
	spelling.Duration.Check(t, "retention.ms", "2160000", setting("retention.ms"))
}

func asJSON(v any) string { return string(must(json.Marshal(v))) }

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func TestJSONSchema(t *testing.T) {
	t.Parallel()
	generic := func(v any) any { return must(validator.UnmarshalJSON(strings.NewReader(asJSON(v)))) }
	compiler := validator.NewCompiler()
	require.NoError(t, compiler.AddResource("schema.json", generic(jsonSchema())))
	validate := func(text string) error {
		var document any
		require.NoError(t, yaml.Unmarshal([]byte(text), &document))
		return compiler.MustCompile("schema.json").Validate(generic(document))
	}
	require.NoError(t, validate(must(reencode([]byte(everything)))))
	for _, text := range []string{"topic: []", "topics: [{partitions: 1}]", withACL("permission: reed, on: a")} {
		require.Error(t, validate(text), text)
	}
}

// checkRoundTrip checks that any input is either refused with the file's name, or means the same once it is encoded.
func checkRoundTrip(t *testing.T, data []byte) {
	files, err := parse("f.yaml", data)
	if err != nil {
		require.True(t, strings.HasPrefix(err.Error(), "f.yaml"), err)
		return
	}
	_, _ = merge(files, true) // it must not panic
	text, err := encode(files[0])
	require.NoError(t, err, "%q", data)
	again, err := parse("f.yaml", []byte(text))
	require.NoError(t, err, "%q became %q", data, text)
	require.Equal(t, asJSON(files[0]), asJSON(again[0]), "%q became %q", data, text)
}

func TestRandomTexts(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(1, 2))
	pieces := []string{
		"a", " ", "\n", "\t", "\r", "*", "&", ": ", "- ", "#", ",", "[", "}", "'", `"`, `\`, "|", "~", "null", "true",
		"010", "<<", "---", "é", "\u0085", "\u2028", "\ufeff", "\x00", "*usual", "!!binary ",
	}
	word := func() (text string) {
		for range 1 + r.IntN(4) {
			text += pieces[r.IntN(len(pieces))]
		}
		return text
	}
	for range 500 {
		at := r.IntN(len(everything))
		checkRoundTrip(t, []byte(everything[:at]+word()+everything[min(at+r.IntN(5), len(everything)):]))
		// The server accepts almost any text as a name or in a schema.
		f := &file{
			Groups:   []group{{Name: word(), Settings: settings{word(): {text: word()}}}},
			Users:    []user{{Name: word(), Roles: []string{word()}}},
			Subjects: []subject{{Name: word(), Versions: []version{{Schema: word() + "\n" + word()}}}},
		}
		text := must(encode(f))
		files, err := parse("f.yaml", []byte(text))
		require.NoError(t, err, "%q", text)
		require.Equal(t, asJSON(f), asJSON(files[0]), "%q", text)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(everything))
	f.Add([]byte("settings: &a {<<: [*a, {b: ~}]}\n---\ntopics:"))
	f.Fuzz(checkRoundTrip)
}
