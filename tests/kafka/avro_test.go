package kafka

import (
	"encoding/hex"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/schema/avro"
	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/tests/harness/apache"
)

var avroPairs = flag.Int("avro-pairs", 5000, "the number of pairs of schemas in TestAvroAgainstJava")

// avroGenerator derives each part of a schema from a seed, and changes a few choices at random. Two schemas from the
// same seed therefore look like two versions.
type avroGenerator struct{ changes *rand.Rand }

func (g avroGenerator) pick(r *rand.Rand, choices ...string) string {
	i := r.IntN(len(choices))
	if g.changes.IntN(16) == 0 {
		i = g.changes.IntN(len(choices))
	}
	return choices[i]
}

func (g avroGenerator) properties(r *rand.Rand) string {
	return g.pick(r, "", "", `, "doc": "<é\u001f\/\n>"`, `, "z": {"b": [1.50, 1e7, 25e-5], "a": null}, "y": true`,
		`, "x": 1, /* comment */ "w": 9007199254740993, "x": -0.0`)
}

// typ returns a type and a default for it, which is empty if there is none. The type may refer to the record outer.
func (g avroGenerator) typ(seed uint64, depth int, outer string, inUnion bool) (text, defaultValue string) {
	r := rand.New(rand.NewPCG(seed, 0))
	kinds := []string{"number", "number", "text", "time", "boolean", "enum", "fixed"}
	if depth < 3 {
		kinds = append(kinds, "record", "record", "array", "map")
	}
	if depth < 3 && !inUnion {
		kinds = append(kinds, "union", "union", "union", "recursive")
	}
	if depth == 0 {
		kinds = []string{"record", "record", "record", "union"}
	}
	name := fmt.Sprintf("%s%x", g.pick(r, "T", "T", "U", "a.b.T"), seed)
	header := fmt.Sprintf(`{"name": %q`, name) + g.pick(r, "", "", `, "namespace": "a.b"`, `, "namespace": "c"`) +
		g.pick(r, "", fmt.Sprintf(`, "aliases": ["U%x", "a.b.T%[1]x", "T%[1]x"]`, seed)) + g.properties(r)
	switch g.pick(r, kinds...) {
	case "number":
		return g.pick(r, `"int"`, `{"type": "long"}`, `"float"`, `"double"`), "1"
	case "text":
		return `{"type": ` + g.pick(r, `"string"`, `"bytes"`) + g.properties(r) + "}", `"ÿ"`
	case "time":
		logical := g.pick(r, "date", "time-millis", "time-micros", "timestamp-millis", "local-timestamp-nanos")
		return fmt.Sprintf(`{"logicalType": %q, "type": %q}`, logical, g.pick(r, "int", "long")), "0"
	case "boolean":
		return `"boolean"`, "true"
	case "enum":
		symbols := g.pick(r, `["A"]`, `["B", "A"]`, `["A", "B", "C"]`)
		return header + g.pick(r, "", `, "default": "A"`) + `, "type": "enum", "symbols": ` + symbols + "}", `"A"`
	case "fixed":
		return header + `, "type": "fixed", "size": ` + g.pick(r, "2", "3") + "}", `"ab"`
	case "array":
		items, _ := g.typ(r.Uint64(), depth+1, outer, false)
		return `{"items": ` + items + g.properties(r) + `, "type": "array"}`, "[]"
	case "map":
		values, _ := g.typ(r.Uint64(), depth+1, outer, false)
		return `{"type": "map", "values": ` + values + "}", "{}"
	case "recursive":
		return fmt.Sprintf(`["null", %q]`, outer), "null"
	case "union":
		first, defaultValue := g.typ(r.Uint64(), depth+1, outer, true)
		second, _ := g.typ(r.Uint64(), depth+1, outer, true)
		return g.pick(r, first, "["+first+`, "null"]`, "["+first+", "+second+"]"), defaultValue
	}
	return header + `, "type": "record", "fields": [` + g.fields(r, depth, name) + "]}", ""
}

