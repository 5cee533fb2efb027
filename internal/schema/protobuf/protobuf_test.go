package protobuf

import (
	"embed"
	"encoding/base64"
	"flag"
	"io"
	"io/fs"
	"os"
	"strings"
	"testing"

	"github.com/bufbuild/protocompile"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	pb "google.golang.org/protobuf/types/descriptorpb"

	"github.com/zue-log/zue/internal/schema/format"
)

var update = flag.Bool("update", false, "rewrite the golden files")

//go:embed testdata/*.proto testdata/*.golden
var testdata embed.FS

const proto3 = `syntax = "proto3"; `

func testFile(t testing.TB, name string) string {
	data, err := testdata.ReadFile("testdata/" + name)
	require.NoError(t, err)
	return string(data)
}

func mustParse(t testing.TB, text string, imports ...format.Import) format.Schema {
	t.Helper()
	s, err := Parse(format.Source{Text: text, Imports: imports})
	require.NoError(t, err, "%.2000s", text)
	return s
}

// protoc compiles a file as a client's build would, without this package's linker.
func protoc(t testing.TB, text string) protoreflect.FileDescriptor {
	t.Helper()
	resolver := &protocompile.SourceResolver{Accessor: func(path string) (io.ReadCloser, error) {
		if path == "client.proto" {
			return io.NopCloser(strings.NewReader(text)), nil
		}
		return builtinTexts.Open("builtin/" + path)
	}}
	compiler := protocompile.Compiler{Resolver: protocompile.WithStandardImports(resolver)}
	files, err := compiler.Compile(t.Context(), "client.proto")
	require.NoError(t, err, text)
	return files[0]
}

func inBase64(t testing.TB, file protoreflect.FileDescriptor) string {
	data, err := proto.Marshal(protodesc.ToFileDescriptorProto(file))
	require.NoError(t, err)
	return base64.StdEncoding.EncodeToString(data)
}

// download loads the serialized form as a client's runtime would.
func download(t testing.TB, text string) protoreflect.FileDescriptor {
	t.Helper()
	serialized, err := Serialized(format.Source{Text: text})
	require.NoError(t, err)
	data, err := base64.StdEncoding.DecodeString(serialized)
	require.NoError(t, err)
	var descriptor pb.FileDescriptorProto
	require.NoError(t, proto.UnmarshalOptions{AllowPartial: true}.Unmarshal(data, &descriptor))
	builtin, err := builtins()
	require.NoError(t, err)
	file, err := protodesc.NewFile(&descriptor, builtin)
	require.NoError(t, err, text)
	return file
}

func requireStable(t testing.TB, s format.Schema) {
	t.Helper()
	again := mustParse(t, s.Canonical())
	require.Equal(t, s.Canonical(), again.Canonical())
	require.Equal(t, s.Normalized(), again.Normalized())
	normalized := mustParse(t, s.Normalized())
	require.Equal(t, s.Normalized(), normalized.Normalized())
	require.Equal(t, s.Normalized(), normalized.Canonical())
	require.Empty(t, normalized.CanRead(s))
}

func TestGolden(t *testing.T) {
	for _, name := range []string{"shop", "legacy"} {
		text := testFile(t, name+".proto")
		s := mustParse(t, text)
		got := s.Canonical() + "---- normalized\n" + s.Normalized()
		if *update {
			require.NoError(t, os.WriteFile("testdata/"+name+".golden", []byte(got), 0o644))
			continue
		}
		assert.Equal(t, testFile(t, name+".golden"), got)
		requireStable(t, s)
		files := []protoreflect.FileDescriptor{protoc(t, text), protoc(t, s.Normalized()), download(t, text)}
		for _, file := range files {
			uploaded := mustParse(t, inBase64(t, file))
			assert.Equal(t, s.Normalized(), uploaded.Normalized())
			requireStable(t, uploaded)
		}
	}
}