func (g avroGenerator) fields(r *rand.Rand, depth int, record string) string {
	var fields []string
	for i := range 4 {
		typ, defaultValue := g.typ(r.Uint64(), depth+1, record, false)
		name := fmt.Sprintf(g.pick(r, `"f%d"`, `"g%d"`, `"h%d", "aliases": ["g%[1]d"]`), i)
		field := `{"type": ` + typ + g.properties(r) + `, "name": ` + name +
			g.pick(r, "", `, "order": "ascending"`, `, "order": "IGNORE"`)
		if g.pick(r, "optional", "required") == "optional" && defaultValue != "" {
			field += `, "default": ` + defaultValue
		}
		if g.pick(r, "keep", "keep", "drop") == "keep" || i == 0 {
			fields = append(fields, field+"}")
		}
	}
	return strings.Join(fields, ", ")
}

// TestAvroAgainstJava compares validity, canonical texts, compatibility and records with Apache Avro's Java library.
func TestAvroAgainstJava(t *testing.T) {
	t.Parallel()
	g := avroGenerator{rand.New(rand.NewPCG(1, 2))}
	pairs := make([]string, *avroPairs)
	for i := range pairs {
		reader, _ := g.typ(uint64(i), 0, "int", false)
		writer, _ := g.typ(uint64(i), 0, "int", false)
		pairs[i] = reader + "\t" + writer
	}
	java := apache.Java(apache.Classpath(t, "org.apache.avro:avro:1.12.1"), "java/AvroJudge.java")
	java.Stdin = strings.NewReader(strings.Join(pairs, "\n"))
	java.Stderr = os.Stderr
	out, err := java.Output()
	require.NoError(t, err)
	lines := strings.Split(strings.TrimSuffix(string(out), "\n"), "\n")
	require.Len(t, lines, len(pairs))

	verdicts := map[string]int{}
	for i, pair := range pairs {
		verdicts[checkAvroPair(t, pair, strings.Split(lines[i], "\t"))]++
	}
	t.Log(verdicts)
	require.Greater(t, verdicts["compatible"], len(pairs)/4)
	require.Less(t, verdicts["compatible"]+verdicts["invalid"], len(pairs)*3/4)
	require.Len(t, verdicts, 8, "compatible, invalid, and each of the six rules")
}

// checkAvroPair checks the columns that AvroJudge has printed for a pair, and returns the verdict.
func checkAvroPair(t *testing.T, pair string, java []string) string {
	readerText, writerText, _ := strings.Cut(pair, "\t")
	reader, readerErr := avro.Parse(format.Source{Text: readerText})
	writer, writerErr := avro.Parse(format.Source{Text: writerText})
	if java[0] == "invalid" {
		require.True(t, readerErr != nil || writerErr != nil, pair)
		return "invalid"
	}
	require.NoError(t, readerErr, pair)
	require.NoError(t, writerErr, pair)
	canonical, rules, record, avroJSON := java[0], java[1], java[2], java[3]
	require.Equal(t, canonical, reader.Canonical(), pair)

	payload, err := hex.DecodeString(record)
	require.NoError(t, err)
	if text := writer.Canonical(); text == `"bytes"` || strings.HasPrefix(text, `{"type":"bytes"`) {
		payload = payload[1:] // Confluent's serializers write no length
	}
	decoded, _, err := writer.Decode(payload, 1<<20)
	require.NoError(t, err, pair)
	for _, json := range []string{string(decoded), avroJSON} {
		encoded, err := writer.Encode([]byte{}, []byte(json), "")
		require.NoError(t, err, "%s\n%s", writerText, json)
		require.Equal(t, payload, encoded, "%s\n%s", writerText, json)
	}

	problems := reader.CanRead(writer)
	if len(problems) == 0 {
		require.Empty(t, rules, pair)
		return "compatible"
	}
	// Java reports TYPE_MISMATCH for a new field without a default if the field's type is an enum with a default.
	if strings.Contains(canonical, `],"default":"A"`) && strings.Contains(rules, "TYPE_MISMATCH") {
		rules += ",READER_FIELD_MISSING_DEFAULT_VALUE"
	}
	// Only the first problem is compared, because Java omits some of its consequences in recursive types.
	require.Contains(t, rules, problems[0].Type, "%s\n%v", pair, problems)
	return problems[0].Type
}