func TestIdentity(t *testing.T) {
	const (
		same       = "same"
		normalized = "same after normalization"
		different  = "different"
		entry      = "message MEntry { option map_entry = true; string key = 1; int32 value = 2; }"
	)
	for _, test := range []struct{ want, a, b string }{
		{same, "int32 a=1;", "/* a */ int32\r\n\ta = 0x1 ; ; // b\n"},
		{same, "enum E { Z = 0; } message B {}", "message B {} enum E { Z = 0; }"},
		// Karapace's issue 1319 and Confluent's 3279: serializers expand maps.
		{same, "map<string, int32> m = 1;", "repeated .p.A.MEntry m = 1;" + entry},
		{normalized, "map<string, int32> m = 1; message B {}", "repeated MEntry m = 1;" + entry + "message B {}"},
		// Confluent's issue 3477: serializers qualify names.
		{normalized, "google.protobuf.Struct s = 1;", ".google.protobuf.Struct s = 1;"},
		{normalized, "A a = 1;", "p.A a = 1;"},
		// Kafka UI's issue 4375: serializers reorder options.
		{normalized, "option (a) = 1; option deprecated = true;", "option deprecated = true; option (a) = 1;"},
		{normalized, "int32 a = 1; int32 b = 2;", "int32 b = 2; int32 a = 1;"},
		{normalized, "int32 a_b = 1;", `int32 a_b = 1 [json_name = "aB"];`},
		{normalized, "reserved 2, 1;", "reserved 1; reserved 2;"},
		{different, "int32 a_b = 1;", `int32 a_b = 1 [json_name = "x"];`},
		{different, "int32 a = 1;", "optional int32 a = 1;"},
		{different, "option (a) = 0.0001;", "option (a) = 0.0002;"},
		{different, "message B {} message C {}", "message C {} message B {}"},
	} {
		a := mustParse(t, proto3+"package p; message A {"+test.a+"}")
		b := mustParse(t, proto3+"package p; message A {"+test.b+"}")
		assert.Equal(t, test.want == same, a.Canonical() == b.Canonical(), test)
		assert.Equal(t, test.want != different, a.Normalized() == b.Normalized(), test)
		requireStable(t, b)
	}
	text := proto3 + "message A { string first_name = 1; map<string, int32> m = 2; optional bool b = 3; }"
	assert.Equal(t, mustParse(t, text).Canonical(), mustParse(t, inBase64(t, download(t, text))).Canonical())
}

func TestLenient(t *testing.T) {
	for _, text := range []string{
		`import "validate.proto"; message A { string s = 1 [(validate.rules).string.min_len = 1]; }`,
		`import "google/type/date.proto"; import "google/type/date.proto";`,
		`message A { google.type.Date not_imported = 1; }`,
		`option no_such_option = 1; option java_package = 2;`,
		`message A { reserved 1; reserved "a"; int32 a = 1; }`,
		`enum E { A = 1; B = 1; } enum F { option allow_alias = true; C = 1; D = 0; }`,
		`message A { int32 a_b = 1; int32 aB = 2; }`,
		`message A { A A = 1; }`,
	} {
		requireStable(t, mustParse(t, proto3+text))
		download(t, proto3+text)
	}
}

func TestNegativeNaNAsDefault(t *testing.T) {
	const text = "message A { optional double d = 1 [default = -nan]; }"
	s := mustParse(t, text)
	requireStable(t, s)
	assert.Equal(t, mustParse(t, inBase64(t, protoc(t, text))).Normalized(), s.Normalized())
}

func TestInvalid(t *testing.T) {
	for text, want := range map[string]string{
		"message A {\n int32 = }":         "line 2, column 8: syntax error",
		"message A { int32 a = 1; }":      "field has no label",
		"invalid":                         "neither a .proto file nor",
		`edition = "2023";`:               "editions are not supported",
		"message A {} message A {}":       `"A" already declared`,
		"message A { optional B b = 1; }": `A.b: unknown type "B"`,

		`import "/b.proto"; message A { optional B b = 1; }`:  `imports "/b.proto", but has no reference`,
		proto3 + "message A { int32 a = 1; int32 b = 1; }":    "same tag 1",
		`message A { optional int32 a = 1 [default = "x"]; }`: "invalid default",
		"package google.protobuf; message Timestamp {}":       "same fields as the built-in",
	} {
		_, err := Parse(format.Source{Text: text})
		assert.ErrorContains(t, err, want, text)
	}
}

func TestBuiltins(t *testing.T) {
	uploads := map[string]string{}
	for _, file := range standardFiles {
		uploads[file.Path()] = inBase64(t, file)
	}
	require.NoError(t, fs.WalkDir(builtinTexts, "builtin", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := builtinTexts.ReadFile(path)
		uploads[strings.TrimPrefix(path, "builtin/")] = inBase64(t, protoc(t, string(text)))
		return err
	}))
	var imports []format.Import
	for path, text := range uploads {
		uploaded := mustParse(t, text)
		requireStable(t, uploaded)
		imports = append(imports, format.Import{Name: path, Text: uploaded.Canonical()})
	}
	text := proto3 + `import "confluent/types/decimal.proto"; import "google/type/interval.proto";
		message A { confluent.type.Decimal d = 1; google.type.Interval i = 2; }`
	with, without := mustParse(t, text, imports...), mustParse(t, text)
	assert.Empty(t, with.CanRead(without))
	requireRoundTrip(t, with, `{"i":{"start_time":"2020-01-02T03:04:05Z"}}`)

	// Older clients have only this spelling, so the serialized form must not name the other one.
	root, _, err := compile(format.Source{Text: text})
	require.NoError(t, err)
	root.repairImports()
	assert.Equal(t, []string{"confluent/types/decimal.proto", "google/type/interval.proto"}, root.proto.Dependency)

	_, err = protoregistry.GlobalFiles.FindDescriptorByName("confluent.type.Decimal")
	assert.ErrorIs(t, err, protoregistry.NotFound)
}

func TestIndirectImportDoesNotHideDirectOne(t *testing.T) {
	s := mustParse(t, `package a.b; import "direct"; message A { optional T t = 1; optional U u = 2; }`,
		format.Import{Name: "indirect", Text: "package a.b; message T {} message U {}"},
		format.Import{Name: "direct", Text: `package a; import "indirect"; message T {}`})
	assert.Contains(t, s.Normalized(), " .a.T t")
	assert.Contains(t, s.Normalized(), " .a.b.U u")
}

func FuzzSchema(f *testing.F) {
	for _, text := range []string{testFile(f, "shop.proto"), testFile(f, "legacy.proto"), recordSchema} {
		descriptor, err := base64.StdEncoding.DecodeString(inBase64(f, protoc(f, text)))
		require.NoError(f, err)
		f.Add([]byte(text), []byte{0, 8, 1})
		f.Add(descriptor, []byte(`{"id":1}`))
	}
	for _, record := range records {
		payload, err := mustParse(f, recordSchema).Encode(nil, []byte(record), "")
		require.NoError(f, err)
		f.Add([]byte(recordSchema), payload)
		f.Add([]byte(recordSchema), []byte(record))
	}
	f.Fuzz(func(t *testing.T, source, record []byte) {
		for _, text := range []string{string(source), base64.StdEncoding.EncodeToString(source)} {
			s, err := Parse(format.Source{Text: text})
			if err != nil {
				continue
			}
			requireStable(t, s)
			if payload, err := s.Encode(nil, record, ""); err == nil {
				record = payload
			}
			decoded, name, err := s.Decode(record, 1<<20)
			if err != nil {
				continue
			}
			payload, err := s.Encode(nil, decoded, name)
			require.NoError(t, err)
			again, _, err := s.Decode(payload, 1<<20)
			require.NoError(t, err)
			require.Equal(t, string(decoded), string(again))
		}
	})
}
